"""Client keys: keys that are derived from an encrypting cluster key and have limited rights.

A client key's secret is the keyed BLAKE2b of its permissions (permissions.py).  They precede each of the client's
frames, so a node can derive the same secret.  The key's text form is `client:PERMISSIONS:` followed, in hexadecimal, by
three 32-byte values and a checksum.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Final

from raftplug.base.constants import CLIENT_KEY_MAGIC
from raftplug.base.ids import CLIENT_KEY_MARK, CLIENT_MARK
from raftplug.errors import InvalidArgument
from raftplug.wire.key import Key, cipher_for
from raftplug.wire.permissions import Permissions
from raftplug.wire.record_signatures import public_key

ID_PREFIX_LENGTH: Final = len(CLIENT_KEY_MARK) + 16
LIKE_TEXT: Final = re.compile(r"client:\S{1,255}=(read|write|backup)")
"""Matches a client key even if it is malformed."""
_TEXT: Final = re.compile(r"(client:([!-9;-~]+):([0-9a-f]{192}))([0-9a-f]{8})")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientKey(Key):
    """A key with limited rights, which a client uses in place of the cluster key.

    Args:
        permissions: the key's name and rights.
        public: the public key that verifies the nodes' discovery records.
        link: the transport secret that is derived from the cluster key.
        id_prefix: the id of every client with this key, and of no other client, starts with this.
    """

    permissions: Permissions = field(compare=False)
    public: bytes = field(repr=False)
    link: bytes = field(repr=False)
    id_prefix: str

    def for_transport(self) -> bytes:
        """Return the transport secret, which is the same as the cluster key's."""
        return self.link

    def text(self) -> str:
        """Return the key file's content.  It ends with a checksum, as nodes cannot respond to a corrupt key."""
        text = f"client:{self.permissions.text}:{(self.secret + self.public + self.link).hex()}"
        return text + _checksum(text)


def derive(parent: Key, permissions: Permissions) -> ClientKey:
    """Derive the client key with the given name and rights, in the form that a node uses.  Raises InvalidArgument."""
    if isinstance(parent, ClientKey):
        raise InvalidArgument("a client key is made from the cluster key, not from another client key")
    if parent.cipher is None:  # Without encryption, any client could read all groups' traffic in Redis.
        raise InvalidArgument("client keys need a cluster key that encrypts: rotate to one from `raftplug key FILE`")
    if (public := public_key(parent)) is None:
        raise InvalidArgument("client keys need Ed25519, which this build of cryptography does not offer")
    secret = blake2b(permissions.text.encode(), key=parent.secret, digest_size=32, person=b"raftplug client").digest()
    return _assemble(permissions, secret + public + parent.for_transport(), b"")


def parse(text: str, where: str) -> ClientKey:
    """Parse a client key, in the form that a client uses.  Raises InvalidArgument, without quoting the secret text."""
    found = _TEXT.fullmatch(text)
    if found is None or _checksum(found[1]) != found[4]:
        raise InvalidArgument(
            f"{where}: a client key must be given alone, whole and unedited, without NAME=, quotes or a comment on "
            "its line; for other rights, make a new one with `raftplug key`"
        )
    permissions = Permissions(found[2])
    return _assemble(
        permissions,
        bytes.fromhex(found[3]),
        CLIENT_KEY_MAGIC + bytes([len(permissions.text)]) + permissions.text.encode(),
    )


def permissions_in(keys: Sequence[Key]) -> Permissions | None:
    """Return the permissions of the client key in `keys`, or None if there is no client key."""
    return keys[0].permissions if keys and isinstance(keys[0], ClientKey) else None


def id_prefix(keys: Sequence[Key]) -> str:
    """Return the prefix that the id of a client with these keys must have."""
    return keys[0].id_prefix if keys and isinstance(keys[0], ClientKey) else CLIENT_MARK


def new_client_id(keys: Sequence[Key]) -> str:
    """Return a random id for a client with these keys."""
    return id_prefix(keys) + os.urandom(8).hex()


def _assemble(permissions: Permissions, values: bytes, preamble: bytes) -> ClientKey:
    secret, public, link = values[:32], values[32:64], values[64:]
    prefix = CLIENT_KEY_MARK + blake2b(key=secret, digest_size=8, person=b"raftplug prefix").hexdigest()
    cipher = cipher_for(secret, "client key", preamble)
    return ClientKey(1, secret, cipher, permissions=permissions, public=public, link=link, id_prefix=prefix)


def _checksum(text: str) -> str:
    return blake2b(text.encode(), digest_size=4).hexdigest()
