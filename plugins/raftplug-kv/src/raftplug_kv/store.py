"""`Store`: keys and values of bytes with revisions, as etcd has them.  A data structure of the state machine.

Each change of the store has a revision, which counts from 2 on.  The versions of a key that later revisions replaced
stay readable until `compact`, and in memory until `forget`.  A restore leaves a gap in the revisions.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from heapq import merge
from typing import Any, Final, NamedTuple

from sortedcontainers import SortedDict, SortedSet

from raftplug.kit.state import ItemSum
from raftplug_kv.errors import compacted, future
from raftplug_kv.traces import Traces

ALL: Final = b"\0"
"""As the end of a range: it has no end."""
_VERSION_BYTES: Final = 100  # Counted for a version beside its key and value.


class Version(NamedTuple):
    """What a key had from one revision on.

    Attributes:
        value: bytes.
        create: the revision at which the key came to be.
        mod: the revision of this version.
        version: how many versions the key has had since it came to be; 0 is a deletion.
        lease: with which the key ends; 0 is none.
    """

    value: bytes
    create: int
    mod: int
    version: int
    lease: int


class Event(NamedTuple):
    """A change of a key, and what it had before; None if that is nothing, or was compacted."""

    key: bytes
    now: Version
    before: Version | None


class Store:
    """The present versions, the older ones, and the keys that each revision changed.

    Attributes:
        revision: the last one; 1 while the store has never been changed.
        compacted: the last revision that `compact` was called with; -1 if it was not.
        first: the first revision whose changes are there.
        gaps: for each restore, the last revision before it and the first after it.  Those between them are lost.
        traces: of the changes before `first` that no stored version shows.
        sum: digest and size of the present versions.
    """

    def __init__(self) -> None:
        self.revision = 1
        self.compacted = -1
        self._live: SortedDict[bytes, Version] = SortedDict()
        self._old: dict[bytes, list[Version]] = {}  # By key, the oldest first.  Only ever appended to, or replaced.
        self._gone: SortedSet[bytes] = SortedSet()  # The deleted ones among these.
        self.first = 2
        self.gaps: list[list[int]] = []
        self.traces = Traces()
        self._changes: list[list[bytes]] = []  # The keys that each revision changed, from `first` on.
        self._changing: list[bytes] = []
        self.sum = ItemSum(lambda key, default: self._live.get(key, default), lambda: self._live)

    def __len__(self) -> int:
        return len(self._live)

    # -- reads -----------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> Version | None:
        """The present version of a key."""
        return self._live.get(key)  # type: ignore[no-any-return]

    def at(self, key: bytes, revision: int) -> Version | None:
        """The version that a key had at a revision which is not compacted."""
        found = self._live.get(key)
        if found is None or found.mod > revision:
            versions = self._old.get(key, ())
            place = bisect_right(versions, revision, key=_mod)
            found = versions[place - 1] if place else None
        return found if found is not None and found.version else None

    def range(self, key: bytes, end: bytes, revision: int = 0) -> Iterator[tuple[bytes, Version]]:
        """The keys of a range with their versions, in their order.

        Args:
            key: the first key.
            end: the first key behind the range; empty: `key` alone; `ALL`: there is none.
            revision: 0 is the present one.
        """
        if revision in (0, self.revision) and not self._changing:
            revision = 0
        if not end:
            found = self.get(key) if not revision else self.at(key, revision)
            if found is not None:
                yield key, found
            return
        last = None if end == ALL else end
        if last is not None and last <= key:
            return
        keys = self._live.irange(key, last, (True, False))
        if not revision:
            for each in keys:
                yield each, self._live[each]
            return
        for each in merge(keys, self._gone.irange(key, last, (True, False))):
            found = self.at(each, revision)
            if found is not None:
                yield each, found

    def count(self, key: bytes, end: bytes) -> int:
        """How many keys a range has now."""
        if not end:
            return int(key in self._live)
        last = len(self._live) if end == ALL else self._live.bisect_left(end)
        return max(0, last - self._live.bisect_left(key))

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
            return found.mod >= cursor
        if self.traces.may_have_changed(key, None if end == ALL else end or key + b"\0", cursor):
            return True
        return any(version.mod >= cursor for _, version in self.range(key, end, self.first - 1))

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

    def changed_at(self, key: bytes, end: bytes, first: int) -> Iterable[int]:
        """The revisions from `first` on that changed a range, in their order; there may be others among them."""
        first = max(first, self.first)
        if end:
            ordinals = range(self.ordinal(first - 1) + 1, self.ordinal(self.revision) + 1)
            last = None if end == ALL else end
            gone = (len(self._gone) if last is None else self._gone.bisect_left(last)) - self._gone.bisect_left(key)
            if self.count(key, end) + gone >= len(ordinals):
                return map(self.numbered, ordinals)
            keys = merge(*(each.irange(key, last, (True, False)) for each in (self._live, self._gone)))
        found: set[int] = set()
        for each in keys if end else (key,):
            versions, now = self._old.get(each, ()), self._live.get(each)
            found.update(version.mod for version in versions[bisect_left(versions, first, key=_mod) :])
            if now is not None and now.mod >= first:
                found.add(now.mod)
        return sorted(found)

    def events(self, revision: int, key: bytes, end: bytes) -> list[Event]:
        """The changes of a range that have this revision, in their order."""
        found = []
        places: dict[bytes, int] = {}  # Of each key's next version: a txn may change a key more than once.
        changes = self._changes[self.ordinal(revision) - self.ordinal(self.first)]
        for each in [each for each in changes if covers(key, end, each)] if end else [key] * changes.count(key):
            versions, now = self._old.get(each, []), self._live.get(each)
            first = bisect_left(versions, revision, key=_mod)
            place = places.get(each, first)
            places[each] = place + 1
            if place < len(versions):
                now = versions[place]
            if now is not None and now.mod == revision:  # Else it was a deletion, which was compacted.
                found.append(Event(each, now, versions[first - 1] if first and versions[first - 1].version else None))
        return found

    # -- changes: several, then `end` ------------------------------------------------------------------------------

    def put(self, key: bytes, value: bytes, lease: int) -> Version | None:
        """Store a value.  Returns what the key had before."""
        before, revision = self.get(key), self.revision + 1
        create, version = (revision, 0) if before is None else (before.create, before.version)
        self._replace(key, before)
        if before is None:
            self._gone.discard(key)
        self._live[key] = Version(value, create, revision, version + 1, lease)
        return before

    def delete(self, key: bytes) -> Version:
        """Remove a key, which must be there.  Returns what it had."""
        before: Version = self._live[key]
        self._replace(key, before)
        del self._live[key]
        self._gone.add(key)
        self._old[key].append(Version(b"", 0, self.revision + 1, 0, 0))
        return before

    def _replace(self, key: bytes, before: Version | None) -> None:
        self.sum.note(key)
        self._changing.append(key)
        if before is not None:
            self._old.setdefault(key, []).append(before)

    def is_changing(self) -> bool:
        """Whether there are changes without a revision."""
        return bool(self._changing)

    def end(self) -> list[bytes]:
        """Give the changes since the last call one revision, if there are any.  Returns their keys."""
        changed, self._changing = self._changing, []
        if changed:
            self.revision += 1
            self._changes.append(changed)
        return changed

    def jump(self, revision: int) -> None:
        """Continue at a higher revision, which changes no key."""
        self.gaps = [*self.gaps, [self.revision, revision]]
        self.revision = revision
        self._changes.append([])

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

    def forget(self, revision: int, spare_bytes: int = 0) -> None:
        """Free what was replaced at or before a revision, except for the newest `spare_bytes` of that history."""
        base = self.ordinal(self.first)
        count = self.ordinal(revision) - base
        while count > 0 and spare_bytes > 0:
            previous = self.numbered(base + count - 1)
            for key in self._changes[count]:
                before = self.at(key, previous)
                spare_bytes -= _VERSION_BYTES + len(key) + (len(before.value) if before else 0)
                if spare_bytes < 0:
                    break
            else:
                count -= 1
        if count <= 0:
            return
        self.first = self.numbered(base + count)
        keys = {key for keys in self._changes[: count + 1] for key in keys}
        self.traces.add([(key, hidden) for key in keys if (hidden := self._forget(key))])
        self._changes = self._changes[count:]

    def _forget(self, key: bytes) -> int:
        """Free a key's versions that were replaced by `first`.  Returns the revision that needs a trace, or 0."""
        versions, now = self._old.get(key, []), self._live.get(key)
        place, hidden = bisect_left(versions, self.first, key=_mod), 0
        following = versions[place] if place < len(versions) else now
        if place and (following is None or following.mod >= self.first):
            if following is not None and following.mod > self.first and versions[place - 1].version:
                place -= 1  # Its value at `first`.
            else:
                hidden = versions[place - 1].mod
        if place < len(versions):
            self._old[key] = versions[place:]
        else:
            self._old.pop(key, None)
            self._gone.discard(key)
        return hidden

    def drop_traces(self) -> None:
        """Claim no knowledge of the changes that were forgotten so far."""
        self.traces = Traces(self.first + 1 if self.first > 2 else 0)

    # -- snapshots -------------------------------------------------------------------------------------------------

    def snapshot(self) -> Iterator[list[Any]]:
        """The store as plain data, in parts, which later changes do not alter."""
        head = [self.revision, self.compacted, self.first]
        return _parts(head, list(self._changes), dict.copy(self._live), dict.copy(self._old))

    def restore(self, parts: Iterator[list[Any]]) -> None:
        """Replace the whole store by what `snapshot` returned."""
        self.revision, self.compacted, self.first, count = next(parts)
        self._changes = [next(parts) for _ in range(count)]
        self._changing, self._old, live = [], {}, {}
        for key, *found in parts:
            versions = [Version(*each) for each in found]
            if versions[-1].version:
                live[key] = versions.pop()
            if versions:
                self._old[key] = versions
        self._live = SortedDict(live)
        self._gone = SortedSet(self._old.keys() - live.keys())
        self.sum.reset()
        self.gaps = []
        self.drop_traces()


def _parts(
    head: list[int], changes: list[list[bytes]], live: dict[bytes, Version], old: dict[bytes, list[Version]]
) -> Iterator[list[Any]]:
    """The revisions, the keys that each revision changed, then each key with its versions.

    The lists in `old` may have got further versions since.
    """
    yield [*head, len(changes)]
    yield from changes
    for key, now in live.items():
        versions = old.pop(key, ())
        yield [key, *map(list, versions[: bisect_left(versions, now.mod, key=_mod)]), list(now)]
    for key, versions in old.items():
        yield [key, *map(list, versions[: bisect_right(versions, head[0], key=_mod)])]


def prefix_end(prefix: bytes) -> bytes:
    """The end of the range of all keys that begin with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else ALL


def covers(key: bytes, end: bytes, other: bytes) -> bool:
    """Whether a range has the key `other`."""
    return key == other if not end else key <= other and (end == ALL or other < end)


def _mod(version: Version) -> int:
    return version.mod
