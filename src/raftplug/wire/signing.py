"""Authentication with a cluster key: computes keyed BLAKE2b MACs, and verifies received frames.

Written in Cython's pure-Python mode, and both cores run it.
"""

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from hmac import compare_digest
from typing import Any, Final

from raftplug.base.constants import FRAME_PURPOSE, MAC_BYTES, NO_MAC
from raftplug.core import _cy as cython
from raftplug.errors import MalformedMessage
from raftplug.wire.framing import FRAME_BEGINNING, SHORTEST_FRAME

OTHER_KEY: Final = (
    "a frame that our cluster key did not sign: every node and client needs the same RAFTPLUG_CLUSTER_KEY"
)
NO_KEY: Final = (
    "a signed frame, and no cluster key is here: every node and client needs the same RAFTPLUG_CLUSTER_KEY, or none"
)


def _new_hash(secret: bytes, purpose: bytes) -> Any:
    return blake2b(key=secret, digest_size=MAC_BYTES, person=purpose)


_keyed_hash = lru_cache(16)(_new_hash)  # Copying a hash object takes a third of the time of creating one.


@cython.ccall
def mac_of(key: Any, data: object, purpose: object) -> bytes:
    """See `Key.mac_of`."""
    state = _keyed_hash(key.secret, purpose).copy()
    state.update(data)
    mac: bytes = state.digest()
    return mac


@cython.ccall
def is_signed(data: object, mac: Any, key_id: object, keys: Sequence[Any], purpose: object) -> cython.bint:
    """Return whether `mac` is the MAC of `data` under one of the `keys` that has the id `key_id`."""
    for key in keys:  # noqa: SIM110  # `any` would create a generator for each frame.
        if key.id == key_id and compare_digest(mac, mac_of(key, data, purpose)):
            return True
    return False


@cython.ccall
def open_frame(data: bytes, keys: Sequence[Any]) -> bytes:
    """Authenticate a received frame, and return it in clear text.  Without keys, it must be unsigned.

    Raises:
        MalformedMessage: the data is not a frame, or none of the keys signed or encrypted it.
    """
    if len(data) < SHORTEST_FRAME:
        raise MalformedMessage("a frame that is too short")
    if not data.startswith(FRAME_BEGINNING):
        raise MalformedMessage("not a frame of this version")
    key_id = data[3]
    if not keys:
        if key_id:
            raise MalformedMessage(NO_KEY)
        if not data.endswith(NO_MAC):
            raise MalformedMessage("a frame whose MAC is wrong")
        return data
    # The two keys of a rotation may have the same id, so both are tried.  Another thread may swap them, hence the copy.
    for key in tuple(keys):
        if key.id != key_id:
            continue
        if key.cipher is not None:
            clear_text: bytes | None = key.cipher.decrypt(data)
            if clear_text is not None:
                return clear_text
        elif compare_digest(data[-MAC_BYTES:], mac_of(key, data[:-MAC_BYTES], FRAME_PURPOSE)):
            return data
    # Do not name the sender: an unverified frame proves nothing about it, and one message gives one line in `status`.
    raise MalformedMessage(OTHER_KEY)
