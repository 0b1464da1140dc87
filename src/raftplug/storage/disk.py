"""Storage of a production node: the rows of `records` in a journal, in a data directory locked by one process."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from raftplug._compat.migration import Migration, holds_format_2
from raftplug._util.forks import follow
from raftplug.errors import Corrupt, DiskFull, StorageError, StorageFailed, WrongDirectory
from raftplug.storage.directory import PID_NAME, Directory, exists, os_errors, parts, path_of, room
from raftplug.storage.files import Files
from raftplug.storage.interface import LostEntries
from raftplug.storage.journal import Journal
from raftplug.storage.opening import FILE_NAME, Progress, is_unfinished
from raftplug.storage.outcome_file import DirectoryOutcomeFile, OutcomeFile
from raftplug.storage.records import RecordStorage, new_directory, slot_of
from raftplug.storage.rows import REPLACE, Delete, MemoryRows, Planned, Put, Transactional
from raftplug.storage.segment import Header

_LOOK_S: Final = 0.05
"""Seconds for which commits rely on the last check of the files; a check costs as much as ten system calls."""


def is_new(data_dir: str) -> bool:
    """Return whether a data directory does not exist or holds no node's state.

    Raises:
        StorageFailed: the path is not a directory, or is not readable.
    """
    with os_errors(data_dir, "read"):
        if not exists(data_dir):
            return True
        names = os.listdir(data_dir)
        return not holds_format_2(names) and (not parts(names, FILE_NAME) or _is_unfinished(data_dir, names))


def _is_unfinished(path: str, names: Sequence[str]) -> bool:
    """Return whether the directory holds only the files of an unfinished bootstrap."""
    if FILE_NAME in names or PID_NAME in names:
        return False
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        files = Files(descriptor)
    finally:
        os.close(descriptor)
    try:
        return is_unfinished(files)
    finally:
        files.close()


class DirectoryStorage(RecordStorage):
    """`RecordStorage` over a journal, in a data directory that one process at a time may open.

    A directory of an earlier format is read in place, and migrated by `begin`.

    Args:
        data_dir: the directory; created if `bootstrap` is True.
        node: id of the node that the directory must belong to; None accepts any.
        cluster: digest of the names of the cluster's first members, 16 bytes, that the directory must have; None
            accepts any.
        bootstrap: True requires a new directory, or a used one that has some but not all of `groups`.
        groups: groups that the node will run.
        begin: False writes nothing until `begin` or `commit` is called.
        progress, is_quick: see `opening.Opened`.

    Raises:
        InvalidArgument: `data_dir` is not a path.
        DirectoryInUse: another process, or another object in this process, holds the directory.
        WrongDirectory: the directory belongs to another node or cluster, or is used where a new one is required, or
            new where a used one is required.
        Corrupt: the directory has another format, is damaged, or lacks a file.
        DiskFull, StorageFailed: the directory cannot be created, opened or written.
    """

    watched = True

    def __init__(
        self,
        data_dir: str | bytes | os.PathLike[str],
        node: str | int | None,
        *,
        cluster: bytes | None = None,
        bootstrap: bool = False,
        groups: Iterable[str] = (),
        begin: bool = True,
        progress: Progress = lambda done, total: None,
        is_quick: bool = False,
    ) -> None:
        self._directory = Directory(path_of(data_dir), FILE_NAME)
        self._outcomes = DirectoryOutcomeFile(self._directory)
        self._journal: Journal | None = None
        self._migration = Migration(self._directory)
        self._look_at = 0.0  # When a commit looks at the files again.
        self._noted: tuple[str, ...] = ()  # The files whose state `_directory` knows.
        self.lost_entries: Sequence[LostEntries] = ()
        """Damaged entries that `mend` needs, as of its last step."""
        self.lost_slots: Sequence[tuple[str, int]] = ()
        """Group and slot of the snapshots with damaged pieces, as of that step."""
        self._restored: deque[Mapping[LostEntries, tuple[int, bytes]]] = deque(maxlen=1)  # For the next step.
        try:
            with os_errors(self._directory.path, "opened"):
                rows = self._found(bootstrap, progress, is_quick)
            super().__init__(Planned(rows), node, cluster=cluster, bootstrap=bootstrap, groups=groups)
            follow(self)
            if begin:
                self.begin()
        except BaseException:
            self._migration.close()
            if self._journal is not None:
                self._journal.close()
            self._directory.release()
            raise

    def _found(self, bootstrap: bool, progress: Progress, is_quick: bool) -> Transactional:
        """Lock the directory and open the journal in it, if there is one; write nothing."""
        directory, path = self._directory, self._directory.file
        if directory.lock():
            names = os.listdir(directory.path)
            if (earlier := self._migration.open()) is not None:
                return earlier
            found = directory.parts()
            if FILE_NAME in found:
                directory.hold()
                self._journal = Journal(
                    Files(directory.descriptor), directory.path, progress=progress, is_quick=is_quick
                )
                return self._journal
            if found and not _is_unfinished(directory.path, names):
                there = ", ".join(sorted(found))
                raise Corrupt(f"{path} is missing, though {there} is there: put it back, or {REPLACE}")
        if not bootstrap:
            raise new_directory(directory.path)
        rows = MemoryRows()
        rows.where = path
        return rows

    @property
    def path(self) -> str:
        """The absolute path of the directory."""
        return self._directory.path

    def durable_records(self) -> dict[Header, range]:
        """See `Journal.durable_records`.  Any thread; it waits for the commit that is under way."""
        with self._lock:
            return {} if self._journal is None else self._journal.durable_records()

    def outcome_file(self) -> OutcomeFile:
        return self._outcomes

    def begin(self) -> None:
        with self._lock:
            planned = self._rows
            if not isinstance(planned, Planned):
                return
            if self._failed is not None:
                raise StorageFailed(self._failed)
            self._failed = "its start failed"
            with os_errors(self._directory.path, "written"):
                if self._journal is None:
                    self._journal = self._migration.run(planned.changes) or self._make(planned.changes)
                else:
                    self._migration.finish()
                    with room(self._directory.path, self._journal.held_bytes, "a copy of the newest files"):
                        self._journal.begin()
                    self._journal.apply(planned.changes)
                self._rows = self._journal
                self._directory.note(self._journal.written)
                self._directory.tighten()
                self._directory.tell_pid()
            self._failed = None

    def _make(self, changes: Sequence[Put | Delete]) -> Journal:
        directory = self._directory
        directory.make()
        if FILE_NAME in directory.parts():
            raise WrongDirectory(f"{directory.path} was founded by another process meanwhile: start again")
        files = Files(directory.descriptor)
        try:
            Journal.make(files)
            directory.hold()
            journal = Journal(files, directory.path)
            journal.begin(is_new=True)
            journal.apply(changes)
        except BaseException:
            files.close()
            directory.unmake()
            raise
        return journal

    def _apply(self, changes: Any, apply: Callable[[Any], None] | None = None) -> None:
        if self._failed is not None or self._rows is not self._journal:
            super()._apply(changes, apply)
            return
        looks = time.monotonic() >= self._look_at
        if looks:
            self._look(self._directory.verify)
        super()._apply(changes, apply)
        if looks or self._journal.written is not self._noted:
            self._note()
        else:
            self._directory.knows_times = False

    def _note(self) -> None:
        """Have the directory know the state of the files after a commit."""
        assert self._journal is not None
        self._noted = self._journal.written
        self._look(self._directory.note, self._noted)
        self._look_at = time.monotonic() + _LOOK_S

    def _look(self, look: Callable[..., None], *arguments: Any) -> None:
        """Run a check of the files; after one fails, every commit fails with the same error."""
        try:
            look(*arguments)
        except StorageError as error:
            self._failed = str(error)
            raise

    def verify(self) -> None:
        if not self._lock.acquire(blocking=False):
            return  # A commit is in progress.
        try:
            if self._failed is None and self._journal is not None and self._rows is self._journal:
                self._look(self._directory.verify)
                self._look(self._journal.verify)
            if self._failed is not None:
                raise StorageFailed(self._failed)
        finally:
            self._lock.release()

    @property
    def damage(self) -> str:
        """What was found damaged in the journal, until it is repaired; else empty."""
        return self._journal.damage if self._journal is not None else ""

    def repair_file(self, name: str, text: str) -> None:
        if self._journal is not None:
            self._journal.report_file(name, text)

    def survive_truncation(self) -> None:
        """From now on, take a truncated segment file for `damage`.  The caller must see to its repair with `mend`."""
        self._directory.accepts_cut = self._accept_cut

    def _accept_cut(self, name: str) -> bool:
        self.repair_file(name, f"{name} was cut off")
        self.mend({})  # The next commit leaves that file.
        return True

    def mend(self, restored: Mapping[LostEntries, tuple[int, bytes]]) -> None:
        """Have the next commit take a step of the repair.  Call it again while there is `damage`.  Any thread.

        Args:
            restored: for some of `lost_entries`, the first index and the block of those that are still in memory.  No
                write that was handed out so far may replace them.
        """
        self._restored.append(restored)
        self.is_reclaiming = True

    def _mend(self) -> None:
        journal = self._journal
        if journal is None or not self._restored:
            return
        restored = self._restored.pop()
        self._list_losses(journal)  # Commits may have cut or deleted those rows.
        changes: list[Put | Delete] = []
        for lost in self.lost_entries:
            if lost not in restored:
                continue
            first, block = restored[lost]
            if first > lost.first:
                if first - 1 > self._states[lost.group].base:
                    continue  # The snapshot that covers the others is not durable yet.
                changes.append(Delete("log", lost.group, 0, first - 1))
            if block:
                changes.append(Put("log", lost.group, first, block))
        with contextlib.suppress(DiskFull):  # A later step tries again.
            self._apply(changes, journal.mend)
        self._note()
        self._list_losses(journal)

    def _list_losses(self, journal: Journal) -> None:
        entries = []
        slots = []
        for table, group, number, following in journal.lost_rows():
            if table == "piece":
                slots.append((group, slot_of(number)))
            elif (state := self._state(group)) is not None:
                entries.append(LostEntries(group, number, state.last if following is None else following - 1))
        self.lost_entries = entries
        self.lost_slots = slots

    def forked(self) -> None:
        """Close the directory and change no file: called in a forked child, by its only thread."""
        self._lock = threading.RLock()  # A thread of the parent may have held the old one.
        self._failed = f"{self._directory.path} belongs to the process that was forked: open it there"
        self._rows, self._tail = MemoryRows(), None
        self._outcomes.close()
        if self._journal is not None:
            self._journal.forked()

    def close(self) -> None:
        with self._lock:
            try:
                if self._failed is None and self._journal is not None and self._rows is self._journal:
                    self._look(self._directory.verify)
                    with os_errors(self._directory.path, "closed"):
                        self._journal.finish()
            except DiskFull:
                pass  # All commits are durable; only the closing record is missing.
            finally:
                super().close()
                self._outcomes.close()
                if self._journal is not None:
                    self._journal.close()
                self._directory.release()
