"""A simulated disk that stores rows, and can be full, fail or be corrupted.

The rows are kept in a dict.  Faults that depend on the file layout (torn writes and corrupt blocks) are simulated by
writing the rows to a real `Journal` on in-memory files.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

from raftplug.errors import Corrupt, DiskFull, StorageError, StorageFailed
from raftplug.storage.journal.journal import Journal
from raftplug.storage.outcome_file import OutcomeFile
from raftplug.storage.row_format import pieces_named_by
from raftplug.storage.rows import Delete, MemoryRows, Put
from raftplug.testing.simulation.files import BLOCK, Image, ReadFiles, RecordedFiles
from raftplug.testing.simulation.plan import GROUP
from raftplug.testing.simulation.report import Violation

Rows = dict[tuple[str, str], dict[int, bytes]]
"""Row values, keyed by (kind, group) and then by row number.  A (kind, group) pair is called a *place*."""


class SimulatedRows(MemoryRows):
    """A simulated disk whose rows are durable once `apply` returns.  Faults corrupt them while no process runs."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.where = f"disk of {name}"
        self.outcome_file: OutcomeFile = OutcomeFile()
        self.full = False
        self.failing = False
        self.tears: random.Random | None = None
        """If set, the next write is torn: it is interrupted by a crash that keeps a random part of its blocks."""
        self.crashed: tuple[Image, Rows] | None = None
        """The files left by the last process that used a real journal, and the rows that they contain."""
        self._refused = ""  # If not empty, the error with which a journal of these rows fails to open.
        # For each corrupted row, its value before and after the corruption.
        self._damaged: dict[tuple[tuple[str, str], int], tuple[bytes, bytes | None]] = {}

    def require_writable(self) -> None:
        """Raise if there is no space or the disk fails."""
        if self.full:
            raise DiskFull(f"{self.where}: no space left")
        if self.failing:
            raise StorageFailed(f"{self.where}: input/output error")

    def apply(self, changes: Sequence[Put | Delete]) -> None:
        self.require_writable()
        if self.tears is not None:
            files, journal = self.in_journal(self.tears)
            _, survives = self.tear(files, lambda: journal.apply(changes), changes, self.tears)
            if not survives:
                raise StorageFailed(f"{self.where}: a crash lost the write")
        super().apply(changes)

    def names(self, table: str) -> list[str]:
        if self._refused:
            raise Corrupt(self._refused)
        return super().names(table)

    def lose_power(self, chance: random.Random) -> None:
        """Simulate a host reboot: cut the outcome record at a random point, since it is written without a sync."""
        file = self.outcome_file
        file.host_boot = chance.randbytes(8)
        del file.data[chance.randint(0, len(file.data)) :]

    def rows(self) -> list[tuple[tuple[str, str], int]]:
        """Return the (kind, group) and the number of every row, in a deterministic order."""
        return [(place, number) for place in sorted(self._values) for number in self._numbers[place]]

    def copy(self) -> Rows:
        """A copy of all rows, for `put_back`."""
        return {place: dict(rows) for place, rows in self._values.items()}

    def put_back(self, copy: Rows) -> None:
        """Replace the rows by those of `copy`."""
        self._refused, self.lost = "", ()
        self._values = copy
        self._numbers = {place: sorted(rows) for place, rows in copy.items()}

    def value(self, place: tuple[str, str], number: int) -> bytes:
        """Return the value of one row."""
        return self._values[place][number]

    def damage(self, place: tuple[str, str], number: int, value: bytes | None) -> None:
        """Corrupt a row behind the process's back: overwrite it with `value`, or remove it if `value` is None."""
        self._damaged[place, number] = (self._values[place][number], value)
        if value is None:
            del self._values[place][number]
            self._numbers[place].remove(number)
        else:
            self._values[place][number] = value

    def damaged_pieces(self) -> dict[tuple[tuple[str, str], int], bytes]:
        """Return the snapshot pieces that are still corrupt, with their original values.

        Such pieces can go unnoticed, because not every startup reads them.
        """
        return {
            (place, number): before
            for (place, number), (before, now) in self._damaged.items()
            if place[0] == "piece" and now is not None and self._values.get(place, {}).get(number) == now
        }

    def restore_pieces(self) -> bool:
        """Undo the corruption of snapshot pieces.  Return False if there was none."""
        pieces = self.damaged_pieces()
        for (place, number), before in pieces.items():
            self._values[place][number] = before
        return bool(pieces)

    def tear(
        self, files: RecordedFiles, write: Callable[[], None], changes: Sequence[Put | Delete], chance: random.Random
    ) -> tuple[Image, bool]:
        """Crash at a random moment of `write`, which applies `changes` to a journal that holds these rows.

        Check that the write is atomic.  Return the files after the crash, and whether they contain the changes.
        """
        images: list[Image] = []
        files.on_event = lambda: images.extend(files.crashed(chance, 1))
        write()
        image = chance.choice(images)
        after = SimulatedRows(self.where)
        after.put_back(self.copy())
        after.apply(changes)
        try:
            found = rows_in(Journal(ReadFiles(image), self.where), after)
        except StorageError as error:
            raise Violation(
                f"durability: a journal must open after a torn write, but on {self.where} it raised: {error}"
            ) from None
        before, whole = self.filled(), after.filled()
        if found not in (before, whole):
            raise Violation(
                f"durability: a torn write must be all or nothing, but {self.where} holds part of one; compared with "
                f"the whole write, these rows differ: {differing_rows(found, whole)}"
            )
        return image, found == whole

    def rot(self, chance: random.Random) -> bool:
        """Simulate bit rot: write the rows to a journal, corrupt one block, and adopt whatever the journal recovers.

        Return False if the rows are unchanged.
        """
        files, _ = self.in_journal(chance)
        image = files.image
        name = chance.choice(sorted(image))
        blocks = [at for at in range(0, len(image[name]), BLOCK) if image[name][at : at + BLOCK].strip(b"\0")]
        at = chance.choice(blocks)
        block = image[name][at : at + BLOCK]
        value = chance.choice((flipped(block, chance), bytes(len(block)), chance.randbytes(len(block))))
        image[name] = image[name][:at] + value + image[name][at + BLOCK :]
        before = self.filled()
        try:
            journal = Journal(ReadFiles(image), self.where)
            found, lost = rows_in(journal, self), journal.lost
        except Corrupt as error:
            self._refused = str(error)
            return True
        self.put_back(found)
        self.lost = lost
        return found != before

    def in_journal(self, chance: random.Random) -> tuple[RecordedFiles, Journal]:
        """Write the rows into a new journal, in several transactions."""
        files = RecordedFiles()
        Journal.make(files, chance.randbytes)
        journal = Journal(files, self.where, entropy=chance.randbytes)
        journal.begin(is_new=True)
        rows = [Put(*place, number, self.value(place, number)) for place, number in self.rows()]
        size = 1 + len(rows) // chance.randint(1, 20)
        for first in range(0, len(rows), size):
            journal.apply(rows[first : first + size])
        return files, journal

    def filled(self) -> Rows:
        """Return a copy of the rows, omitting each (kind, group) that has none."""
        return {place: dict(rows) for place, rows in self._values.items() if rows}


def differing_rows(one: Rows, other: Rows) -> list[tuple[str, str, int]]:
    """Return the kind, group and number of the first few rows that differ."""
    differing = {
        (*place, number)
        for place in one.keys() | other.keys()
        for number, _ in one.get(place, {}).items() ^ other.get(place, {}).items()
    }
    return sorted(differing)[:5]


def rows_in(journal: Journal, like: SimulatedRows) -> Rows:
    """Return a journal's rows for each (kind, group) that occurs in `like`."""
    found = {place: dict(journal.scan(*place)) for place in like.copy()}
    return {place: rows for place, rows in found.items() if rows}


def flipped(value: bytes, chance: random.Random) -> bytes:
    """`value` with one bit flipped."""
    flipped = bytearray(value)
    flipped[chance.randrange(len(flipped))] ^= 1 << chance.randrange(8)
    return bytes(flipped)


def current_pieces(rows: SimulatedRows) -> set[tuple[tuple[str, str], int]]:
    """Return the rows that hold the pieces of complete stored snapshots.  Other pieces are not in use."""
    found: set[tuple[tuple[str, str], int]] = set()
    for place, number in rows.rows():
        if place[0] == "snapshot" and number == 0:
            found.update((("piece", place[1]), each) for each in pieces_named_by(rows.value(place, 0)))
    return found


def fetched_pieces(rows: SimulatedRows) -> list[tuple[tuple[str, str], int]]:
    """The rows that hold the pieces of the snapshot that is being downloaded."""
    incoming = rows.get("snapshot", GROUP, 1)
    named = pieces_named_by(incoming) if incoming is not None else range(0)
    return [row for row in rows.rows() if row[0] == ("piece", GROUP) and row[1] in named]
