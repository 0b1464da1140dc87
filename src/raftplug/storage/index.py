"""The journal's index in memory: the place of each row, 20 bytes for a row of the log.

Rows of the log and of snapshots are many or large, so only their places are kept.  The values of all other rows, the
*small rows*, are kept in memory: one for each group and table.  Every record contains their digest, which tells a
reader whether a missing record held the newest value of a small row.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from functools import partial
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from raftplug.storage.blocks import Change
from raftplug.storage.rows import Put
from raftplug.storage.segment import TABLES, Record, changes, high_of

_LARGE: Final = frozenset((TABLES.index("piece"), TABLES.index("log")))
_ROW_BYTES: Final = 64  # Approximate size of a row in a record, without its value.
_PAIR: Final = 33  # Bits of a place below the pair's number: 1 for the lane, 32 for the offset.


def place_of(pair: int, lane: int, offset: int) -> int:
    """Encode the start of a value as one number; it increases with the pair."""
    return pair << _PAIR | lane << 32 | offset


def split_place(place: int) -> tuple[int, int, int]:
    """Return the pair, lane and offset of a place."""
    return place >> _PAIR, place >> 32 & 1, place & 0xFFFFFFFF


class _Small(NamedTuple):
    """A small row: its value, the value's place, and the hash of the change that wrote it."""

    value: bytes
    place: int
    mark: int


_small = partial(tuple.__new__, _Small)  # Quicker than `_Small(...)`: each transaction needs one.


class Column:
    """The rows of one name in a table, in ascending order: numbers, places and lengths."""

    __slots__ = ("lengths", "numbers", "places")

    def __init__(self) -> None:
        self.numbers = array("Q")
        self.places = array("Q")
        self.lengths = array("I")

    def put(self, number: int, place: int, length: int) -> int:
        """Set a row; return the change of the total size."""
        numbers = self.numbers
        if not numbers or number > numbers[-1]:
            numbers.append(number)
            self.places.append(place)
            self.lengths.append(length)
            return length + _ROW_BYTES
        at = bisect_left(numbers, number)
        if numbers[at] == number:
            before, self.places[at], self.lengths[at] = self.lengths[at], place, length
            return length - before
        numbers.insert(at, number)
        self.places.insert(at, place)
        self.lengths.insert(at, length)
        return length + _ROW_BYTES

    def delete(self, low: int, high: int) -> int:
        """Remove the rows in [low, high]; return the change of the total size."""
        first, last = bisect_left(self.numbers, low), bisect_right(self.numbers, high)
        if first == last:
            return 0
        freed = sum(self.lengths[first:last]) + _ROW_BYTES * (last - first)
        for each in (self.numbers, self.places, self.lengths):
            del each[first:last]
        return -freed

    def find(self, number: int) -> int:
        """Return the position of the row with the greatest number up to `number`; -1 if there is none."""
        return bisect_right(self.numbers, number) - 1


class Index:
    """The rows of the records that were read or written so far.

    Attributes:
        live: approximate size of all rows in bytes.
        digest: of all small rows, after `mark_all` was called.
    """

    def __init__(self) -> None:
        self.live = 0
        self.digest = 0
        self._columns: dict[tuple[int, bytes], Column] = {}
        self._small: dict[tuple[int, bytes], dict[int, _Small]] = {}
        self._marks = False

    def mark_all(self) -> None:
        """Compute the digest, and update it from now on."""
        self._marks = True
        for rows in self._small.values():
            for row in rows.values():
                self.digest ^= row.mark

    def plain(self) -> list[Any]:
        """Return all rows as plain data, for this host."""
        large = [[*key, *map(bytes, (each.numbers, each.places, each.lengths))] for key, each in self._columns.items()]
        return [self.live, large, [[*key, [*rows.items()]] for key, rows in self._small.items()]]

    def load(self, data: list[Any]) -> None:
        """Take over what `plain` returned, as the first rows."""
        self.live, large, small = data
        for table, name, *arrays in large:
            column = self._columns[table, name] = Column()
            column.numbers, column.places, column.lengths = map(array, "QQI", arrays)
        self._small = {(table, name): {number: _small(row) for number, row in rows} for table, name, rows in small}
        self.mark_all()

    def take(self, data: bytes, record: Record, pair: int, lane: int) -> None:
        """Apply the changes of a record in `data`, the content of a file."""
        self.apply(changes(data, record), data, place_of(pair, lane, 0))

    def apply(self, changes: Iterable[Change], data: bytes, base: int) -> None:
        """Apply changes whose offsets are those in `data`, which begins at the place `base`."""
        for is_put, table, name, number, begin, start, end in changes:
            if table not in _LARGE:
                if is_put:
                    self.put_small(table, name, number, data[start:end], base + start, data[begin:end])
                else:
                    self._delete_small(table, name, number, high_of(data, start))
                continue
            if is_put:
                self.put(table, name, number, base + start, end - start)
            else:
                self.live += self.column(table, name).delete(number, high_of(data, start))

    def put(self, table: int, name: bytes, number: int, place: int, length: int) -> None:
        """Set a row of which only the place is kept."""
        column = self._columns.get((table, name))
        if column is None:
            column = self._columns[table, name] = Column()
        self.live += column.put(number, place, length)

    def mark(self, table: int, name: bytes) -> int:
        """Return the hash of the change that wrote the small row with number 0."""
        return self._small[table, name][0].mark

    def put_small(self, table: int, name: bytes, number: int, value: bytes, place: int, change: bytes) -> None:
        """Set a small row; `change` is the Put that wrote it."""
        rows = self._small.get((table, name))
        if rows is None:
            rows = self._small[table, name] = {}
        before = rows.get(number)
        if before is not None:
            self._forget(before)
        mark = int.from_bytes(blake2b(change, digest_size=8).digest(), "little")
        rows[number] = _small((value, place, mark))
        self.live += len(value) + _ROW_BYTES
        if self._marks:
            self.digest ^= mark

    def _delete_small(self, table: int, name: bytes, low: int, high: int) -> None:
        rows = self._small.get((table, name), {})
        for number in [each for each in rows if low <= each <= high]:
            self._forget(rows.pop(number))

    def _forget(self, row: _Small) -> None:
        self.live -= len(row.value) + _ROW_BYTES
        if self._marks:
            self.digest ^= row.mark

    # ------------------------------------------------------------------- reads

    def names(self, table: int) -> list[str]:
        """Return the names that have a row with number 0, sorted."""
        small = {name for (of, name), rows in self._small.items() if of == table and 0 in rows}
        large = {name for (of, name), column in self._columns.items() if of == table and column.find(0) >= 0}
        return sorted(name.decode() for name in small | large)

    def small(self, table: int, name: bytes) -> dict[int, bytes]:
        """Return all rows of a name in a table of small rows."""
        return {number: row.value for number, row in self._small.get((table, name), {}).items()}

    def column(self, table: int, name: bytes) -> Column:
        """Return all rows of a name in a table of large rows."""
        return self._columns.get((table, name)) or Column()

    @staticmethod
    def is_large(table: int) -> bool:
        """Return whether the index keeps only the places of a table's rows."""
        return table in _LARGE

    def is_live(self, change: Change, place: int) -> bool:
        """Return whether the value of a Put, at `place`, is the current value of its row."""
        _, table, name, number, _, _, _ = change
        if table not in _LARGE:
            row = self._small.get((table, name), {}).get(number)
            return row is not None and row.place == place
        column = self.column(table, name)
        at = column.find(number)
        return at >= 0 and column.numbers[at] == number and column.places[at] == place

    def lowest_pair(self) -> int | None:
        """Return the oldest pair of files that contains a live row; None if there is no row."""
        return min((place >> _PAIR for place in self._lowest_places()), default=None)

    def bytes_in(self, pair: int) -> int:
        """Return the size of the live large rows in a pair of files."""
        rows = (row for each in self._columns.values() for row in zip(each.places, each.lengths, strict=True))
        return sum(length + _ROW_BYTES for place, length in rows if place >> _PAIR == pair)

    def rows_in(self, pair: int) -> list[tuple[int, bytes, int, int]]:
        """Return table, name, number and place of each live row in a pair of files."""
        found = [
            (*key, number, row.place)
            for key, rows in self._small.items()
            for number, row in rows.items()
            if row.place >> _PAIR == pair
        ]
        for key, column in self._columns.items():
            places = zip(column.numbers, column.places, strict=True)
            found += [(*key, number, place) for number, place in places if place >> _PAIR == pair]
        return found

    def small_below(self, pair: int) -> tuple[int, list[Put]]:
        """Return the oldest pair that contains a large row, at most `pair`, and the small rows in older ones."""
        pair = min([pair, *(min(each.places) >> _PAIR for each in self._columns.values() if each.places)])
        rows = ((key, number, row) for key, rows in self._small.items() for number, row in rows.items())
        old = (each for each in rows if each[2].place >> _PAIR < pair)
        return pair, [Put(TABLES[table], name.decode(), number, row.value) for (table, name), number, row in old]

    def _lowest_places(self) -> Iterator[int]:
        for column in self._columns.values():
            if column.places:
                yield min(column.places)
        for rows in self._small.values():
            for row in rows.values():
                yield row.place
