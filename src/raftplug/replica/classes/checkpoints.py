"""Saves the changed rows of a keyed-object state machine, so that a restart replays few log entries.

Such a state machine stores its objects as rows in its own file.  A snapshot must read all rows, so snapshots are rare.
A *checkpoint* commits only the changed rows to that file, together with a *note*: the log position, and everything that
a snapshot contains besides the rows (members, sessions, checksums).  See docs/internals/formats.md for the layout.

Calls never wait for a checkpoint.  A checkpoint takes three steps:

1. A state machine job freezes the changed rows as a *batch* (`job`).
2. The node's writer commits and syncs that batch, while the state machine keeps running (`start_writer`).
3. Another job drops the batch, or stops the replica if the write failed (`end_job`).  Only then does the checkpoint
   count.

If many objects have changed, short jobs encode most of them before the first step, alternating with entries.

Any version of the code can start from a checkpoint just as from a snapshot, and a graceful shutdown saves nothing else.
A checkpoint is private to its replica: the log is not compacted, and other members are still sent the snapshot.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftplug.base.constants import NEVER
from raftplug.errors import MalformedMessage, Unavailable
from raftplug.machine.fingerprint import Code
from raftplug.replica.apply.applier import Applier
from raftplug.replica.environment import Context
from raftplug.replica.snapshots.install import SHARED_FIELDS
from raftplug.runtime.threads import run_here
from raftplug.storage.interface import STREAM, StoredSnapshot
from raftplug.storage.snapshot_format import Reader, contents

if TYPE_CHECKING:
    from raftplug.classes.store.row_file import Batch

_NOTE: Final = Struct("<QQI8s")  # The header of a checkpoint's note: index, term, log checksum, and code id.
# The delay from an entry to its checkpoint.  This bounds the replay time, however expensive the entries are.
_DELAY_US: Final = 250_000
_MIN_DELAY_FACTOR: Final = 2
_BUSY_DELAY_FACTOR: Final = 16
_BUSY_DELAY_US: Final = 1_000_000
_NOTE_BYTES_PER_US: Final = 2
_POLL_ENTRIES: Final = 16  # During the delay, check the size of the changed rows once per this many entries.


class Position(NamedTuple):
    """The last entry that a checkpoint covers: its index, its term, and the log checksum at that index."""

    applied: int
    term: int
    checksum: int


class _Unfinished(NamedTuple):
    """A checkpoint in progress, between freezing its rows and `end_job`.

    Attributes:
        applied: the index of the state being saved.
        began_us: when its rows were frozen.
    """

    applied: int
    batch: Batch
    began_us: int


def split_note(note: bytes) -> tuple[Position, bytes]:
    """Split the metadata stored with a checkpoint (`note`) into the log position and the state's snapshot header."""
    index, term, checksum, _ = _NOTE.unpack_from(note)
    return Position(index, term, checksum), note[_NOTE.size :]


def _next_delay_us(took_us: int, note_bytes: int) -> int:
    """Return the delay before the next checkpoint, given the last one's duration and the size of its metadata."""
    # Wait longer than the checkpoint took, so that most of the time goes to applying entries.
    least_us = _MIN_DELAY_FACTOR * took_us
    # Under load, an even longer delay saves writes, because later changes hit the same database pages.  Cap it, so that
    # the replay after a crash stays short.
    busy_us = min(_BUSY_DELAY_FACTOR * took_us, _BUSY_DELAY_US)
    # The metadata includes the whole session table, so limit the rate at which a large table is rewritten.
    note_us = note_bytes // _NOTE_BYTES_PER_US
    return max(_DELAY_US, least_us, busy_us, note_us)


class Checkpoints:
    """Saves checkpoints: the state machine *freezes* (sets aside) its changed rows, and a writer thread commits them.

    This class also schedules one replica's checkpoints, and finds the latest one at startup.

    A checkpoint is due shortly after the state has changed.  `Compaction` decides whether it may be taken at that time.
    Event loop thread only, except for the jobs that this class returns.

    Args:
        code: identifies the state machine's code.
        agreement: returns the checksums and seals to store with the current state, or None if it must not be saved.

    Attributes:
        are_kept: whether the state machine uses checkpoints at all.
        index: the index of the last state that was made durable, was skipped because it must not be saved, or was
            loaded at startup.
        final: the index of the checkpoint that was made durable at shutdown, or 0.
        due: when the delay ends and `turn` must be called, in µs.
    """

    def __init__(self, context: Context, applier: Applier, code: Code, agreement: Callable[[], Any]) -> None:
        self.are_kept = applier.abilities.is_keyed
        self.index = 0
        self.final = 0
        self.due = NEVER
        self._context = context
        self._raft = context.raft
        self._applier = applier
        self._code = code
        self._agreement = agreement
        self._delay_us = _DELAY_US
        self._is_delay_over = False
        self._note_bytes = 0
        self._unfinished: _Unfinished | None = None

    def last(self) -> Reader | None:
        """Return the state machine's checkpoint as a snapshot reader, or None if there is none that startup can use.

        Ignoring a checkpoint is safe: the replica then loads the snapshot and replays the log.
        """
        if not self.are_kept:
            return None
        found = self._applier.keyed.last_checkpoint()
        if found is None:
            return None
        note, state = found
        if len(note) < _NOTE.size:
            return None
        index, term, checksum, code = _NOTE.unpack_from(note)
        # At the snapshot's own index, a checkpoint helps only a running replica, whose file is in use.
        if index < self._raft.snapshot_index + (not self._applier.keyed.store.file.is_in_use):
            return None
        if self._raft.log.checksum_at(index) != checksum:
            return None  # The state machine's file is separate from the log, and was built from different entries.
        data = note[_NOTE.size :] + state
        snapshot = StoredSnapshot(index, term, checksum, size=len(data), count=1, digest=b"", slot=0)
        try:
            reader = Reader(snapshot, lambda _: data)
        except MalformedMessage:
            return None
        # Check whether this replica's code wrote the checkpoint.  Raftplug 0.4.0, 0.5.0 and this release each compute a
        # different id for the same source, so accept any of the three.
        stored_id, _label = self._code.plain()
        own_ids = (self._code.id, self._code.previous, stored_id)
        if code not in own_ids and reader.agreement:
            # Different code wrote it.  Of the data for comparing results between replicas, keep only the fields that a
            # snapshot also has.  The others are valid only for the code that wrote them.
            reader.agreement = reader.agreement[:SHARED_FIELDS]
        return reader

    def due_index(self, applied: int) -> int:
        """Return `applied` if a checkpoint is due, or else the index at which to check again.

        A checkpoint is due after a delay, which starts at the first call that finds unsaved changes, and whose end
        `turn` reports.  The delay ends early if the changed rows use a lot of memory.
        """
        if not self.are_kept or self._context.replica_status.is_witness:
            return NEVER
        is_saved = applied == self.index or applied <= self._raft.snapshot_index
        # A requested vacuum (a rewrite of the file) runs after a checkpoint, so it needs one even if nothing changed.
        if is_saved and not self._applier.keyed.store.file.vacuum.is_requested():
            return applied + 1
        if self._is_delay_over or self._applier.keyed.store.needs_batch():
            return applied
        if self.due == NEVER:
            self.due = self._raft.now + self._delay_us
            self._context.touch()
        return applied + _POLL_ENTRIES

    def size(self) -> int:
        """Return the size of the last checkpoint in bytes, which is an upper bound for a snapshot of the same state."""
        return int(self._applier.keyed.store.file.size + self._note_bytes)

    def hurry(self) -> None:
        """Skip the delay before the next checkpoint."""
        self._is_delay_over = True

    def turn(self, now: int) -> bool:
        """Return whether the delay between a state change and its checkpoint has just ended, making one due."""
        if now < self.due:
            return False
        self.due = NEVER
        self._is_delay_over = True
        return True

    # -- the three steps ---------------------------------------------------------------------------------------------

    def needs_preparation(self) -> bool:
        """Return whether so many objects have changed that freezing them all at once would stall calls.

        If so, the state machine's `prepare_to_save` should first process them, a few at a time.
        """
        return self.are_kept and bool(self._applier.keyed.needs_preparation())

    def job(self, index: int, is_final: bool = False) -> Callable[[], None]:
        """Return a function that begins a checkpoint of the current state, which is the state at `index`.

        The caller runs the function as a job, and then calls `start_writer`.  If `is_final`, this is the checkpoint at
        shutdown, which needs no further steps: the function waits until the rows are written.
        """
        raft = self._raft
        applier = self._applier
        self.due = NEVER
        self._is_delay_over = False
        # The job may run in another thread, so read everything that it needs from Raft here.
        term = raft.log.term_at(index)
        configuration = raft.configuration_at(index)
        agreement = self._agreement()
        head = _NOTE.pack(index, term, raft.log.checksum_at(index), self._code.id)

        def save() -> None:
            if agreement is None:
                # The group does not log its outcome checksums yet, and startup cannot use a checkpoint without them.
                # So write nothing; the log still has all the entries.  Mark the state as handled anyway, so that it
                # does not become due again and a shutdown can finish.
                self.index = index
            else:
                sessions = applier.sessions.snapshot()
                note = b"".join([head, *contents(configuration.plain(), sessions, STREAM, (), agreement)])
                applier.keyed.begin_checkpoint(index, term, note)
                self._note_bytes = len(note)
            if is_final:
                applier.keyed.store.finish_batch()
                self.index = self.final = index

        return save

    def start_writer(self, index: int, then: Callable[[], None]) -> None:
        """Have the writer thread commit the frozen rows, if there are any, and call `then` when it is done.

        `index` is the log index of the frozen state.
        """
        batch = self._applier.keyed.store.frozen if self.are_kept else None
        if batch is None:
            return
        environment = self._context.environment
        self._unfinished = _Unfinished(index, batch, environment.clock())
        try:
            environment.row_writer(batch.write, lambda _: then())
        except Unavailable:  # The process cannot start another thread.
            run_here(batch.write, lambda _: then())

    def writing_index(self) -> int | None:
        """Return the log index of the checkpoint whose rows are being written, or None if there is none."""
        unfinished = self._unfinished
        if unfinished is None or unfinished.batch.has_ended():
            return None
        return unfinished.applied

    def can_end(self) -> bool:
        """Return whether the writer has finished, so that `end_job` is due."""
        return self._unfinished is not None and self._unfinished.batch.has_ended()

    def end_job(self) -> Callable[[], None]:
        """Record that the writer has finished, and return a function that the state machine must run as the last step.

        That function releases the frozen rows, or raises if they could not be written.
        """
        unfinished = self._unfinished
        assert unfinished is not None
        self._unfinished = None
        took_us = self._context.environment.clock() - unfinished.began_us
        self._delay_us = _next_delay_us(took_us, self._note_bytes)
        if unfinished.batch.is_durable():
            self.index = unfinished.applied
        finish_batch: Callable[[], None] = self._applier.keyed.store.finish_batch
        return finish_batch
