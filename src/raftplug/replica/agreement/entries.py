"""The payloads of SEAL entries.  The layout is in docs/internals/protocol.md."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from struct import Struct
from typing import Any, Final, NamedTuple

from raftplug._base.constants import FIRST_CHANGING_ACT, SEAL
from raftplug._machine.fingerprint import Code
from raftplug.errors import MalformedMessage

_ENTRY: Final = Struct("<Bqqqq?8s")


class Act(IntEnum):
    """What a SEAL entry does.  The last two must be sealed themselves, like a transition."""

    SEAL = 0
    """Its sums are the outcomes up to their index, as its code computed them."""
    GRANT = 1
    """Its code, and no other, may execute the following entries and show their outcomes before they are sealed."""
    REVOKE = 2
    """Ends the grant.  The entries that it covers stay reserved to its code."""
    RELEASE = 3
    """No member has shown a reserved entry that is not sealed: any code may execute them."""
    COMPARE = FIRST_CHANGING_ACT
    """Has the digests compared of the states that the replicas had before the first SEAL entry."""
    WAIVE = FIRST_CHANGING_ACT + 1
    """An operator gives up the earlier seals and the reservation: the next seal replaces them."""


class Sums(NamedTuple):
    """The outcomes of all entries up to `index`.  A value of -1 is unknown.

    Attributes:
        results: running CRC-32 of the checksums of results, which ignore the order of items; of a `Replicated` class,
            of its changes.
        orders: the same of the encoded results that are lists or dicts; of a `Replicated` class, of all.
        digest: CRC-32 of the state machine's digest after that entry.
    """

    index: int = 0  # type: ignore[assignment]
    results: int = -1
    orders: int = -1
    digest: int = -1


class Seal(NamedTuple):
    """The content of a SEAL entry.

    Attributes:
        is_unordered: whether equal code has returned the same items in another order, so that order does not count.
    """

    act: Act
    code: Code
    sums: Sums = Sums()
    is_unordered: bool = False

    def encode(self) -> bytes:
        """Return the payload."""
        id, label = self.code.plain()
        return _ENTRY.pack(self.act, *self.sums, self.is_unordered, id) + label.encode()

    @classmethod
    def decode(cls, payload: bytes) -> Seal:
        """Read a payload, or raise MalformedMessage."""
        if len(payload) < _ENTRY.size or payload[0] > Act.WAIVE:
            raise MalformedMessage("a malformed seal")
        act, *sums, is_unordered, id = _ENTRY.unpack_from(payload)
        return cls(Act(act), Code(id, payload[_ENTRY.size :].decode(errors="replace")), Sums(*sums), is_unordered)


def seals_in(log: Any, after: int, last: int) -> Iterator[tuple[int, Seal]]:
    """Yield position and content of the SEAL entries in (after, last].  Every replica ignores a malformed one."""
    at = max(after, log.base_index)
    while at < last and 0 < (at := log.find(SEAL, at + 1)) <= last:
        with suppress(MalformedMessage):
            if (seal := Seal.decode(log.payload_at(at))).sums.index < at:
                yield at, seal
