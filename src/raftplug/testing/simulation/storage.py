"""The storage of a simulated node.  It reports each commit, and for some seeds writes through the real journal."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any
from zlib import crc32

from raftplug.errors import StorageError, StorageFailed
from raftplug.storage.interface import PeerIncarnation, Write
from raftplug.storage.journal import segment
from raftplug.storage.journal.journal import Journal
from raftplug.storage.records import RecordStorage
from raftplug.storage.rows import Delete, Put, Transactional
from raftplug.testing.simulation.disk import SimulatedRows, differing_rows, rows_in
from raftplug.testing.simulation.files import Image, ReadFiles, RecordedFiles
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.run import Run


class ReportingStorage(RecordStorage):
    """Passes the writes of each successful commit to `on_commit`, so the checks count only what reached the disk."""

    on_commit: Callable[[Sequence[Write]], None] | None = None

    def commit(self, writes: Sequence[Write], heard: Sequence[PeerIncarnation] | None = None) -> None:
        try:
            super().commit(writes, heard)
        except StorageFailed as error:
            if error.__cause__ is not None:  # An injected failure has no cause.
                raise Violation(
                    f"durability: only an injected fault may fail a commit, but one failed with: {error}"
                ) from error
            raise
        if self.on_commit is not None:
            self.on_commit(writes)


def changes_in(encoded: tuple[int, int, int, bytes]) -> list[Put]:
    """Decode the rows of a journal record that was encoded by `core.Tail`, the compiled fast path for appends."""
    _, start, end, data = encoded
    record = segment.Record(0, segment.Stamp(0, 0, 0, 0, 0, 0), 0, 0, end - start)
    return [
        Put(segment.TABLES[table], name.decode(), number, data[low:high])
        for _, table, name, number, _, low, high in segment.changes(data, record)
    ]


class JournalRows(Transactional):
    """The real journal on simulated files, checked against an in-memory copy at each read and after a crash.

    The journal reopens the files that the last crash left, unless a fault has changed the disk's rows since.

    Args:
        disk: receives the same changes as the journal.  Faults act on this disk.
        run: the simulation run, whose report counts the code paths.
    """

    def __init__(self, disk: SimulatedRows, run: Run) -> None:
        self.where, self.lost, self.outcome_file = disk.where, disk.lost, disk.outcome_file
        self._disk, self._run = disk, run
        self._chance = random.Random(run.random.getrandbits(32))
        self._written = SimulatedRows(disk.where)  # What was written, unaffected by later corruption.
        self._written.put_back(disk.copy())
        self._torn: Image | None = None
        if disk.crashed is not None and disk.crashed[1] == disk.filled():
            run.report.paths["journal_reopened"] += 1
            self._files = RecordedFiles(disk.crashed[0])
            self._journal = Journal(self._files, self.where, entropy=self._chance.randbytes)
            self._journal.begin()
        else:
            self._files, self._journal = disk.in_journal(self._chance)

    def _read(self, read: Callable[[Transactional], Any]) -> Any:
        if read(self._journal) != read(self._written):
            self._run.raise_soon(
                Violation(
                    f"durability: a journal must read back what was written, but that on the {self.where} returned "
                    f"{read(self._journal)!r:.200}, not {read(self._written)!r:.200}"
                )
            )
        return read(self._disk)

    def names(self, table: str) -> Any:
        return self._read(lambda rows: rows.names(table))

    def get(self, table: str, name: str, number: int) -> Any:
        return self._read(lambda rows: rows.get(table, name, number))

    def floor(self, table: str, name: str, number: int) -> Any:
        return self._read(lambda rows: rows.floor(table, name, number))

    def scan(self, table: str, name: str) -> Any:
        return self._read(lambda rows: rows.scan(table, name))

    def apply(self, changes: Sequence[Put | Delete]) -> None:
        self._commit("journal_commit", changes, partial(self._journal.apply, changes))

    def begin_tail(self, group: str, *state: Any) -> Any:
        return self._journal.begin_tail(group, *state) if self._run.core.name == "cython" else None

    def write_tail(self, encoded: Any) -> None:
        self._commit("tail_commit", changes_in(encoded), partial(self._journal.write_tail, encoded))

    def end_tail(self) -> None:
        self._journal.end_tail()

    def _commit(self, path: str, changes: Sequence[Put | Delete], write: Callable[[], None]) -> None:
        disk = self._disk
        disk.require_writable()
        if disk.tears is None:
            write()
        else:
            disk.tears = None
            self._torn, survives = self._written.tear(self._files, write, changes, self._chance)
            if not survives:
                raise StorageFailed(f"{self.where}: a crash lost the write")
        self._run.report.paths[path] += 1
        self._written.apply(changes)
        disk.apply(changes)

    def close(self) -> None:
        """Simulate a crash, and check that the remaining files hold every committed row.

        The files' checksums go into the trace, so comparing traces also compares the bytes that the two cores write.
        """
        image = self._torn or self._chance.choice([*self._files.crashed(self._chance, 1)])
        try:
            journal = Journal(ReadFiles(image), self.where)
            found = rows_in(journal, self._written)
        except StorageError as error:
            raise Violation(
                f"durability: a journal must open after a crash, but that on the {self.where} raised: {error}"
            ) from None
        if journal.lost or found != self._written.filled():
            raise Violation(
                f"durability: committed rows must survive a crash, but in the journal on the {self.where} these "
                f"differ: {differing_rows(found, self._written.filled())}; it reports as lost: {journal.lost}"
            )
        self._disk.crashed = image, found
        self._run.note("journal", *(crc32(image[name]) for name in sorted(image)))
