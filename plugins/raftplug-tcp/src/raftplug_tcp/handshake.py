"""Both ends of a connection say who they are, and prove that they hold a cluster key.

A proof is an HMAC over the prover's role and both greetings, which contain random challenges.  It is therefore useless
on another connection, or in the other direction.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from typing import Any, Final, NamedTuple

VERSION: Final = 1

# A thread that has used OpenSSL takes its global lock, also while it ends.  A child that is forked just then would wait
# for that lock for ever.  So this is CPython's own SHA-256, where the build has it.
try:
    _sha256 = import_module("_sha2" if sys.version_info >= (3, 12) else "_sha256").sha256
except ImportError:
    _sha256 = hashlib.sha256


def _mac(secret: bytes, text: bytes) -> str:
    """Return the HMAC-SHA256 in hexadecimal."""
    # `hmac` tries OpenSSL first if the hash is a name or a built-in function, and a `partial` is neither.
    return hmac.digest(secret, text, partial(_sha256)).hex()


class Rejected(Exception):
    """The other end answers, but the two cannot work together."""


class Identity(NamedTuple):
    """A process: its id as text, its cluster in hexadecimal, and a random name that a restart changes."""

    id: str
    cluster: str
    process: str

    @property
    def is_client(self) -> bool:
        """Whether it is no node."""
        return self.id.startswith("~")


class Handshake:
    """One end of one connection.

    Attributes:
        hello: the greeting to send.
        peer: who the other end claims to be, after its greeting.
        transcript: both greetings; the same at both ends.
        received: the latest proofs of the other end, one for each of its keys.
    """

    def __init__(self, own: Identity, prefix: str, is_dialer: bool) -> None:
        self._prefix = _mac(b"prefix", prefix.encode(errors="surrogatepass"))
        self._is_dialer = is_dialer
        self.hello = [VERSION, os.urandom(16).hex(), self._prefix, *own]
        self.peer = Identity("", "", "")
        self.transcript = b""
        self.received: list[Any] = []

    def greet(self, hello: list[Any]) -> None:
        """Take the greeting of the other end.  Raises Rejected."""
        match hello:
            case [version, str(), str(prefix), str(id), str(cluster), str(process), *_] if version == VERSION:
                self.peer = Identity(id, cluster, process)
            case _:
                raise Rejected("the two ends speak different versions of the protocol")
        if prefix != self._prefix:
            raise Rejected("the two ends have different prefixes: check prefix=")
        self.transcript = json.dumps([self.hello, hello] if self._is_dialer else [hello, self.hello]).encode()

    def proofs(self, secrets: Sequence[bytes]) -> list[str]:
        """The proofs to send."""
        return self._proofs(secrets, self._is_dialer)

    def verify(self, secrets: Sequence[bytes]) -> None:
        """Raise Rejected unless the other end has proved one of the secrets."""
        given = [each for each in self.received if isinstance(each, str) and each.isascii()]
        wanted = self._proofs(secrets, not self._is_dialer)
        if not any(hmac.compare_digest(one, other) for one in given for other in wanted):
            raise Rejected("the two ends share no cluster key: check RAFTPLUG_CLUSTER_KEY or key=")

    def _proofs(self, secrets: Sequence[bytes], of_dialer: bool) -> list[str]:
        text = (b"raftplug-tcp dialer" if of_dialer else b"raftplug-tcp listener") + self.transcript
        return [_mac(secret, text) for secret in secrets or [b""]]
