"""`Blocks`: the key space in intervals of a few hundred keys.

Counts, range deletes and snapshot captures cost one step per block.  Replicas may divide their keys differently, so no
result may depend on the boundaries.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from copy import copy
from itertools import filterfalse
from typing import Final

from raftplug_kv.records import HEAD, costs, deletion, hashes, stamp

_MOST_KEYS: Final = 680  # A dict doubles its table at 683.
_SHORT: Final = 16  # Up to so many old versions are a tuple, which the garbage collector stops tracking.


class Block:
    """The keys of an interval with their records.

    Attributes:
        live: the present records.
        keys: of `live`, sorted.
        sum, size: the hashes and the costs of `live`.
        newest: no record has a higher revision.
        has_leases: False only if no present record has a lease.
        generation: see `Blocks.own`.
    """

    __slots__ = ("_counted", "_past", "generation", "has_leases", "keys", "live", "newest", "size", "sum")

    def __init__(self, live: dict[bytes, bytes], old: dict[bytes, Sequence[bytes]], *sources: Block) -> None:
        self.live, self.keys = live, sorted(live)
        self.sum, self.size = hashes(live.values()), costs(live)
        self.newest: int = max((each.newest for each in sources), default=0)
        self.has_leases: bool = any(each.has_leases for each in sources)
        self.generation: int = min((each.generation for each in sources), default=0)
        # The old records, and the deletions that are not among them yet.  One attribute: a snapshot's thread reads it.
        self._past: tuple[dict[bytes, Sequence[bytes]], tuple[tuple[int, dict[bytes, bytes]], ...]] = old, ()
        self._counted = 0, 0

    @property
    def old(self) -> dict[bytes, Sequence[bytes]]:
        """The replaced records and the deletions of each key, the oldest first."""
        old, deleted = self._past
        if deleted:
            old = dict(old)
            for revision, items in deleted:
                gone = deletion(revision)
                old.update({key: (*old.get(key, ()), record, gone) for key, record in items.items()})
            self._past = old, ()
        return old

    def retire(self, key: bytes, *records: bytes) -> None:
        """Append to a key's old records."""
        old = self.old if self._past[1] else self._past[0]
        found = old.get(key, ())
        if type(found) is list:
            found += records
        else:
            old[key] = (*found, *records) if len(found) < _SHORT else [*found, *records]

    def delete(self, keys: list[bytes], revision: int) -> tuple[int, int]:
        """Delete present keys.  Returns their hashes and costs."""
        if len(keys) == len(self.keys):
            items, total, size = self.live, self.sum, self.size
            self.live, self.keys, self.has_leases = {}, [], False
        else:
            items = dict(zip(keys, map(self.live.pop, keys), strict=True))
            total, size = hashes(items.values()), costs(items)
            if len(keys) == 1:
                del self.keys[bisect_left(self.keys, keys[0])]
            else:
                self.keys = [*filterfalse(items.__contains__, self.keys)]
        if len(items) < _SHORT:
            for key, record in items.items():
                self.retire(key, record, deletion(revision))
        else:
            self._past = self._past[0], (*self._past[1], (revision, items))
        self.sum, self.size, self.newest = self.sum - total, self.size - size, revision
        return total, size

    def at(self, revision: int) -> dict[bytes, bytes]:
        """The records that were present at a revision."""
        later, (old, deleted) = stamp(revision + 1), self._past
        found = {key: record for key, record in self.live.items() if record < later}
        for items in (items for when, items in deleted if when > revision):
            found.update({key: record for key, record in items.items() if record < later})
        earlier = {key for when, items in deleted if when <= revision for key in items} if old else ()
        for key, records in old.items():
            if records[0] < later and key not in found and key not in earlier:
                record = records[bisect_left(records, later) - 1]
                if len(record) >= HEAD:
                    found[key] = record
        return found

    def view(self, revision: int) -> tuple[list[bytes], dict[bytes, bytes]]:
        """The sorted keys and the records at a revision; 0 is the present."""
        if not 0 < revision < self.newest:
            return self.keys, self.live
        found = self.at(revision)
        return sorted(found), found

    def count(self, revision: int) -> int:
        """The number of keys at a revision, which each page of a range asks for again."""
        if not 0 < revision < self.newest:
            return len(self.keys)
        counted = self._counted  # Read once: the thread of slow ranges counts too.
        if counted[0] != revision:
            counted = self._counted = revision, len(self.at(revision))
        return counted[1]

    def known(self) -> list[bytes]:
        """The keys that have any record, sorted."""
        old = self.old
        return sorted([*self.keys, *filterfalse(self.live.__contains__, old)]) if old else self.keys

    def records(self) -> Iterator[bytes]:
        """All records, in any order."""
        old, deleted = self._past
        yield from self.live.values()
        for records in old.values():
            yield from records
        for revision, items in deleted:
            yield deletion(revision)
            yield from items.values()

    def copy(self) -> Block:
        """A block that can change while this one is read."""
        other = copy(self)
        old, deleted = other._past
        other.live, other.keys = dict(self.live), list(self.keys)
        other._past = {key: records[:] for key, records in old.items()}, deleted
        return other


class Blocks:
    """Blocks in the order of their keys.  A block that a snapshot shares is copied before it changes."""

    def __init__(self) -> None:
        self._blocks = [Block({}, {})]
        self._bounds: list[bytes] = []  # The lowest key of each block but the first.
        self._generation = 0

    def find(self, key: bytes) -> Block:
        """The block of a key, for reading."""
        return self._blocks[bisect_right(self._bounds, key)]

    def between(self, key: bytes, end: bytes | None) -> list[Block]:
        """The blocks of [key, end), for reading.  Only the first and the last can have other keys."""
        last = None if end is None else bisect_left(self._bounds, end) + 1
        return self._blocks[bisect_right(self._bounds, key) : last]

    def own(self, key: bytes) -> Block:
        """The block of a key, for a change."""
        place = bisect_right(self._bounds, key)
        block = self._blocks[place]
        if block.generation != self._generation:
            block = self._blocks[place] = block.copy()
            block.generation = self._generation
        return block

    def split(self, block: Block) -> None:
        """Halve a block if it is full."""
        live, old = block.live, block.old
        if len(live) > _MOST_KEYS or len(old) > _MOST_KEYS:
            keys = block.known()
            place, middle = bisect_right(self._bounds, keys[0]), len(keys) // 2
            self._bounds.insert(place, keys[middle])
            self._blocks[place : place + 1] = [
                Block({k: live[k] for k in half if k in live}, {k: old[k] for k in half if k in old}, block)
                for half in (keys[:middle], keys[middle:])
            ]

    def merge(self, key: bytes) -> None:
        """Join the block of a key with a neighbour if it is nearly empty."""
        block = self.find(key)
        if self._bounds and len(block.live) + len(block.old) <= _MOST_KEYS // 8:
            place = max(0, bisect_right(self._bounds, key) - 1)
            left, right = self._blocks[place : place + 2]
            self._blocks[place : place + 2] = [Block(left.live | right.live, left.old | right.old, left, right)]
            del self._bounds[place]
            self.split(self._blocks[place])

    def extent(self, key: bytes, end: bytes | None) -> int:
        """About how many keys [key, end) has, with the deleted ones."""
        return len(self.between(key, end)) * _MOST_KEYS // 2

    def frozen(self) -> Blocks:
        """A copy for reading, which later changes do not alter."""
        other = copy(self)
        other._blocks, other._bounds = self.share(), list(self._bounds)
        return other

    def share(self) -> list[Block]:
        """All blocks, which later changes do not alter."""
        self._generation += 1
        return list(self._blocks)


def within(keys: list[bytes], key: bytes, end: bytes | None) -> list[bytes]:
    """The part of sorted keys that lies in [key, end)."""
    return keys[bisect_left(keys, key) : None if end is None else bisect_left(keys, end)]
