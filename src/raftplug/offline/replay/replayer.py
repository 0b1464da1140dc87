"""`Replayer`: executes one group's archived entries in small batches (jobs), using a replica's `Applier`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Final

from raftplug.base.constants import JOB_ENTRIES, NEVER, TICK
from raftplug.base.protocol import Protocol
from raftplug.errors import MachineFailed
from raftplug.machine.fingerprint import STABLE, Code, identity_of
from raftplug.offline.rehearsal.replica import LocalReplica, explained, write_snapshot
from raftplug.offline.replay.seal_check import NotReproduced, SealCheck
from raftplug.offline.replay.span import Span
from raftplug.replica.apply.headroom import with_more_stack
from raftplug.replica.apply.replay import entries_named
from raftplug.replica.apply.results import is_exhausted
from raftplug.storage import snapshot_format
from raftplug.storage.archive.reader import ArchivedEntry, ArchiveError
from raftplug.storage.backup_format import Progress
from raftplug.storage.snapshot_format import Reader

_JOB_BYTES: Final = 1 << 20


class Replayer:
    """Advances a fresh state machine from a snapshot to a later log entry.

    Args:
        replica: holds the state machine.
        span: supplies the entries.
        start: the snapshot to start from; no state machine may have read it yet.
        accepts_changes: see `SealCheck`.

    Attributes:
        code: identifies the state machine's code.
        check: tracks up to which entry the outcomes match the original ones.
    """

    def __init__(self, replica: LocalReplica, span: Span, start: Reader, accepts_changes: bool) -> None:
        identity = identity_of(replica.machine)
        self.code = identity.code
        self.check = SealCheck(span, start, identity, accepts_changes)
        self._replica = replica
        self._applier = replica.applier
        self._span = span
        self._start = start
        self._entries = span.entries(start.snapshot)
        self._skipped = span.skipped()
        self._applier.aborts.learn(span.aborts)
        self._applier.aborts.may_add = False
        self._applier.checksums.has_orders = self.code.id != STABLE
        self._applier.schemas.code = self.code.id
        self._follows_migrations = self._applier.abilities.tracks and self.code.id != STABLE
        if self._follows_migrations:
            # Reproduce the original refusals of calls while `migrate` was pending (rule Migrate in agreement.md).
            self._applier.class_machine.guard_migrations()

    def run(self, target: int, file: IO[bytes], progress: Progress) -> Reader:
        """Replay up to the entry `target`, append a snapshot of that state to `file`, and return a reader for it.

        Raises:
            NotReproduced: this code does not reproduce the original state.
            MachineFailed: the state machine has failed, even though it runs the original code.
        """
        applier = self._applier
        base = self._start.snapshot.index
        with self._blaming(self.check.start_author, f"the state at entry {base} cannot be loaded"):
            applier.load(self._start)
        while applier.applied < target:
            last = self._run_job(target)
            progress(applier.applied - base, target - base)
        snapshot = self._save(last, file)

        # The seal that covers the target may cover later entries too.  Execute those as well, so that the checksums can
        # be compared.
        changed = applier.changed
        while changed > self.check.trail.verified and self.check.next_seal is not None:
            self._run_job(NEVER)
        self.check.finish(changed)
        return snapshot

    def _run_job(self, end: int) -> ArchivedEntry:
        """Execute one batch of entries, up to index `end` at most, and return its last entry."""
        applier = self._applier
        check = self.check
        first = applier.applied + 1
        # While `migrate` is pending, take one entry at a time, so that no job has calls both before and after it.
        count = 1 if self._awaits_migration() else JOB_ENTRIES
        entries = self._take(min(end, check.limit(), first + count - 1))
        last = entries[-1]
        self._prepare(first, last.index)
        with self._blaming(check.author(first), "the state machine stopped"):
            plain = [(each.kind, each.term, each.payload) for each in entries]
            with_more_stack(lambda: applier.apply(first, plain, NEVER, False, False))
        if applier.is_sealed:
            check.trail.append(applier.checksums.values, applier.checksums.orders, applier.changed, applier.digest)
            check.trail.digests.update(applier.digests)
        applier.digests.clear()
        applier.take_touched()  # Discard the touched topics: no query waits for them, and they would pile up.
        is_of_protocol = last.kind == TICK and Protocol.in_tick(last.payload) is not None  # Such a tick runs no method.
        if applier.changed >= first and not is_of_protocol and self._awaits_migration():
            check.note_unmigrated(first)
        if last.index == check.limit():
            # The digest is empty if the class's state is untracked because it dates from an early release.
            check.reach_limit(tracks_changes=applier.abilities.tracks and bool(self._replica.digest()))
            if not applier.is_sealed:
                applier.set_sealed(True)
        return last

    def _awaits_migration(self) -> bool:
        return self._follows_migrations and bool(self._applier.class_machine.awaits_migration())

    def _take(self, end: int) -> list[ArchivedEntry]:
        """Read the entries for the next job.  An entry that the group has skipped gets a job of its own."""
        entries = []
        size = 0
        for entry in self._entries:
            entries.append(entry)
            size += len(entry.data)
            is_at_skip = entry.index in self._skipped or entry.index + 1 in self._skipped
            if entry.index >= end or size >= _JOB_BYTES or is_at_skip:
                return entries
        raise ArchiveError("files were removed from the archive during the replay: restore from a copy of it")

    def _prepare(self, first: int, last: int) -> None:
        """Set up the applier for the entries `first` to `last`, as a replica's `Execution` does before each job."""
        applier = self._applier
        seal = self.check.next_seal
        applier.skipped = first if first in self._skipped else 0
        applier.skip_cause = self._skipped.get(first, "")
        if applier.abilities.tracks:
            applier.is_checked = applier.is_sealed and seal is not None
            applier.schemas.author = self.check.schema_author(first)
            applier.class_machine.is_author = applier.schemas.author == self.code.id
        else:
            # A checked job ends with a digest, which may read the whole state, so check only where the leader did.
            applier.is_checked = seal is not None and seal.sums.index == last and seal.sums.digest >= 0

    def _save(self, last: ArchivedEntry, file: IO[bytes]) -> Reader:
        applier = self._applier
        with explained(f"group {self._span.backup.group}: the state at entry {last.index} cannot be saved: "):
            kind, state = applier.capture(last.index, last.term)
            sessions = applier.sessions.snapshot()
            parts = snapshot_format.contents(self._span.configuration, sessions, kind, state, self.check.plain())
            return write_snapshot(file, last.index, last.term, last.checksum, parts)

    @contextmanager
    def _blaming(self, author: Code, what: str) -> Iterator[None]:
        """Add context to a state machine failure in the block.

        `author` is the code that originally did the same work.  If that is different code, and the failure is not
        resource exhaustion, raise `NotReproduced` instead, which asks for that code.
        """
        try:
            with explained():
                yield
        except MachineFailed as error:
            running = self._applier.running()
            text = f"{what} at {entries_named(*running)}: {error}" if running else f"{what}: {error}"
            if self.check.is_own(author) or is_exhausted(error.__cause__ or error):
                raise MachineFailed(f"group {self._span.backup.group}: {text}") from error
            raise self.check.doubt or NotReproduced(author, text) from error
