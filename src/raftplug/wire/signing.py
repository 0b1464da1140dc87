"""MACs with a cluster key: keyed BLAKE2b.  Written in Cython's pure-Python mode; both cores have it."""

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from hmac import compare_digest
from typing import Any

from raftplug._base.constants import FRAME_PURPOSE, MAC_BYTES
from raftplug.core import _cy as cython


def _new_hash(secret: bytes, purpose: bytes) -> Any:
    return blake2b(key=secret, digest_size=MAC_BYTES, person=purpose)


_keyed_hash = lru_cache(16)(_new_hash)  # A copy takes a third of the time of a new one.


@cython.ccall
def mac_of(key: Any, data: object, purpose: object) -> bytes:
    """See `Key.mac_of`."""
    state = _keyed_hash(key.secret, purpose).copy()
    state.update(data)
    mac: bytes = state.digest()
    return mac


@cython.ccall
def is_signed(data: object, mac: Any, key_id: object, keys: Sequence[Any], purpose: object) -> cython.bint:
    """Return whether `mac` is that of `data` with the one of the `keys` that `key_id` names."""
    for key in keys:  # noqa: SIM110  # `any` would create a generator for each frame.
        if key.id == key_id and compare_digest(mac, mac_of(key, data, purpose)):
            return True
    return False


@cython.ccall
def has_mac(data: bytes, keys: Sequence[Any]) -> cython.bint:
    """Whether one of the keys signed a frame."""
    return is_signed(data[:-MAC_BYTES], data[-MAC_BYTES:], data[3], keys, FRAME_PURPOSE)
