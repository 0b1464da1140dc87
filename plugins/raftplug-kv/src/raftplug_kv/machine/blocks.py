"""Divides the keys of the kv store into *blocks*: intervals of a few hundred keys, with all their versions.

With one large dict, a count, a range delete or the capture of a snapshot would visit every key, and stall the node.
With blocks, they cost one step per block, plus the keys of the two blocks at the ends of the range.

A snapshot shares the blocks with the running store, which copies a block before it first changes it (copy on write).
Replicas may divide their keys differently, so no result may depend on the boundaries.

Records (records.py) sort by their revisions, so they can be compared with `stamp(revision)`, and bisected.  The record
of a deletion (a tombstone) is shorter than `HEAD`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from copy import copy
from itertools import filterfalse
from typing import Final

from raftplug_kv.machine.records import HEAD, costs, deletion, hashes, stamp

_MAX_KEYS: Final = 680  # A dict doubles its table at 683.
_SHORT: Final = 16  # A history of up to this many records is a tuple, which the garbage collector stops tracking.

_History = dict[bytes, tuple[bytes, ...] | list[bytes]]
"""Maps each key to its replaced records and tombstones, oldest first."""
_BulkDeletion = tuple[int, dict[bytes, bytes]]  # A revision, and the records that it deleted.


class Block:
    """The keys of one interval, with their current and earlier records (a record is one version of a key).

    Deleting many keys at once is stored as a single *bulk deletion*, which avoids work per key.  The `old` property
    merges bulk deletions into the keys' histories on first use.

    Attributes:
        live: the current record of each key.
        keys: the keys of `live`, sorted.
        sum, size: the sum of the hashes of the records in `live`, and the bytes that they count towards the quota.
        newest: an upper bound on the revisions of the block's records.
        has_leases: False only if no current record has a lease.
        generation: if this is below the generation of `Blocks`, a snapshot may share the block, so the block must be
            copied before it is changed.
    """

    __slots__ = ("_counted", "_past", "generation", "has_leases", "keys", "live", "newest", "size", "sum")

    def __init__(self, live: dict[bytes, bytes], old: _History, *sources: Block) -> None:
        """Create a block.

        Args:
            live: the current record of each key.
            old: the earlier records of each key, oldest first.
            sources: the blocks that were split or merged to produce this block.
        """
        self.live = live
        self.keys = sorted(live)
        self.sum = hashes(live.values())
        self.size = costs(live)
        self.newest: int = max((source.newest for source in sources), default=0)
        self.has_leases: bool = any(source.has_leases for source in sources)
        # A block with an old generation may be shared with a snapshot, and is copied before it is changed.  This block
        # reuses the history lists of its sources, so it takes the oldest of their generations.
        self.generation: int = min((source.generation for source in sources), default=0)
        # The history, and the deletions of many keys at once that are not yet merged into it.  Both are in one
        # attribute, so that a thread that writes a snapshot always reads a matching pair.
        self._past: tuple[_History, tuple[_BulkDeletion, ...]] = old, ()
        self._counted = 0, 0  # Cache for `count`: the last requested revision, and the result.

    @property
    def old(self) -> _History:
        """Maps each key to its history: its replaced records and its tombstones (deletion records), oldest first.

        A deletion of many keys is at first stored as one "bulk deletion", to avoid work per key.  Reading this property
        merges such deletions into the histories of their keys.
        """
        old, bulk_deletions = self._past
        if bulk_deletions:
            old = dict(old)  # Another thread may be reading the dict.
            for revision, deleted in bulk_deletions:
                tombstone = deletion(revision)
                old.update({key: (*old.get(key, ()), record, tombstone) for key, record in deleted.items()})
            self._past = old, ()
        return old

    def retire(self, key: bytes, *records: bytes) -> None:
        """Append records to the history of a key."""
        old, bulk_deletions = self._past
        # Deletions of many keys at once are kept outside the history until it is needed.  They precede the new records,
        # so merge them into the history first, which reading `self.old` does.
        if bulk_deletions:
            old = self.old
        history = old.get(key, ())
        if isinstance(history, list):
            history += records
        elif len(history) < _SHORT:
            old[key] = history + records
        else:
            old[key] = [*history, *records]  # Switch to a list: every append would copy a tuple.

    def delete(self, keys: list[bytes], revision: int) -> tuple[int, int]:
        """Delete `keys`, which must all exist, at a revision, and move their records to the history.

        Returns the sum of the deleted records' hashes, and the bytes that those records counted towards the quota.  The
        caller subtracts both from the store's totals.
        """
        if len(keys) == len(self.keys):  # Empty the whole block without any work per key.
            deleted = self.live
            hash_sum = self.sum
            size = self.size
            self.live = {}
            self.keys = []
            self.has_leases = False
        else:
            deleted = dict(zip(keys, map(self.live.pop, keys), strict=True))
            hash_sum = hashes(deleted.values())
            size = costs(deleted)
            if len(keys) == 1:
                del self.keys[bisect_left(self.keys, keys[0])]
            else:
                self.keys = [*filterfalse(deleted.__contains__, self.keys)]
        if len(deleted) < _SHORT:
            for key, record in deleted.items():
                self.retire(key, record, deletion(revision))
        else:
            old, bulk_deletions = self._past
            self._past = old, (*bulk_deletions, (revision, deleted))
        self.sum -= hash_sum
        self.size -= size
        self.newest = revision
        return hash_sum, size

    def at(self, revision: int) -> dict[bytes, bytes]:
        """Return the keys that existed at a revision, each with the record that it had then."""
        later = stamp(revision + 1)
        old, bulk_deletions = self._past
        found = {key: record for key, record in self.live.items() if record < later}
        # A deletion of many keys is stored in `bulk_deletions`, without adding tombstones to the histories in `old`.
        # Collect the keys that were deleted this way by `revision`, or their histories would make them seem to exist.
        already_deleted: set[bytes] = set()
        for deleted_at, deleted in bulk_deletions:
            if deleted_at > revision:
                found.update({key: record for key, record in deleted.items() if record < later})
            elif old:
                already_deleted.update(deleted)
        for key, records in old.items():
            if records[0] < later and key not in found and key not in already_deleted:
                record = records[bisect_left(records, later) - 1]
                if len(record) >= HEAD:
                    found[key] = record
        return found

    def view(self, revision: int) -> tuple[list[bytes], dict[bytes, bytes]]:
        """Return the sorted keys and their records at a revision; 0 means the current revision."""
        if not 0 < revision < self.newest:
            return self.keys, self.live
        found = self.at(revision)
        return sorted(found), found

    def count(self, revision: int) -> int:
        """Return the number of keys at a revision; 0 means the current revision.

        The count for a past revision is cached, since a client that reads a range in pages needs it for each page.
        """
        if not 0 < revision < self.newest:
            return len(self.keys)
        # Read the cached pair in one step, because the background thread for slow range queries may replace it.
        counted_revision, count = self._counted
        if counted_revision != revision:
            count = len(self.at(revision))
            self._counted = revision, count
        return count

    def known(self) -> list[bytes]:
        """Return, sorted, all keys that have a current record or any history."""
        old = self.old
        return sorted([*self.keys, *filterfalse(self.live.__contains__, old)]) if old else self.keys

    def records(self) -> Iterator[bytes]:
        """Yield all records and tombstones, in any order."""
        old, bulk_deletions = self._past
        yield from self.live.values()
        for records in old.values():
            yield from records
        for revision, deleted in bulk_deletions:
            yield deletion(revision)
            yield from deleted.values()

    def copy(self) -> Block:
        """Return a copy that can be modified while another thread reads this block."""
        other = copy(self)
        old, bulk_deletions = other._past
        other.live = dict(self.live)
        other.keys = list(self.keys)
        other._past = {key: records[:] for key, records in old.items()}, bulk_deletions
        return other


class Blocks:
    """The store's blocks, in key order.  A block that is shared with a snapshot is copied before it is changed."""

    def __init__(self) -> None:
        self._blocks = [Block({}, {})]
        self._bounds: list[bytes] = []  # The lowest key of each block but the first.
        self._generation = 0

    def find(self, key: bytes) -> Block:
        """Return the block that covers a key.  The caller must not modify it."""
        return self._blocks[bisect_right(self._bounds, key)]

    def between(self, key: bytes, end: bytes | None) -> list[Block]:
        """Return the blocks that cover [key, end), for reading only.  The first and last may hold other keys too."""
        last = None if end is None else bisect_left(self._bounds, end) + 1
        return self._blocks[bisect_right(self._bounds, key) : last]

    def own(self, key: bytes) -> Block:
        """Return the block that covers a key, for writing.  The block is copied first if a snapshot may share it."""
        place = bisect_right(self._bounds, key)
        block = self._blocks[place]
        if block.generation != self._generation:
            block = self._blocks[place] = block.copy()
            block.generation = self._generation
        return block

    def append(self, lowest: bytes, block: Block) -> None:
        """Add a block after all existing blocks.  `lowest` is the start of its key interval."""
        if self._blocks[0].newest:
            self._bounds.append(lowest)
            self._blocks.append(block)
        else:  # The store is empty: replace its initial block, which has never had a key.
            self._blocks = [block]

    def split(self, block: Block) -> None:
        """Split a block into two halves if it has too many keys."""
        live = block.live
        old = block.old
        if len(live) <= _MAX_KEYS and len(old) <= _MAX_KEYS:
            return
        keys = block.known()
        place = bisect_right(self._bounds, keys[0])
        middle = len(keys) // 2
        halves = []
        for half in (keys[:middle], keys[middle:]):
            half_live = {key: live[key] for key in half if key in live}
            half_old = {key: old[key] for key in half if key in old}
            halves.append(Block(half_live, half_old, block))
        self._bounds.insert(place, keys[middle])
        self._blocks[place : place + 1] = halves

    def merge(self, key: bytes) -> None:
        """Merge the block that covers a key with a neighbour, if the block is nearly empty."""
        block = self.find(key)
        if self._bounds and len(block.live) + len(block.old) <= _MAX_KEYS // 8:
            place = max(0, bisect_right(self._bounds, key) - 1)
            left, right = self._blocks[place : place + 2]
            self._blocks[place : place + 2] = [Block(left.live | right.live, left.old | right.old, left, right)]
            del self._bounds[place]
            self.split(self._blocks[place])  # The neighbour may have been nearly full.

    def extent(self, key: bytes, end: bytes | None) -> int:
        """Estimate how many keys [key, end) has, including deleted ones."""
        return len(self.between(key, end)) * _MAX_KEYS // 2

    def frozen(self) -> Blocks:
        """Return a read-only copy that is unaffected by later changes."""
        other = copy(self)
        other._blocks = self.share()
        other._bounds = list(self._bounds)
        return other

    def share(self) -> list[Block]:
        """Return all blocks for a snapshot, which may read them while the store changes.

        Incrementing the generation marks every existing block as shared, so that it is copied before its next write.
        """
        self._generation += 1
        return list(self._blocks)


def within(keys: list[bytes], key: bytes, end: bytes | None) -> list[bytes]:
    """Return the slice of the sorted list `keys` that lies in [key, end).  An `end` of None means no upper bound."""
    stop = None if end is None else bisect_left(keys, end)
    return keys[bisect_left(keys, key) : stop]
