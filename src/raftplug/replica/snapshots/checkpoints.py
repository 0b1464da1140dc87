"""Checkpoints: a machine of keyed objects keeps a recent state in its own file, so that a start replays little.

Any code starts from a checkpoint as from a snapshot, and a clean stop saves nothing else.  The log stays as it is, and
other members still get the snapshot.  The layout of a checkpoint's *note* is in docs/internals/formats.md.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Any, Final

from raftplug._base.constants import NEVER
from raftplug._machine.fingerprint import Code
from raftplug.errors import MalformedMessage
from raftplug.replica.apply.applier import Applier
from raftplug.replica.environment import Context
from raftplug.storage.interface import STREAM, StoredSnapshot
from raftplug.storage.snapshot_format import Reader, contents

_NOTE: Final = Struct("<QQI8s")  # Index, term, the log's checksum, and the id of the code.
SHARED_FIELDS: Final = 5  # Of the agreement: those of a snapshot.  The others hold only for the code that made it.
_DELAY_US: Final = 250_000  # From an entry to its checkpoint.  A replay takes no longer, whatever the entries cost.
_DELAY_SHARE: Final = 2  # The delay is at least so many times the duration of the last checkpoint …
_BUSY_SHARE, _BUSY_DELAY_US = 16, 1_000_000  # … and so many up to this, since later changes share its pages …
_NOTE_BYTES_PER_US: Final = 2  # … and keeps the writes of a large table of sessions below this rate.


def parts_of(note: bytes) -> tuple[tuple[int, int, int], bytes]:
    """The index, the term and the log's checksum of a checkpoint, and the beginning of a snapshot of it."""
    return _NOTE.unpack_from(note)[:3], note[_NOTE.size :]


class Checkpoints:
    """Only the loop's thread uses it.

    Args:
        code: of the state machine.
        agreement: see `Verifier.checkpoint`.

    Attributes:
        are_kept: whether the state machine has checkpoints.
        index: of the last state that it was asked to save, or has started from.
        final: that of the one that a stop has made durable.
        due: when `turn` is, µs.
    """

    def __init__(self, context: Context, applier: Applier, code: Code, agreement: Callable[[], Any]) -> None:
        self.are_kept = applier.abilities.is_keyed
        self.index, self.final, self.due = 0, 0, NEVER
        self._context, self._raft, self._applier = context, context.raft, applier
        self._code, self._agreement = code, agreement
        self._delay_us = _DELAY_US
        self._is_ripe, self._note_bytes = False, 0

    def last(self) -> Reader | None:
        """At a start: the machine's checkpoint, if it was made of this log, after the stored snapshot."""
        found = self._applier.machine.last_checkpoint() if self.are_kept else None
        if found is None or len(found[0]) < _NOTE.size:
            return None
        index, term, checksum, code = _NOTE.unpack_from(found[0])
        if index <= self._raft.snapshot_index or self._raft.log.checksum_at(index) != checksum:
            return None
        data = found[0][_NOTE.size :] + found[1]
        try:
            reader = Reader(StoredSnapshot(index, term, checksum, len(data), 1, b"", 0), lambda _: data)
        except MalformedMessage:
            return None
        own_ids = self._code.id, self._code.previous, self._code.plain()[0]  # In this release, in 0.5.0 and in 0.4.0.
        if code not in own_ids and reader.agreement:
            reader.agreement = reader.agreement[:SHARED_FIELDS]
        return reader

    def due_index(self, applied: int) -> int:
        """`applied` if a checkpoint is due; else the index at which to ask again.  A new state begins the delay."""
        if not self.are_kept or self._context.standing.is_witness:
            return NEVER
        if applied == self.index or applied <= self._raft.snapshot_index:
            return applied + 1
        if self._is_ripe:
            return applied
        if self.due == NEVER:
            self.due = self._raft.now + self._delay_us
            self._context.touch()
        return NEVER

    def size(self) -> int:
        """The bytes of the last one.  A snapshot of its state would have no more."""
        return int(self._applier.machine.store.size + self._note_bytes)

    def hurry(self) -> None:
        """End the delay of the next one."""
        self._is_ripe = True

    def turn(self, now: int) -> bool:
        """Return whether the delay has just ended."""
        if now < self.due:
            return False
        self.due, self._is_ripe = NEVER, True
        return True

    def job(self, index: int, is_final: bool = False) -> Callable[[], None]:
        """Return the state machine's job that saves the present state, which is that at `index`, if Save permits."""
        raft, applier, clock = self._raft, self._applier, self._context.environment.clock
        self.index, self.due, self._is_ripe = index, NEVER, False
        term, configuration, agreement = raft.log.term_at(index), raft.configuration_at(index), self._agreement()
        place = _NOTE.pack(index, term, raft.log.checksum_at(index), self._code.id)

        def save() -> None:
            if agreement is not None:
                began, sessions = clock(), applier.sessions.snapshot()
                note = b"".join([place, *contents(configuration.plain(), sessions, STREAM, (), agreement)])
                applier.machine.checkpoint(index, term, note)
                self._note_bytes = len(note)
                took_us = clock() - began
                busy_us = max(_DELAY_SHARE * took_us, min(_BUSY_SHARE * took_us, _BUSY_DELAY_US))
                self._delay_us = max(_DELAY_US, busy_us, len(note) // _NOTE_BYTES_PER_US)
            if is_final:
                applier.machine.store.sync()
                self.final = index

        return save
