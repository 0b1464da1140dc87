"""The journal's in-memory index, which maps each live row to the location of its newest value.

A row has the key (table, name, number).  Its *place* is one integer that encodes the value's pair of files, its side
and its offset.  Startup builds the index by applying all records in order.

*Large* rows hold log entries and snapshot pieces.  They are numerous or long, so the index keeps only their places.
All other rows, such as a group's term and vote, are *small*, and the index keeps their values too.

Every record contains a digest of the small rows as they were before that record.  If startup cannot read some record,
it compares the stored digest with the index's digest.  If they are equal, the lost record held no current term or vote,
and the node may continue.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from functools import partial
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from raftplug.storage.journal.blocks import Change
from raftplug.storage.journal.segment import TABLES, Record, changes, high_of
from raftplug.storage.rows import Put

LARGE_TABLES: Final = ("piece", "log")
"""The tables whose values are kept only on disk, not in the index."""
_LARGE: Final = frozenset(map(TABLES.index, LARGE_TABLES))
_ROW_BYTES: Final = 64  # Approximate size of a row in a record, without its value.
_HASH_BYTES: Final = 8

# A place has the offset in its lowest bits, then one bit for the side, and then the pair.
_SIDE_SHIFT: Final = 32
_PAIR_SHIFT: Final = 33
_OFFSET_MASK: Final = (1 << _SIDE_SHIFT) - 1


def place_of(pair: int, side: int, offset: int) -> int:
    """Pack a pair number, side and file offset into one integer, a place.  Later pairs have greater places."""
    return pair << _PAIR_SHIFT | side << _SIDE_SHIFT | offset


def split_place(place: int) -> tuple[int, int, int]:
    """Return the pair, side and offset of a place."""
    return place >> _PAIR_SHIFT, place >> _SIDE_SHIFT & 1, place & _OFFSET_MASK


class _Small(NamedTuple):
    """A small row: its value, the value's place, and the hash of the change that wrote it."""

    value: bytes
    place: int
    hash: int


_small = partial(tuple.__new__, _Small)  # Faster than `_Small(...)`; every transaction creates one.


class Column:
    """The large rows of one table and name, sorted by number.  Three parallel arrays take only 20 bytes per row."""

    __slots__ = ("lengths", "numbers", "places")

    def __init__(self) -> None:
        self.numbers = array("Q")
        self.places = array("Q")
        self.lengths = array("I")

    def put(self, number: int, place: int, length: int) -> int:
        """Insert or replace a row.  Return the change in total size, in bytes."""
        numbers = self.numbers
        if not numbers or number > numbers[-1]:
            numbers.append(number)
            self.places.append(place)
            self.lengths.append(length)
            return length + _ROW_BYTES
        at = bisect_left(numbers, number)
        if numbers[at] == number:
            before = self.lengths[at]
            self.places[at] = place
            self.lengths[at] = length
            return length - before
        numbers.insert(at, number)
        self.places.insert(at, place)
        self.lengths.insert(at, length)
        return length + _ROW_BYTES

    def delete(self, low: int, high: int) -> int:
        """Remove the rows numbered `low` to `high`, inclusive.  Return the change in total size, in bytes."""
        first = bisect_left(self.numbers, low)
        last = bisect_right(self.numbers, high)
        if first == last:
            return 0
        freed = sum(self.lengths[first:last]) + _ROW_BYTES * (last - first)
        for each in (self.numbers, self.places, self.lengths):
            del each[first:last]
        return -freed

    def find(self, number: int) -> int:
        """Return the position of the row with the greatest number up to `number`; -1 if there is none."""
        return bisect_right(self.numbers, number) - 1

    def position_of(self, number: int) -> int | None:
        """Return the position of the row with exactly this number; None if there is none."""
        at = self.find(number)
        return at if at >= 0 and self.numbers[at] == number else None


class Index:
    """The live rows of a journal, as of the records read or written so far.

    As in records, tables are identified by number and names are UTF-8 bytes.

    Attributes:
        live: approximate size of all rows in bytes.
        digest: the XOR of the hashes of all small rows (those that are neither log entries nor snapshot pieces).
    """

    def __init__(self) -> None:
        self.live = 0
        self.digest = 0
        self._columns: dict[tuple[int, bytes], Column] = {}  # By table and name.
        self._small: dict[tuple[int, bytes], dict[int, _Small]] = {}  # By table and name, and then by number.

    def plain(self) -> list[Any]:
        """Return all rows as plain data, for the bookmark file.  The arrays use this host's byte order."""
        large = [[*key, *map(bytes, (each.numbers, each.places, each.lengths))] for key, each in self._columns.items()]
        small = [[*key, [*rows.items()]] for key, rows in self._small.items()]
        return [self.live, large, small]

    def load(self, data: list[Any]) -> None:
        """Fill an empty index with what `plain` returned."""
        self.live, large, small = data
        for table, name, numbers, places, lengths in large:
            column = Column()
            column.numbers.frombytes(numbers)
            column.places.frombytes(places)
            column.lengths.frombytes(lengths)
            self._columns[table, name] = column
        for table, name, rows in small:
            self._small[table, name] = {number: _small(row) for number, row in rows}
            for row in self._small[table, name].values():
                self.digest ^= row.hash

    # ----------------------------------------------------------------- changes

    def apply_record(self, data: bytes, record: Record, pair: int, side: int) -> None:
        """Apply the changes of a record in `data`, the content of a file."""
        self.apply(changes(data, record), data, place_of(pair, side, 0))

    def apply(self, changes: Iterable[Change], data: bytes, base: int) -> None:
        """Apply changes whose offsets are relative to `data`.  `base` is the place (file position) of `data[0]`."""
        for is_put, table, name, number, begin, start, end in changes:
            if table in _LARGE:
                if is_put:
                    self.put(table, name, number, base + start, end - start)
                else:
                    self.live += self.column(table, name).delete(number, high_of(data, start))
            elif is_put:
                self.put_small(table, name, number, data[start:end], base + start, data[begin:end])
            else:
                self._delete_small(table, name, number, high_of(data, start))

    def put(self, table: int, name: bytes, number: int, place: int, length: int) -> None:
        """Insert or replace a large row (log entries or a snapshot piece)."""
        column = self._columns.get((table, name))
        if column is None:
            column = Column()
            self._columns[table, name] = column
        self.live += column.put(number, place, length)

    def put_small(self, table: int, name: bytes, number: int, value: bytes, place: int, change: bytes) -> None:
        """Insert or replace a small row, whose value is kept in memory.  `change` is the encoded Put that wrote it."""
        rows = self._small.get((table, name))
        if rows is None:
            rows = {}
            self._small[table, name] = rows
        before = rows.get(number)
        if before is not None:
            self._forget(before)
        row_hash = int.from_bytes(blake2b(change, digest_size=_HASH_BYTES).digest(), "little")
        rows[number] = _small((value, place, row_hash))
        self.live += len(value) + _ROW_BYTES
        self.digest ^= row_hash

    def _delete_small(self, table: int, name: bytes, low: int, high: int) -> None:
        rows = self._small.get((table, name), {})
        for number in [each for each in rows if low <= each <= high]:
            self._forget(rows.pop(number))

    def _forget(self, row: _Small) -> None:
        self.live -= len(row.value) + _ROW_BYTES
        self.digest ^= row.hash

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

    def hash_of(self, table: int, name: bytes) -> int:
        """Return the hash that this table and name's small row number 0 contributes to `digest`."""
        return self._small[table, name][0].hash

    # --------------------------------------------- where the rows are, by pair

    def is_live(self, table: int, name: bytes, number: int, place: int) -> bool:
        """Return whether the value at `place` is the current value of its row."""
        if table not in _LARGE:
            row = self._small.get((table, name), {}).get(number)
            return row is not None and row.place == place
        column = self.column(table, name)
        at = column.position_of(number)
        return at is not None and column.places[at] == place

    def lowest_pair(self) -> int | None:
        """Return the oldest pair of files that contains a live row; None if there is no row."""
        return min((place >> _PAIR_SHIFT for place in self._lowest_places()), default=None)

    def bytes_in(self, pair: int) -> int:
        """Return the size of the live large rows in a pair of files."""
        rows = (row for each in self._columns.values() for row in zip(each.places, each.lengths, strict=True))
        return sum(length + _ROW_BYTES for place, length in rows if place >> _PAIR_SHIFT == pair)

    def rows_in(self, pair: int) -> list[tuple[int, bytes, int, int]]:
        """Return table, name, number and place of each live row in a pair of files."""
        found = [
            (*key, number, row.place)
            for key, rows in self._small.items()
            for number, row in rows.items()
            if row.place >> _PAIR_SHIFT == pair
        ]
        for key, column in self._columns.items():
            places = zip(column.numbers, column.places, strict=True)
            found += [(*key, number, place) for number, place in places if place >> _PAIR_SHIFT == pair]
        return found

    def small_below(self, pair: int) -> tuple[int, list[Put]]:
        """Return a pair number, and the small rows (such as terms and votes) that are stored in older pairs.

        The number is that of the oldest pair with a live large row (log or snapshot data), but at most `pair`.
        """
        for column in self._columns.values():
            if column.places:
                pair = min(pair, min(column.places) >> _PAIR_SHIFT)
        older = [
            Put(TABLES[table], name.decode(), number, row.value)
            for (table, name), rows in self._small.items()
            for number, row in rows.items()
            if row.place >> _PAIR_SHIFT < pair
        ]
        return pair, older

    def _lowest_places(self) -> Iterator[int]:
        for column in self._columns.values():
            if column.places:
                yield min(column.places)
        for rows in self._small.values():
            for row in rows.values():
                yield row.place
