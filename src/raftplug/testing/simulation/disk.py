"""The rows of a disk, which can be full, fail and be damaged.

They are kept in a dict.  Where the files matter, in a torn write and in a damaged block, they go through a journal.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

from raftplug.errors import Corrupt, DiskFull, StorageError, StorageFailed
from raftplug.storage.journal import Journal
from raftplug.storage.outcome_file import OutcomeFile
from raftplug.storage.row_format import pieces_named_by
from raftplug.storage.rows import Delete, MemoryRows, Put
from raftplug.testing.simulation.files import BLOCK, Image, ReadFiles, RecordedFiles
from raftplug.testing.simulation.plan import GROUP
from raftplug.testing.simulation.report import Violation

Rows = dict[tuple[str, str], dict[int, bytes]]
"""By kind and group, then by number."""


class SimulatedRows(MemoryRows):
    """A disk: rows that are durable once `apply` returns.  Faults damage them while no process has them open."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.where = f"disk of {name}"
        self.outcome_file: OutcomeFile = OutcomeFile()
        self.full = False
        self.failing = False
        self.tears: random.Random | None = None
        """Set to tear the next write: a crash keeps any part of its blocks."""
        self.crashed: tuple[Image, Rows] | None = None
        """The files that the last process with a journal left, and the rows in them."""
        self._refused = ""  # Why a journal with these rows does not open.
        self._damaged: dict[tuple[tuple[str, str], int], tuple[bytes, bytes | None]] = {}  # Before and after.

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
        """Restart the host: any end of the record of outcomes is lost, since it is written without a sync."""
        file = self.outcome_file
        file.host_boot = chance.randbytes(8)
        del file.data[chance.randint(0, len(file.data)) :]

    def rows(self) -> list[tuple[tuple[str, str], int]]:
        """The places and numbers of all rows, in a fixed order."""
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
        """One row."""
        return self._values[place][number]

    def damage(self, place: tuple[str, str], number: int, value: bytes | None) -> None:
        """Change a row without its process; None removes it."""
        self._damaged[place, number] = (self._values[place][number], value)
        if value is None:
            del self._values[place][number]
            self._numbers[place].remove(number)
        else:
            self._values[place][number] = value

    def damaged_pieces(self) -> dict[tuple[tuple[str, str], int], bytes]:
        """The damaged pieces of snapshots that still exist, with their former values: not every start reads them."""
        return {
            (place, number): before
            for (place, number), (before, now) in self._damaged.items()
            if place[0] == "piece" and now is not None and self._values.get(place, {}).get(number) == now
        }

    def restore_pieces(self) -> bool:
        """Restore the damaged pieces of snapshots; False if there are none."""
        pieces = self.damaged_pieces()
        for (place, number), before in pieces.items():
            self._values[place][number] = before
        return bool(pieces)

    def tear(
        self, files: RecordedFiles, write: Callable[[], None], changes: Sequence[Put | Delete], chance: random.Random
    ) -> tuple[Image, bool]:
        """Crash during `write` to a journal with these rows; returns the files, and whether they hold the changes."""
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
            raise Violation(f"durability: a torn write is taken for damage: {error}") from None
        before, whole = self.filled(), after.filled()
        if found not in (before, whole):
            raise Violation(f"durability: {self.where} holds a part of a torn write")
        return image, found == whole

    def rot(self, chance: random.Random) -> bool:
        """Damage a block of a journal with these rows, and take over what it opens with; False if that is the same."""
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
        """A copy without the places that hold no row."""
        return {place: dict(rows) for place, rows in self._values.items() if rows}


def rows_in(journal: Journal, like: SimulatedRows) -> Rows:
    """The rows of a journal, in the places that `like` has."""
    found = {place: dict(journal.scan(*place)) for place in like.copy()}
    return {place: rows for place, rows in found.items() if rows}


def flipped(value: bytes, chance: random.Random) -> bytes:
    """`value` with one bit flipped."""
    flipped = bytearray(value)
    flipped[chance.randrange(len(flipped))] ^= 1 << chance.randrange(8)
    return bytes(flipped)


def current_pieces(rows: SimulatedRows) -> set[tuple[tuple[str, str], int]]:
    """The rows that hold the pieces of stored snapshots; other pieces are not in use."""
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
