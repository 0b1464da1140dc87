"""The format of SEAL log entries, in which the leader records checksums of the results of earlier entries.

Members may run different code, so the entries alone do not determine the state.  The leader therefore logs checksums
of the outcomes that it computed, and says which code may respond to callers before those checksums are logged.  All of
this uses one kind of log entry, SEAL; `Act` lists what it can say.  The byte layout is in docs/internals/protocol.md.

A *position* is the index of a SEAL entry itself, as opposed to the index of the last entry that it seals.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from struct import Struct
from typing import Any, Final, NamedTuple

from raftplug.base.constants import FIRST_CHANGING_ACT, SEAL, SEAL_HEAD, SEALING_ACT
from raftplug.errors import MalformedMessage
from raftplug.machine.fingerprint import Code

# The act, the `Sums`, `is_unordered` and the code's id.  The code's label follows.
_ENTRY: Final = Struct(f"{SEAL_HEAD.format}?8s")


class Act(IntEnum):
    """What a SEAL entry does.  COMPARE and WAIVE entries must themselves be sealed, like transitions."""

    SEAL = SEALING_ACT
    """Records the outcome checksums up to `Sums.index`, as computed by the code that the entry names."""
    GRANT = 1
    """Lets the named code, and no other, execute later entries and expose their outcomes before they are sealed."""
    REVOKE = 2
    """Ends the grant.  The entries that the grant covers stay reserved for the granted code."""
    RELEASE = 3
    """Lets any code execute the reserved entries that are still unsealed: no member has exposed their outcomes."""
    COMPARE = FIRST_CHANGING_ACT
    """Makes the replicas compare digests of the states that they had before the group's first SEAL entry."""
    WAIVE = FIRST_CHANGING_ACT + 1
    """Gives up the earlier seals and the reservation, as an operator may request.  The next seal replaces them."""


class Sums(NamedTuple):
    """The checksums of the outcomes of all entries up to `index`.  A value of -1 is unknown.

    Attributes:
        results: a running CRC-32 over the checksum of each result, which ignores the order of items in lists and
            dicts.  For a `Replicated` class, it covers the state changes instead.
        orders: a running CRC-32 over the encoded results that are lists or dicts, so it is sensitive to item order.
            For a `Replicated` class, it covers all results.
        digest: the CRC-32 of the state machine's digest after the entry at `index`.
    """

    index: int = 0  # type: ignore[assignment]
    results: int = -1
    orders: int = -1
    digest: int = -1


def are_unequal(own: int, sealed: int) -> bool:
    """Return whether a local and a logged checksum differ.  A negative checksum is unknown, and matches anything."""
    return own != sealed and own >= 0 and sealed >= 0


class Seal(NamedTuple):
    """The content of a SEAL entry.

    Attributes:
        code: the code that computed the sums, or that receives the grant; for the other acts, the leader's code.
        is_unordered: whether the same code has returned a result's items in varying order, so that order is ignored.
    """

    act: Act
    code: Code
    sums: Sums = Sums()
    is_unordered: bool = False

    def encode(self) -> bytes:
        """Return the payload."""
        id, label = self.code.plain()
        return _ENTRY.pack(self.act, *self.sums, self.is_unordered, id) + label.encode()

    def signature(self) -> bytes:
        """Return the part of the payload that follows the checksums."""
        return self.encode()[SEAL_HEAD.size :]

    @classmethod
    def decode(cls, payload: bytes) -> Seal:
        """Read a payload, or raise MalformedMessage."""
        if len(payload) < _ENTRY.size or payload[0] > Act.WAIVE:
            raise MalformedMessage("a malformed seal")
        act, *sums, is_unordered, id = _ENTRY.unpack_from(payload)
        label = payload[_ENTRY.size :].decode(errors="replace")
        return cls(Act(act), Code(id, label), Sums(*sums), is_unordered)


def seals_in(log: Any, after: int, last: int) -> Iterator[tuple[int, Seal]]:
    """Yield the log index and the decoded content of each SEAL entry in (after, last].

    An invalid entry is skipped, on every replica.  It stays in the log, so raising an error would stop the group for
    good.
    """
    position = max(after, log.base_index)
    while position < last:
        position = log.find(SEAL, position + 1)
        if not 0 < position <= last:
            return
        try:
            seal = Seal.decode(log.payload_at(position))
        except MalformedMessage:
            continue
        if seal.sums.index < position:  # A seal cannot cover entries that come after it.
            yield position, seal
