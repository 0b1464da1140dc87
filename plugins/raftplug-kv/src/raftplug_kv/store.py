"""`Store`: keys and values of bytes with revisions, as etcd has them.  A data structure of the state machine.

Each change of the store has a revision, which counts from 2 on.  The versions of a key that later revisions replaced
stay readable until `compact`, and in memory until `forget` and `sweep`.  A restore leaves a gap in the
revisions.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from itertools import chain, compress, groupby, islice
from operator import itemgetter, lt
from typing import Any, Final

import msgpack

from raftplug_kv.blocks import Block, Blocks, within
from raftplug_kv.errors import compacted, future
from raftplug_kv.records import HASH, HEAD, OVERHEAD, cost, costs, leases, numbers, pack, row, stamp
from raftplug_kv.traces import Traces

ALL: Final = b"\0"
"""As `range_end`, selects all keys from `key` on."""
_PART_BYTES: Final = 32 << 10
_FEW: Final = 32  # Revisions that are quicker to visit than to select.
_MANY: Final = 1_000  # Keys of a revision that are quicker to bisect than to visit.
_RAW_BYTES: Final = 48 << 10
_number: Final = int.from_bytes

Event = tuple[bytes, bytes, bytes | None]
"""A key, its new record, and its previous one unless there was none or it was compacted."""


class Store:
    """The present versions, the older ones, and the keys that each revision changed.

    Attributes:
        revision: the last one; 1 while the store has never been changed.
        compacted: the last revision that `compact` was called with; -1 if it was not.
        first: the first revision whose changes are there.
        gaps: for each restore, the last revision before it and the first after it.  Those between them are lost.
        traces: of the changes before `first` that no stored version shows.
        sum, size: the hashes and the bytes of the present versions.
        history: the bytes of the versions that were replaced after `first`.
        unswept: groups of keys that may still have versions which `forget` gave up.
        pack: makes the records of new versions.  Those that exist keep their hashes.
    """

    def __init__(self) -> None:
        self.revision = 1
        self.compacted = -1
        self.first = 2
        self.gaps: list[list[int]] = []
        self.traces = Traces()
        self.sum = self.size = self.history = 0
        self.unswept: deque[tuple[bytes, ...]] = deque()
        self.pack = pack
        self._blocks = Blocks()
        self._count = 0
        self._changes: list[tuple[bytes, ...]] = []  # The keys that each revision changed, from `first` on.
        self._costs: list[int] = []  # The bytes that each of them replaced.
        self._changing: list[bytes] = []
        self._replaced = 0
        self._is_sorted: dict[int, bool] = {}  # Of the large revisions that watches have read.

    def __len__(self) -> int:
        return self._count

    # -- reads -----------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """The present record of a key."""
        return self._blocks.find(key).live.get(key)

    def at(self, key: bytes, revision: int) -> bytes | None:
        """The record that a key had at a revision which is not compacted."""
        block, later = self._blocks.find(key), stamp(revision + 1)
        found = block.live.get(key)
        if found is None or found > later:
            records = block.old.get(key, ())
            place = bisect_left(records, later)
            found = records[place - 1] if place else b""
        return found if len(found) >= HEAD else None

    def range(self, key: bytes, end: bytes, revision: int = 0, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """The keys of a range with their records, in their order.

        Args:
            key: the first key.
            end: the first key behind the range; empty: `key` alone; `ALL`: there is none.
            revision: 0 is the present one.
            reverse: begin with the last key.
        """
        if not end:
            found = self.at(key, revision) if revision else self.get(key)
            return iter([(key, found)] if found else ())
        last, step = limit_of(key, end), -1 if reverse else 1

        def items(block: Block) -> Iterator[tuple[bytes, bytes]]:
            keys, records = block.view(revision)
            keys = within(keys, key, last)[::step]
            return zip(keys, map(records.__getitem__, keys), strict=True)

        blocks = self._blocks.between(key, last)[::step]
        return chain.from_iterable(items(block) for block in blocks if revision or block.keys)

    def count(self, key: bytes, end: bytes, revision: int = 0) -> int:
        """How many keys a range has."""
        if not end:
            return int((self.at(key, revision) if revision else self.get(key)) is not None)
        last = limit_of(key, end)
        blocks = self._blocks.between(key, last)
        edges = sum(len(within(block.view(revision)[0], key, last)) for block in _edges(blocks))
        return edges + sum([block.count(revision) for block in blocks[1:-1]])

    def size_of(self, key: bytes, last: bytes | None) -> int:
        """The part of `size` that lies in [key, last)."""
        blocks = self._blocks.between(key, last)
        edges = {each: block.live[each] for block in _edges(blocks) for each in within(block.keys, key, last)}
        return costs(edges) + sum(block.size for block in blocks[1:-1])

    def extent(self, key: bytes, end: bytes) -> int:
        """About how many keys a range has at any revision.  Replicas may differ, so no result may depend on it."""
        return self._blocks.extent(key, limit_of(key, end))

    def frozen(self) -> Store:
        """A copy whose ranges and counts another thread may read while this store changes."""
        other = copy(self)
        other._blocks, other._changing = self._blocks.frozen(), []
        return other

    def leased(self, key: bytes, end: bytes) -> Iterator[tuple[list[int], list[bytes]]]:
        """Groups of present keys of a range, after their leases.  Keys without one are omitted, or have 0."""
        last = limit_of(key, end)
        for block in self._blocks.between(key, last):
            if block.has_leases:
                keys = within(block.keys, key, last)
                if len(keys) == len(block.keys):
                    yield leases(block.live.values()), list(block.live)
                else:
                    yield leases(map(block.live.__getitem__, keys)), keys

    def check_revision(self, revision: int) -> None:
        """Raise OutOfRange if nothing can be read at that revision."""
        if revision > self.revision:
            raise future()
        if 0 < revision < self.compacted or (self.gaps and any(last < revision < new for last, new in self.gaps)):
            raise compacted()

    def has_missed(self, key: bytes, end: bytes, cursor: int) -> bool:
        """Whether a watch that has seen all revisions below `cursor` cannot be continued correctly."""
        if any(last + 1 < cursor < new for last, new in self.gaps):
            return True
        if max(cursor, 2) >= self.first:
            return False
        if not end and (found := self.at(key, self.first - 1)):
            return found > stamp(max(0, cursor))
        last, low, high = limit_of(key, end), stamp(max(0, cursor)), stamp(self.first)
        if self.traces.may_have_changed(key, last, cursor):
            return True
        blocks = [block for block in self._blocks.between(key, last) if block.newest >= cursor]
        edges = (_since(block, each, low, 1) for block in _edges(blocks) for each in within(block.known(), key, last))
        return any(low < each < high for each in chain.from_iterable(chain(edges, map(Block.records, blocks[1:-1]))))

    def ordinal(self, revision: int) -> int:
        """The number that a revision would have without gaps.  A lost one counts as the last before its gap."""
        if not self.gaps:
            return revision
        return revision - sum(min(revision, new - 1) - last for last, new in self.gaps if revision > last)

    def numbered(self, ordinal: int) -> int:
        """The inverse of `ordinal`."""
        for last, new in self.gaps:
            if ordinal > last:
                ordinal += new - last - 1
        return ordinal

    def changed_at(self, key: bytes, end: bytes, first: int, most: int) -> Iterable[int]:
        """The next `most` revisions from `first` on that may have changed a range, in their order."""
        first, keys = max(first, self.first), [key]
        if end:
            ordinals = range(self.ordinal(first - 1) + 1, self.ordinal(self.revision) + 1)[:most]
            if len(ordinals) <= _FEW:
                return map(self.numbered, ordinals)
            last = limit_of(key, end)
            blocks = (block for block in self._blocks.between(key, last) if block.newest >= first)
            keys = [*islice((each for block in blocks for each in within(block.known(), key, last)), len(ordinals))]
            if len(keys) == len(ordinals):
                return map(self.numbered, ordinals)
        low, find = stamp(first), self._blocks.find  # A key has at most two records at one revision.
        return sorted({numbers(record)[0] for each in keys for record in _since(find(each), each, low, 2 * most)})[
            :most
        ]

    def changed(self, revision: int) -> tuple[bytes, ...]:
        """The keys that a revision changed, in their order."""
        return self._changes[self.ordinal(revision) - self.ordinal(self.first)]

    def events(self, revision: int, key: bytes, end: bytes, start: int = 0) -> Iterator[tuple[int, Event]]:
        """The changes of a range at a revision, with their positions in it, from the position `start` on."""
        changes, last = self.changed(revision), limit_of(key, end)
        low, high, stop = stamp(revision), stamp(revision + 1), len(changes)
        if stop > _MANY:
            if revision not in self._is_sorted:
                self._is_sorted[revision] = all(map(lt, changes, islice(changes, 1, None)))
            if self._is_sorted[revision]:
                start, stop = max(start, bisect_left(changes, key)), bisect_left(changes, last) if last else stop
        for position in range(start, stop):
            each = changes[position]
            if key <= each and (last is None or each < last):
                block = self._blocks.find(each)
                records = block.old.get(each, ())
                place = bisect_left(records, low)
                found = [*records[place : place + 2], block.live.get(each, high)]
                before = records[place - 1] if place and len(records[place - 1]) >= HEAD else None
                if len(found) > 1 and found[1] < high and changes.index(each) < position:  # A txn changed it twice.
                    del found[0]
                if low < found[0] < high:  # Else it was a deletion, which was compacted.
                    yield position, (each, found[0], before)

    # -- changes: several, then `end` ------------------------------------------------------------------------------

    def put(self, items: Iterable[tuple[bytes, bytes]], lease: int = 0, apart: bool = False) -> list[tuple[int, bytes]]:
        """Store values, with `apart` each at a revision of its own.  Returns the leases that lost a key, with it."""
        own, pack, released = self._blocks.own, self.pack, []
        for key, value in items:
            block, revision = own(key), self.revision + 1
            live = block.live
            before = live.get(key)
            self._changing.append(key)
            block.newest = revision
            if lease:
                block.has_leases = True
            if before is None:
                self._insert(block, key, pack(key, value, revision, revision, 1, lease))
            else:
                _, create, version, former = numbers(before)
                record = live[key] = pack(key, value, create, revision, version + 1, lease)
                block.retire(key, before)
                self._replaced += len(key) + len(before) + OVERHEAD
                self._add(block, _number(record[HASH]) - _number(before[HASH]), len(record) - len(before))
                if former != lease:
                    released.append((former, key))
            if apart:
                self.end()
        return released

    def _insert(self, block: Block, key: bytes, record: bytes) -> None:
        block.live[key] = record
        insort(block.keys, key)
        self._count += 1
        self._add(block, _number(record[HASH]), len(key) + len(record) + OVERHEAD)
        self._blocks.split(block)

    def _add(self, block: Block, total: int, size: int) -> None:
        block.sum += total
        self.sum += total
        if size:
            block.size += size
            self.size += size

    def delete_range(self, key: bytes, end: bytes) -> int:
        """Delete the keys of a range.  Returns their number."""
        last, count = limit_of(key, end), self._count
        for block in self._blocks.between(key, last):
            if keys := block.keys and within(block.keys, key, last):
                self._delete(keys)
        return count - self._count

    def delete_all(self, keys: list[bytes]) -> None:
        """Delete sorted keys, which must be there."""
        start = 0
        while start < len(keys):
            stop = bisect_right(keys, self._blocks.find(keys[start]).keys[-1], start)
            self._delete(keys[start:stop])
            start = stop

    def _delete(self, keys: list[bytes]) -> None:
        total, size = self._blocks.own(keys[0]).delete(keys, self.revision + 1)
        self.sum -= total
        self.size -= size
        self._replaced += size
        self._count -= len(keys)
        self._changing += keys

    def is_changing(self) -> bool:
        """Whether there are changes without a revision."""
        return bool(self._changing)

    def end(self) -> list[bytes]:
        """Give the changes since the last call one revision, if there are any.  Returns their keys."""
        changed, self._changing = self._changing, []
        if changed:
            self.revision += 1
            self._changes.append(tuple(changed))
            self._costs.append(self._replaced if self._costs else 0)
            self.history += self._costs[-1]
            self._replaced = 0
        return changed

    def jump(self, revision: int) -> None:
        """Continue at a higher revision, which changes no key."""
        self.gaps = [*self.gaps, [self.revision, revision]]
        self.revision = revision
        self._changes.append(())
        self._costs.append(0)

    def compact(self, revision: int) -> None:
        """Refuse reads of what was replaced at or before a revision; what the keys had then stays readable.

        Raises:
            OutOfRange: it is below the last compaction or at it, or there is no such revision yet.
        """
        if revision <= self.compacted:
            raise compacted()
        if revision > self.revision:
            raise future()
        self.compacted = revision

    def keeping(self, size: int) -> int:
        """The last revision after which at least `size` bytes of history lie."""
        count, left = 0, self.history
        for each in islice(self._costs, 1, None):
            left -= each
            if left < size:
                break
            count += 1
        return self.numbered(self.ordinal(self.first) + count)

    def forget(self, revision: int, spare_bytes: int = 0) -> None:
        """Give up what was replaced at or before a revision, except for the newest `spare_bytes` of that history."""
        base = self.ordinal(self.first)
        count = self.ordinal(revision) - base
        while count > 0 and spare_bytes > 0:
            spare_bytes -= self._costs[count] or OVERHEAD * len(self._changes[count])
            count -= spare_bytes >= 0
        if count <= 0:
            return
        self.first = self.numbered(base + count)
        replaced = self._costs[1 : count + 1]
        self.unswept += compress(self._changes, [1, *replaced])  # The deletions at the former `first` go now.
        self.history -= sum(replaced)
        del self._changes[:count], self._costs[:count]
        self._is_sorted.clear()

    def sweep(self, most: int) -> None:
        """Free what `forget` gave up, for about `most` keys."""
        keys: list[bytes] = []
        while self.unswept and len(keys) < most:
            group = self.unswept.popleft()
            keys += group[:most]
            if len(group) > most:
                self.unswept.extendleft(group[start : start + most] for start in range(most, len(group), most)[::-1])
        first, later = stamp(self.first), stamp(self.first + 1)
        if traces := [(key, hidden) for key in dict.fromkeys(keys) if (hidden := self._sweep(key, first, later))]:
            self.traces.add(traces)

    def _sweep(self, key: bytes, first: bytes, later: bytes) -> int:
        """Free a key's versions that were replaced by `first`.  Returns the revision that needs a trace, or 0."""
        block = self._blocks.own(key)
        old, hidden = block.old, 0
        records = old.get(key, ())
        is_swept = len(records) > 1 and records[1] > later and len(records[0]) >= HEAD  # A hot key comes many times.
        if is_swept or not (place := bisect_left(records, first)):
            return 0
        following = records[place] if place < len(records) else block.live.get(key)
        if following is None or following > first:
            if following is not None and following > later and len(records[place - 1]) >= HEAD:
                place -= 1  # Its value at `first`.
            else:
                hidden = numbers(records[place - 1])[0]
        if place == len(records):
            del old[key]
            if not old:
                old.clear()  # Frees its table.
            if following is None:
                self._blocks.merge(key)
        elif type(records) is list:
            del records[:place]  # A copy would touch every record, and the garbage collector would again.
        else:
            old[key] = records[place:]
        return hidden

    def drop_traces(self) -> None:
        """Claim no knowledge of the changes that were forgotten so far."""
        self.traces = Traces(self.first + 1 if self.first > 2 else 0)

    # -- snapshots -------------------------------------------------------------------------------------------------

    def snapshot(self, split: bool = False) -> Iterator[list[Any]]:
        """The store as plain data, in parts, which later changes do not alter.  With `split` a key may have several."""
        head = [self.revision, self.compacted, self.first]
        return _parts(head, list(self._changes), self._blocks.share(), split)

    def raw_snapshot(self) -> Iterator[Any]:
        """As `snapshot`, with the records as they lie in memory, and many parts packed into each `bytes`."""
        head = [self.revision, self.compacted, self.first, len(self._changes)]
        return chain([head], _raw_changes(list(self._changes)), _raw_parts(self._blocks.share()))

    def restore(self, parts: Iterator[Any], gaps: list[list[int]], is_raw: bool = False) -> None:
        """Fill an empty store with what `snapshot` or `raw_snapshot` returned, which it consumes."""
        self.revision, self.compacted, self.first, count = next(parts)
        if is_raw:
            parts = chain.from_iterable(map(msgpack.unpackb, parts))
        changes = deque([msgpack.packb(next(parts)) for _ in range(count)])  # Until their keys can be shared.
        self.gaps, self._costs = gaps, [0] * count
        base = self.ordinal(self.first)
        for key, those in groupby(parts, itemgetter(0)):
            block, records = self._blocks.own(key), list[bytes]()
            for part in those:
                for place in range(1, len(part)):
                    if is_raw:
                        mod, create, version, lease = numbers(record := part[place])
                    else:
                        value, create, mod, version, lease = part[place]
                        record = pack(key, value, create, mod, version, lease)
                    part[place] = None  # A key's history may be most of the store: never hold it twice.
                    if records and mod > self.first and len(records[-1]) >= HEAD:
                        self._costs[self.ordinal(mod) - base] += cost(key, records[-1])
                    records.append(record)
            block.newest, block.has_leases = max(block.newest, mod), block.has_leases or bool(lease)
            if len(records) > bool(version):
                block.retire(key, *(records[:-1] if version else records))
            if version:
                self._insert(block, key, records[-1])
            else:
                self._blocks.split(block)
        self._changes = [tuple(map(self._shared, msgpack.unpackb(changes.popleft()))) for _ in range(count)]
        self.history = sum(self._costs)
        self.drop_traces()

    def _shared(self, key: bytes) -> bytes:
        block = self._blocks.find(key)
        return block.keys[bisect_left(block.keys, key)] if key in block.live else key


def _parts(head: list[int], changes: list[tuple[bytes, ...]], blocks: list[Block], split: bool) -> Iterator[list[Any]]:
    """The revisions, the keys that each revision changed, then each key with its versions."""
    yield [*head, len(changes)]
    yield from map(list, changes)
    blocks.reverse()
    while blocks:
        items = _items(blocks.pop())
        part: list[Any] = []
        size = 0
        while items:  # What was compacted meanwhile is freed as soon as it is written.
            key, record = items.popleft()
            if part and (key != part[0] or (split and size > _PART_BYTES)):
                yield part
                part, size = [], 0
            part = part or [key]
            part.append(row(key, record)[1:])
            size += len(record)
        if part:
            yield part


def _raw_changes(changes: list[tuple[bytes, ...]]) -> Iterator[bytes]:
    for start in range(0, len(changes), 256):
        some = changes[start : start + 256]
        if sum(map(len, some)) <= _MANY:
            yield msgpack.packb(some)
        else:
            yield from (msgpack.packb([each]) for each in some)


def _raw_parts(blocks: list[Block]) -> Iterator[bytes]:
    """Lists of parts, each with a key and some of its records."""
    parts: list[tuple[bytes, ...]] = []
    size = 0
    blocks.reverse()
    while blocks:
        block = blocks.pop()
        old, live = block.old, block.live
        for key in block.known():
            records = [*old.get(key, ()), live[key]] if key in live else old[key]
            step = max(1, _RAW_BYTES // max(map(len, records)))
            for start in range(0, len(records), step):
                parts.append(part := (key, *records[start : start + step]))
                size += sum(map(len, part))
                if size >= _RAW_BYTES:
                    yield msgpack.packb(parts)
                    parts, size = [], 0
    if parts:
        yield msgpack.packb(parts)


def _items(block: Block) -> deque[tuple[bytes, bytes]]:
    old, live = block.old, block.live
    return deque([(key, each) for key in block.known() for each in (*old.get(key, ()), live.get(key)) if each])


def _since(block: Block, key: bytes, low: bytes, most: int) -> list[bytes]:
    """A key's first records after a stamp."""
    old, now = block.old.get(key, ()), block.live.get(key, b"")
    place = bisect_left(old, low)
    found = list(old[place : place + most])
    return [*found, now] if len(found) < most and now > low else found


def _edges(blocks: Sequence[Block]) -> Sequence[Block]:
    return (blocks[0], blocks[-1]) if len(blocks) > 1 else blocks


def limit_of(key: bytes, end: bytes) -> bytes | None:
    """The first key behind a range; None if there is none."""
    return None if end == ALL else end or key + b"\0"


def prefix_end(prefix: bytes) -> bytes:
    """Return the `range_end` that selects all keys beginning with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else ALL


def covers(key: bytes, end: bytes, other: bytes) -> bool:
    """Whether a range has the key `other`."""
    return key == other if not end else key <= other and (end == ALL or other < end)
