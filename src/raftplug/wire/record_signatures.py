"""Ed25519 signatures on the nodes' discovery records, for clients that have only a client key.

A MAC would not do, because any client that could verify a record could also forge one.  OpenSSL takes global locks for
these operations, so a fork in another thread is postponed until they finish.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING

from raftplug.runtime.fork_gate import postponed
from raftplug.wire.key import Key

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey


@lru_cache(4)
def _signer(key: Key) -> Ed25519PrivateKey | None:
    if key.cipher is None:
        return None
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    seed = blake2b(key=key.secret, digest_size=32, person=b"raftplug signer").digest()
    try:
        return Ed25519PrivateKey.from_private_bytes(seed)
    except UnsupportedAlgorithm:  # For example in FIPS mode, where a cluster without client keys must keep working.
        return None


@lru_cache(4)
def public_key(key: Key) -> bytes | None:
    """Return the public key that verifies a cluster key's signatures, or None if the cluster key cannot sign."""
    with postponed():
        signer = _signer(key)
        return None if signer is None else signer.public_key().public_bytes_raw()


def sign(key: Key, data: bytes) -> bytes | None:
    """Return an Ed25519 signature of `data`.  Return None if the key does not encrypt, or Ed25519 is unavailable."""
    with postponed():
        signer = _signer(key)
        return None if signer is None else signer.sign(data)


@lru_cache(32)  # The transport and each client of a process verify the same records.
def is_signature(public: bytes, signature: bytes, data: bytes) -> bool:
    """Return whether the cluster key with this public key has signed the data."""
    with postponed():
        from cryptography.exceptions import InvalidSignature
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

        try:
            Ed25519PublicKey.from_public_bytes(public).verify(signature, data)
        except InvalidSignature:
            return False
    return True
