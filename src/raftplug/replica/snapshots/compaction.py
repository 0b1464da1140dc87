"""Snapshots of this replica's own state, and how much of the log stays once one is durable (Ongaro 2014 §5)."""

from __future__ import annotations

import contextlib
import logging
from bisect import bisect_left
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from raftplug._base.constants import NEVER, SESSION_TRANSITION, TRANSITION
from raftplug._base.settings import DefaultEntries
from raftplug._base.statuses import Status
from raftplug._util.foreign import described
from raftplug.errors import ChangeRefused, Corrupt, InvalidArgument, MalformedMessage, OutOfSpace
from raftplug.replica.apply import results
from raftplug.replica.apply.applier import Applier
from raftplug.replica.apply.job import MachineJob
from raftplug.replica.apply.replay import Replay
from raftplug.replica.environment import Context
from raftplug.replica.snapshots.checkpoints import Checkpoints
from raftplug.replica.snapshots.install import Installer
from raftplug.replica.snapshots.retry import Retry
from raftplug.replica.snapshots.snapshot_steps import SnapshotSteps
from raftplug.replica.snapshots.snapshots import Snapshots, SnapshotWrites
from raftplug.space import NO_SPACE
from raftplug.storage import snapshot_format, snapshot_transfer
from raftplug.storage.interface import StoredSnapshot, Write
from raftplug.storage.snapshot_format import SnapshotBuilder
from raftplug.storage.snapshot_transfer import NO_ROOM

_logger = logging.getLogger("raftplug")
_HELD_BYTES: Final = 64 << 20  # Of log kept for replicas that fetch a snapshot; its size, if that is larger.
_KEPT_BYTES: Final = 16 << 20  # The most that `keep_entries` retains.
_LEAST_BYTES: Final = 16 << 20  # So much log is worth a snapshot, however few its entries are.
_CAPTURE_WEIGHT: Final = 10  # A capture is rare: it is slow only if it takes as long as so many slow entries.
_SHARE: Final = 2  # By default the log grows to the last snapshot's size divided by this (§5.1.2).
_WHOLE_BYTES: Final = 80 << 20  # Or to all of that size, up to this: a small state with the default history.
_SHARE_ON_DISK: Final = 8  # As `_SHARE`, for a state that is not in memory, as the log is.
_SHRUNK: Final = 1.5  # A snapshot of such a state is also replaced if it has so many times its size, and this:
_SHRUNK_BYTES: Final = 4 << 20
_SPARE_BYTES: Final = 17 << 20  # A snapshot leaves half its size free, up to this: the journal needs it to reclaim one.
_TOLD_US: Final = 1_000_000  # A client that waits for a snapshot asks again within this time.


class Compaction:
    """Makes a snapshot from time to time, and compacts the log.  The loop's thread calls all of it.

    Args:
        context: see `Context`.
        applier: the state machine.
        job: runs what the state machine has to do for it.
        store: the snapshots on this disk.
        installer: says whether a snapshot of the leader's is being installed.
        replay: says which states are not verified yet, and has the record to trim.
        checkpoints: save the state between snapshots.
        agreement: returns what a snapshot of the present state keeps of its outcomes.

    Attributes:
        failed: whether the state machine failed to make one, and has neither made nor loaded one since.
        has_given_up: whether the snapshot of a stop did not fit on the disk.
        has_begun: whether one was begun or continued since the last turn, so that another turn must follow.
        is_capturing: whether the state machine's present job captures its state.
    """

    def __init__(
        self,
        context: Context,
        applier: Applier,
        job: MachineJob,
        store: Snapshots,
        installer: Installer,
        replay: Replay,
        checkpoints: Checkpoints,
        agreement: Callable[[], Any],
    ) -> None:
        self.failed = self.has_given_up = False
        self.has_begun = self.is_capturing = False
        self._retry = Retry()
        self._failure_text = ""
        self._replay = replay
        self._checkpoints = checkpoints
        self._agreement = agreement
        self._kept_index = 0  # A snapshot there is made also during a replay.
        self._group = context.group
        self._raft = context.raft
        self._standing = context.standing
        self._settings = context.settings
        self._touch = context.touch
        self._steps = SnapshotSteps(
            context, checkpoints.are_kept, applier.abilities.tracks and not checkpoints.are_kept
        )
        self._applier = applier
        self._job = job
        self._store = store
        self._installer = installer
        self._asked_index = 0  # A request wants a snapshot there or later.
        self._pinned_index = 0  # The first snapshot there or later keeps no entries behind it.
        self.due_from = 0
        """No snapshot or checkpoint is due while less is applied."""
        self._writing: StoredSnapshot | None = None  # The present write completes it.
        self._stored_at = 0  # The end of the log when the present snapshot became durable.
        self._expected: int | None = 0  # The size of the snapshot in the making; None while that only measures it.
        self._measured: int | None = None  # The result of that, for the next one.
        self._doubted_index = -1  # A snapshot as large as the one there does not fit.
        self._tell_until = 0  # Until then, the next client that asks learns that its snapshot did not fit.
        self._empty_index = 0  # The snapshot there covers no transition.
        self._writes = 0  # The last result of `count_writes` …
        self._looked = self._raft.log.last_index  # … and up to where it has looked.
        self._first_term = self._raft.term + 1  # Entries of earlier terms were written before that call.

    def count_writes(self) -> int:
        """Return a number that grows if a new transition was committed since the last call, also a compacted one.

        A transition that is only stored was never acknowledged.  Nor does it count if the replica catches up on one
        from before an outage.
        """
        raft, log = self._raft, self._raft.log
        committed = range(max(self._looked, log.base_index) + 1, min(raft.commit, log.last_index) + 1)
        new = committed[bisect_left(committed, min(self._first_term, raft.term), key=log.term_at) :]
        if new and any(log.find(kind, new.start) in new for kind in (TRANSITION, SESSION_TRANSITION)):
            self._writes += 1
        self._looked = min(max(self._looked, raft.commit), log.last_index)
        self._first_term = raft.term + 1 if raft.leader is None else raft.term
        return self._writes

    def is_empty(self) -> bool:
        """Whether the group is known never to have had a transition."""
        log, index = self._raft.log, self._raft.snapshot_index
        if any(log.find(kind, log.base_index + 1) for kind in (TRANSITION, SESSION_TRANSITION)):
            return False
        coming = self._installer.coming  # The rules take it before it is the current one.
        for each in (self._store.current, coming.snapshot if coming and coming.reader else None):
            if each is not None and each.index == index != self._empty_index:
                with contextlib.suppress(Corrupt, MalformedMessage):
                    if snapshot_format.Reader(each, self._store.reader(each)).is_empty:
                        self._empty_index = index
        return log.base_index <= index == self._empty_index

    def is_due(self, applied: int) -> bool:
        """Whether `begin` has work."""
        if self._ends_with_checkpoint():
            self.due_from = 0
            is_possible = self._standing.may_save and self._replay.until <= applied and self._installer.is_idle()
            return is_possible and not self.is_saved(applied)
        if self._is_snapshot_due(applied):
            return True
        self.due_from = min(self.due_from, self._checkpoints.due_index(applied))
        return self._is_checkpoint_due(applied)

    def is_saved(self, applied: int) -> bool:
        """At a stop: whether the next start has the state at `applied`, also after a power loss."""
        return max(self._raft.snapshot_index, self._checkpoints.final) >= applied

    def _ends_with_checkpoint(self) -> bool:
        """Whether this replica stops, and its next start would load a checkpoint.  Then it makes no snapshot."""
        if not (self._checkpoints.are_kept and self._steps.is_urgent) or self._replay.record.diverged:
            return False
        return self._raft.snapshot_index >= max(1, self._pinned_index) and self._applier.is_sealed

    def _is_checkpoint_due(self, applied: int) -> bool:
        kept = self._kept_index if self._store.making is None else 0  # Patches cannot wait until that is complete.
        return self._checkpoints.due_index(applied) <= applied and self._may_checkpoint(applied, kept)

    def _may_checkpoint(self, applied: int, kept: int = 0) -> bool:
        if not self._checkpoints.are_kept or self._standing.is_witness is not False:
            return False
        if max(kept, self._pinned_index) > self._raft.snapshot_index:
            return False  # After a crash, only the replay would ask for that snapshot again.
        return self._standing.may_save and self._replay.until <= applied and self._installer.is_idle()

    def deadline(self) -> int:
        """When `turn` is due: µs."""
        return min(self._checkpoints.due, self._retry.due)

    def turn(self, now: int) -> None:
        """Let a checkpoint, or another attempt at a failed snapshot, fall due."""
        if now >= self._retry.due:
            self._retry.end_pause()
            self.due_from = 0
        if self._checkpoints.turn(now):
            self.due_from = 0

    def _is_snapshot_due(self, applied: int) -> bool:
        """Whether a step of the snapshot in the making is due, or a new one is wanted and possible."""
        making = self._store.making
        if making is not None:
            self.due_from = 0
            return not self.has_begun and self._steps.is_due(making, applied)
        asked = self._asked_index if self._asked_index > self._raft.snapshot_index else NEVER
        self.due_from = max(min(self._due_index(applied), asked), self._replay.until)
        if self._kept_index > self._raft.snapshot_index:
            self.due_from = min(self.due_from, self._kept_index)
        if applied < self.due_from or not self._standing.may_save:
            return False
        protocol = self._applier.sessions.protocol.version
        if self.failed and not self._retry.allows_attempt(protocol, self._steps.is_urgent):
            return False
        return self._may_make() and not self._applier.is_ahead()

    def _due_index(self, applied: int) -> int:
        """At most `applied` if the log calls for a snapshot; else the index at which to look again."""
        every, last = self._settings.snapshot_entries, self._raft.snapshot_index
        if not isinstance(every, DefaultEntries):
            return last + every if every > 0 else NEVER
        needed, latest = max(self._size() // _SHARE, min(self._size(), _WHOLE_BYTES)), NEVER
        if self._checkpoints.are_kept:
            if applied > last and self._size() > _SHRUNK * self._checkpoints.size() + _SHRUNK_BYTES:
                return applied
            # Entries that stay behind the next snapshot would keep this one's files, if they lay between its pieces.
            beside = self._bytes_after(last, min(self._stored_at, applied))
            needed = max(self._size() // _SHARE_ON_DISK, beside + _KEPT_BYTES)
        if applied < last + every:
            needed, latest = max(needed, _LEAST_BYTES), last + every
        missing = needed - self._bytes_after(last, applied)
        if missing <= 0:
            return applied
        # Not after every entry: even the largest ones exceed the size by at most half of `_LEAST_BYTES`.
        return min(latest, applied + max(1, (missing + _LEAST_BYTES // 2) // self._settings.max_transition_bytes))

    def _size(self) -> int:
        return 0 if self._store.current is None else self._store.current.size

    def _bytes_after(self, low: int, high: int) -> int:
        """The size of the entries in (low, high]."""
        return self._raft.log.bytes_between(low + 1, high + 1) if high > low else 0

    def ask(self, index: int | None, applied: int) -> list[Any]:
        """Have a snapshot made at `index` or later, unless there is one; None makes none, and gives the present index.

        So a recorded request changes nothing: there is a snapshot at the index that it names, or a later one.

        Returns: the index, and the snapshot's fields once it is durable, else None: ask again with the index then.

        Raises:
            InvalidArgument: the state machine makes none, it has just failed to, or it did not fit on the disk.
            ChangeRefused: nothing is applied yet.
        """
        if not self._applier.abilities.snapshots:
            raise InvalidArgument("the state machine makes no snapshots")
        least = max(applied, self._replay.until) if index is None else index
        if least <= 0:
            raise ChangeRefused("this replica has applied nothing yet")
        current = self._store.current
        if current is not None and current.index >= least and self._standing.may_save:
            return [least, [*snapshot_transfer.fields_of(current)]]
        if index is not None and least <= self._raft.commit:
            if self._has_just_failed(least):
                raise InvalidArgument("the state machine failed to make a snapshot: its node's log says why")
            self._retry.end_pause()
            shortage, until, self._tell_until = self._store.shortage, self._tell_until, 0
            if shortage.text and least <= self._asked_index and self._raft.now < until:
                raise InvalidArgument(shortage.text)  # Clients retry after any other error.
            shortage.retry_at = 0
            self.want(least)
        return [least, None]

    def _has_just_failed(self, least: int) -> bool:
        """Return whether the attempt that a client waits for has failed.  A later request gets one of its own."""
        return self.failed and self._retry.index >= least and self._raft.now < self._retry.failed_at + _TOLD_US

    def want(self, index: int) -> None:
        """Have a snapshot made at `index` or later, unless there is one."""
        self._asked_index = max(self._asked_index, index)
        self.due_from = 0

    def want_checkpoint(self) -> bool:
        """Have the next state that may be saved become a checkpoint.  Returns False if the snapshot is not older."""
        self._checkpoints.hurry()
        self.due_from = 0
        return self._applier.applied > self._raft.snapshot_index

    def keep(self, index: int) -> None:
        """As `want`, also during a replay, unless the settings forbid snapshots."""
        if self._settings.snapshot_entries and index > self._kept_index:
            self._kept_index, self.due_from = index, 0
            self._retry.end_pause()

    def is_keeping(self) -> bool:
        """Whether the snapshot that `keep` asked for is on its way.  Entries do not wait for a repeated attempt."""
        if self.failed and self._retry.index >= self._kept_index:
            return False
        return self._kept_index > self._raft.snapshot_index and self.is_at_work()

    def has_failed_at_stop(self) -> bool:
        """Return whether the state machine failed to make the snapshot of a stop."""
        return self.failed and self._retry.has_failed_at_stop

    def can_make(self, index: int) -> bool:
        """Whether `want` would have an effect on the state at `index`."""
        return self._applier.abilities.snapshots and not self.failed and index >= self._replay.until

    def is_at_work(self) -> bool:
        """Whether a snapshot is about to become durable."""
        if self._ends_with_checkpoint():
            return False
        is_due = self._applier.abilities.snapshots and self._is_snapshot_due(self._applier.applied)
        self.due_from = 0
        return is_due or self.is_capturing or self._store.making is not None or self.is_writing()

    def abandon_after(self, index: int) -> None:
        """The states after `index` may be wrong: complete no snapshot of one."""
        if self._store.making is not None and self._store.making.index > index:
            self._store.abandon_making()

    def pin(self, index: int) -> None:
        """As `want`, and keep no entries behind it: a new member must get the snapshot, not the entries."""
        self._pinned_index = index
        self.want(index)

    def begin(self, index: int, is_witness: bool) -> None:
        """Have the state machine save or capture its state, that at `index`; or run a step of the captured one."""
        if (is_final := self._ends_with_checkpoint()) or self._is_checkpoint_due(index):
            self.is_capturing = is_final
            self._job.run(self._checkpoints.job(index, is_final), self._end_checkpoint)
            return
        if (making := self._store.making) is not None:
            self._steps.run(making, index, lambda error: self._stepped(making, error))
            return
        raft, applier = self._raft, self._applier
        self._retry.begin_attempt(raft.now, index, applier.sessions.protocol.version, self._steps.is_urgent)
        term, checksum = raft.log.term_at(index), raft.log.checksum_at(index)
        configuration, agreement = raft.configuration_at(index).plain(), self._agreement()
        contents = partial(snapshot_format.contents, is_empty=self.is_empty())
        checkpoint = self._checkpoints.job(index) if self._may_checkpoint(index) else None

        def capture() -> Iterator[bytes] | Exception:
            if checkpoint is not None:  # A capture ends that of any earlier state.
                checkpoint()
            try:
                kind, machine = snapshot_format.WITNESS, iter(list[bytes]())
                if not is_witness:
                    kind, machine = applier.capture(index, term)
                stream = contents(configuration, applier.sessions.snapshot(), kind, machine, agreement)
            except Exception as error:
                if results.is_exhausted(error):
                    raise
                return error
            self._job.pace.did(_CAPTURE_WEIGHT)
            return stream

        def captured(stream: Iterator[bytes] | Exception) -> None:
            self.is_capturing = False
            if isinstance(stream, Exception):
                self._fail(stream)
            elif index > raft.snapshot_index and self._may_make() and self._standing.may_save:
                self._store.make(index, term, checksum, stream)
                self._expected, self._measured = self._estimate(), None
                self.has_begun = True

        self.is_capturing = True
        self._job.run(capture, captured)

    def _estimate(self) -> int | None:
        """The size that the machine reports, unless its rows are compressed.

        Else that of the last snapshot, until an attempt is refused: then the state is measured first.
        """
        with contextlib.suppress(Exception):  # The method is optional.
            if not (self._checkpoints.are_kept or self._standing.is_witness):
                return max(0, int(self._applier.machine.state_sizes()["state"]))
        return self._size() if self._may_guess() else self._measured

    def _may_guess(self) -> bool:
        return not self._store.shortage.text and self._doubted_index != self._raft.snapshot_index

    def _end_checkpoint(self, _: None) -> None:
        self.is_capturing, self.due_from = False, 0

    def _stepped(self, making: SnapshotBuilder, error: BaseException | None) -> None:
        """A step has ended.

        Raises:
            BaseException: the node must stop, since the state machine raised: see `failure`.
        """
        if self._standing.has(Status.CLOSED):
            return
        self._touch()
        self.has_begun = True
        if making is self._store.making and self._expected is None:
            making.ready.clear()
            if making.is_complete:
                self._measured, self._store.making = making.taken, None
        if error is None or making is not self._store.making:  # An installed snapshot may have replaced its state.
            return
        if isinstance(error, OutOfSpace) or (isinstance(error, OSError) and error.errno in NO_SPACE):
            self._give_up("a snapshot", described(error))  # Its iterator has changed nothing of the state.
        elif results.is_exhausted(error) or not isinstance(error, Exception):
            self._job.stop(results.stopping(self._group, self._applier.machine, error))
        else:
            self._fail(error)

    def is_saving(self) -> bool:
        """Whether the state machine is in a call for a snapshot or a checkpoint, which shows no progress."""
        return self.is_capturing or self._steps.is_running

    def is_writing(self) -> bool:
        """Whether the write that is under way completes a snapshot."""
        return self._writing is not None

    def _may_make(self) -> bool:
        if self._writing is not None or self._steps.is_running or not self._installer.is_idle():
            return False
        raft = self._raft
        if self._steps.is_urgent:
            return self._store.making is None and not self.has_given_up
        if self._store.shortage.retry_at:
            return False
        if self._store.may_make(raft.now):
            return True
        # Slow downloads postpone a snapshot, but not without bound.
        grown = self._bytes_after(raft.snapshot_index, raft.commit)
        return self._store.making is None and grown > 2 * max(_HELD_BYTES, self._size())

    def _fail(self, error: Exception) -> None:
        """Abandon the attempt, and plan the next.  The log stays as it is: that costs space, and nothing else."""
        text = described(error)
        if not self.failed or text != self._failure_text:
            _logger.error("group %s: the state machine made no snapshot: %s", self._group, text)
        self._retry.pause(self._raft.now, is_repeated=self.failed)
        self.failed = True
        self._failure_text = text
        self._store.abandon_making()
        self.want(self._retry.index)  # Only a snapshot ends the problem, also if the log no longer calls for one.
        self._touch()

    def refuse(self, write: Write, reason: str) -> Write:
        """The disk has no room for the pieces in `write`: abandon their snapshots, and return the rest of it."""
        if not write.room:
            return write
        if (made := self._writing) is not None:
            self._store.discard(made.slot, made.count)
            self._writing, write = None, write._replace(snapshot=None, compact=0)
        coming, is_download = self._installer.coming, self._installer.refuse()
        is_behind = is_download and coming is not None and coming.copied_from is None
        is_guess = not is_download and self._may_guess() and self._expected == self._size() > 0
        if is_guess and write.pieces and not write.pieces[0].number:  # The state may have shrunk.
            self._doubted_index, self.due_from = self._raft.snapshot_index, 0
            self._store.abandon_making()
            self._touch()
        else:
            self._give_up("a download" if is_download else "a snapshot", reason, is_behind)
        return write._replace(pieces=(), incoming=None, room=0)

    def _give_up(self, what: str, reason: str, is_behind: bool = False) -> None:
        text, now = f"{NO_ROOM} {what} on {self._raft.id}, so it was abandoned: {reason}", self._raft.now
        self._store.abandon_making()
        self._store.shortage.begin(text, now, is_behind)
        self._tell_until, self.has_given_up = now + _TOLD_US, self._steps.is_urgent
        self._touch()
        _logger.warning("group %s: %s", self._group, text)

    def end_turn(self) -> None:
        """The driver has had the turn that a new snapshot asked for."""
        self.has_begun = False

    def writes(self) -> SnapshotWrites:
        """The part of the next write that concerns snapshots on this disk."""
        making, writes = self._store.making, self._store.part()
        if making is not None and writes.pieces:
            size = max(expected := self._expected or 0, making.taken)
            stored = writes.pieces[0].number * self._settings.snapshot_piece_bytes
            spare = min(size // 2, _SPARE_BYTES, size - expected if stored else size)  # Once begun, it should end.
            writes.room = size + spare - stored
        self._writing = writes.made = writes.made or self._installer.write_copy()
        return writes

    def written(self) -> StoredSnapshot | None:
        """The last write is durable: compact the log if it completed a snapshot.  Returns that if it was made here."""
        made, self._writing = self._writing, None
        if made is not None:
            self.failed = False
            self._store.adopt(made, self._raft.now)
            self._stored_at = self._raft.log.last_index
            self.count_writes()
            self._raft.snapshot_stored(made.index, self._entries_to_keep(made.index))
            self._replay.record.trim(made.index)
        loading = self._installer.loading
        return None if loading is not None and loading.snapshot is made else made

    def deletable(self, index: int) -> int:
        """Up to where the stored log may be deleted with a snapshot at `index`.

        That of a stop leaves the last entries on the disk, for `raftplug log`.
        """
        keep = min(self._entries_to_keep(index), self._settings.keep_entries) if self._steps.is_urgent else 0
        return index - keep

    def _entries_to_keep(self, index: int) -> int:
        """How many entries up to a snapshot at `index` stay: replicas that fetch an older snapshot need them."""
        keep, held = self._settings.keep_entries, self._store.held_index(self._raft.now)
        if self._raft.snapshot_index < self._pinned_index <= index:
            return 0
        log = self._raft.log
        candidates = range(max(index - keep, log.base_index), index)
        too_early = bisect_left(candidates, True, key=lambda base: self._bytes_after(base, index) <= _KEPT_BYTES)
        keep = len(candidates) - too_early
        if held is None or index - held <= keep or held < log.base_index:
            return keep
        return index - held if self._bytes_after(held, index) <= max(_HELD_BYTES, self._size()) else keep
