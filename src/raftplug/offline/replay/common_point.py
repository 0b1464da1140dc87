"""Finds the latest consistent cut in an archive: an end for each group, such that no write is kept without its cause.

The groups' archives end at different moments, and the nodes' clocks differ.  So the search never compares the times of
two nodes.  It uses only the order in which each node wrote the entries of different groups to its own disk.

A write can depend on an entry of another group only if that entry was committed before the write existed.  So a write
does not depend on the first entry that another group leaves out, nor on any later one, if either

* that entry's leader had the write before it logged the entry, or
* a majority of that group's voters had the write before they logged the entry.

The entry need not be in the archive, or exist at all: a node's ends file shows until when it did not have it.

The search begins with the whole archive, and drops the entries for which it cannot show this.  Those may in turn be the
causes of others, so it repeats until nothing changes.  docs/internals/cut.md has the argument in full.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, lru_cache, partial
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple

from raftplug.base.constants import NEVER, SESSION_TRANSITION, TRANSITION
from raftplug.offline.backup_origin import checksum_at
from raftplug.offline.replay.span import Span
from raftplug.storage.archive.ends import Ends
from raftplug.storage.archive.files import ArchiveFile, Source, Stamp, read_file, writer_of
from raftplug.storage.archive.reader import ArchiveError, ArchiveReader
from raftplug.storage.backup_format import missing_cut

_MAX_ROUNDS: Final = 1_000
_CACHED_FILES: Final = 32  # For each node and group.  A binary search over a year of files reads about twenty.
_INDEX: Final = itemgetter(0)
_TIME: Final = itemgetter(1)


class Excess(NamedTuple):
    """The archived writes of one group that lie beyond the cut.

    Attributes:
        writes: their number.
        first: the index of the first.
        first_us, last_us: when the first and the last were logged.
    """

    writes: int
    first: int
    first_us: int
    last_us: int


class CommonPoint(NamedTuple):
    """The result of the search.

    Attributes:
        excess: by group, the writes that a restore must leave out; only groups that have such writes.
        is_cut: whether the rest is a consistent cut.  It may not be if the backup itself is none.
        unknown: the groups for which the archive lacks the ends files of a majority of the voters.
    """

    excess: dict[str, Excess]
    is_cut: bool
    unknown: list[str]


class _Copy:
    """What one node's files show about when it logged one group's entries.  Times are µs on that node's clock.

    Args:
        files: that node's files of the group, in order.
        ends: its ends file, if the archive has it.
        archived_checksum: returns the checksum of the group's committed log at an index, if the archive has that entry.
    """

    def __init__(
        self,
        group: str,
        files: Sequence[ArchiveFile],
        ends: Ends | None,
        archived_checksum: Callable[[int], int | None],
    ) -> None:
        self._files = files
        self._end = ends.groups.get(group) if ends else None
        self._ended_us = ends.time_us if ends else 0
        self._archived_checksum = archived_checksum
        self._stamps = lru_cache(_CACHED_FILES)(_stamps_of)
        self.node = ends.node if ends else ""

    def last_by(self, time_us: int) -> int:
        """Return an index up to which the node had logged the entries by that time; 0 if its files show none."""
        last = self._last_at_end if self._ended_us <= time_us else 0
        number = bisect_right(self._files, time_us, key=lambda file: _TIME(self._stamps(file)[0]))
        if not number:
            return last
        file = self._files[number - 1]
        stamps = self._stamps(file)
        later = bisect_right(stamps, time_us, key=_TIME)
        return max(last, file.last if later == len(stamps) else int(_INDEX(stamps[later])) - 1)

    @cached_property
    def _last_at_end(self) -> int:
        """The last index in the ends file, unless another leader may have overwritten that entry; otherwise 0."""
        end = self._end
        return end.last if end and end.last and self._archived_checksum(end.last) == end.checksum else 0

    def stamp_before(self, index: int) -> Stamp | None:
        """Return the node's latest exact stamp up to the entry `index`.  It cannot have logged that entry earlier."""
        found = [self._end.waiting] if self._end and self._end.waiting else []
        if number := bisect_right(self._files, index, key=attrgetter("first")):
            stamps = self._stamps(self._files[number - 1])
            earlier = reversed(range(bisect_right(stamps, index, key=_INDEX)))
            found.append(next((stamps[at] for at in earlier if stamps[at][2] != Source.LATE), stamps[0]))
        return max((stamp for stamp in found if stamp[0] <= index and stamp[2] != Source.LATE), default=None)

    def lacked_until(self, index: int) -> int:
        """Return a time before which the node had not logged the entry `index`; 0 if its files show none."""
        if self._end and self._end.last < index:
            return self._ended_us
        stamp = self.stamp_before(index)
        return int(_TIME(stamp)) if stamp else 0

    def voters_at(self, index: int) -> tuple[str, ...]:
        """Return the voters that commit the entry `index`, if this node is known to be one of them; otherwise none."""
        return self._end.voters if self._end and self._end.voters_since < index else ()


def _stamps_of(file: ArchiveFile) -> Sequence[Stamp]:
    try:
        return read_file(file).stamps
    except ArchiveError:  # The survey has reported the file.  This stamp shows nothing.
        return [(file.first, NEVER, Source.LATE)]


class _Uncommitted:
    """The evidence of how long one group's entry `index` was not committed.  `copies` has that group's, by writer."""

    def __init__(self, copies: Mapping[str, _Copy], index: int) -> None:
        self._leaders: dict[str, int] = {}  # The time for each writer that shows it alone.
        # For each set of voters, the writer and the time of each node in it.  A replaced node has several writers.
        self._voters: dict[tuple[str, ...], dict[str, dict[str, int]]] = defaultdict(lambda: defaultdict(dict))
        for writer, copy in copies.items():
            if (stamp := copy.stamp_before(index)) and stamp[2] == Source.LEADER:
                self._leaders[writer] = _TIME(stamp)
            if voters := copy.voters_at(index):
                self._voters[voters][copy.node][writer] = copy.lacked_until(index)

    def has_majority(self) -> bool:
        """Return whether a majority of the voters have left evidence."""
        return any(2 * len(nodes) > len(voters) for voters, nodes in self._voters.items())

    def last_independent(self, copies: Mapping[str, _Copy]) -> int:
        """Return the index up to which another group's entries cannot depend on this one, given that group's copies."""

        def last_by(times: Mapping[str, int]) -> int:
            return max((copies[writer].last_by(at) for writer, at in times.items() if writer in copies), default=0)

        last = last_by(self._leaders)
        for voters, nodes in self._voters.items():
            indexes = sorted(map(last_by, nodes.values()), reverse=True)
            if 2 * len(indexes) > len(voters):
                last = max(last, indexes[len(voters) // 2])
        return last


def common_point(archive: ArchiveReader, spans: Sequence[Span], warn: Callable[[str], None]) -> CommonPoint:
    """Find the latest cut, given spans that were surveyed up to the archive's end.  Raises ArchiveError."""
    by_cluster = {
        cluster: archive.ends(cluster, lambda error: warn(str(error))) for cluster in {span.cluster for span in spans}
    }
    copies = {span.backup.group: _copies_of(archive, span, by_cluster[span.cluster]) for span in spans}
    bases = {span.backup.group: span.backup.snapshot.index for span in spans}
    targets = {span.backup.group: span.target for span in spans}
    unknown = [group for group, last in targets.items() if not _Uncommitted(copies[group], last + 1).has_majority()]

    def independent(lasts: Mapping[str, int], groups: Sequence[str]) -> dict[str, int]:
        """Return how far each of `groups` is independent of what the other groups have after `lasts`."""
        left_out = {group: _Uncommitted(copies[group], last + 1) for group, last in lasts.items()}
        return {
            group: min(entry.last_independent(copies[group]) for other, entry in left_out.items() if other != group)
            for group in groups
        }

    lasts = targets
    for _ in range(_MAX_ROUNDS):
        limits = independent(lasts, [group for group, last in lasts.items() if last > bases[group]])
        lowered = {group: max(bases[group], limit) for group, limit in limits.items() if limit < lasts[group]}
        if not lowered:
            break
        lasts = lasts | lowered
    else:
        lasts = bases

    # The backup's own entries cannot be dropped.  If it is a cut, it has all their causes.
    is_cut = not missing_cut([span.backup for span in spans]) or all(
        limit >= bases[group] for group, limit in independent(lasts, list(lasts)).items()
    )
    excess = {span.backup.group: _excess(archive, span, lasts[span.backup.group]) for span in spans}
    return CommonPoint({group: each for group, each in excess.items() if each}, is_cut, unknown)


def _copies_of(archive: ArchiveReader, span: Span, ends: Mapping[str, Ends]) -> dict[str, _Copy]:
    group = span.backup.group
    files: dict[str, list[ArchiveFile]] = {writer: [] for writer in ends}
    for file in archive.files(span.cluster, group):
        files.setdefault(writer_of(file), []).append(file)
    checksum = lru_cache(partial(checksum_at, archive, span.cluster, group))
    return {writer: _Copy(group, own, ends.get(writer), checksum) for writer, own in files.items()}


def _excess(archive: ArchiveReader, span: Span, last: int) -> Excess | None:
    """Describe a span's writes after the index `last`.  Other entries carry no information from another group."""
    found = None
    for entry in archive.entries(span.cluster, span.backup.group, after=last):
        if entry.index > span.target:  # A running node has added it since the survey.
            break
        if entry.kind in (TRANSITION, SESSION_TRANSITION):
            found = found or Excess(0, entry.index, entry.time_us, entry.time_us)
            found = found._replace(writes=found.writes + 1, last_us=entry.time_us)
    return found
