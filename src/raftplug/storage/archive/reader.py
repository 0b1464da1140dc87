"""Reads the files of one or more archives as a single log for each group.

Every node archives its own copy of the log, and splits it into files at different indexes.  The reader iterates over
all copies in parallel, and keeps in memory only the files that hold the current entry.  One good copy of each entry is
enough.  The reader still reads the other copies, because only the leader's copy has the exact time, and because the
copies must agree.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from raftplug.base.constants import ENTRY_HEADER_BYTES
from raftplug.storage.archive.ends import Ends, ends_files_in, read_ends
from raftplug.storage.archive.files import (
    CLUSTER_NAME,
    ArchiveFile,
    Source,
    file_like,
    files_in,
    group_of,
    names_in,
    read_file,
)
from raftplug.storage.archive.files import ArchiveError as ArchiveError
from raftplug.storage.log_blocks import split_block

_KIND_OFFSET: Final = 16  # The offset of the kind byte in an encoded entry.


class ArchivedEntry(NamedTuple):
    """A committed entry.

    Attributes:
        index, term, kind: the entry's log index, term and entry kind.
        checksum: the log checksum up to and including this entry.
        time_us: the Unix time in µs at which the leader appended it, or a follower if the leader's copy is missing.
        is_late: whether that time is only an upper bound: see `Source.LATE`.
        data: the whole entry, encoded as in a block.
    """

    index: int  # type: ignore[assignment]
    term: int
    kind: int
    checksum: int
    time_us: int
    is_late: bool
    data: bytes

    @property
    def payload(self) -> bytes:
        """The entry without its header."""
        return self.data[ENTRY_HEADER_BYTES:]


class _Copy(NamedTuple):
    """One file's copy of an entry.  The copy with the most reliable time sorts first."""

    source: int
    time_us: int
    checksum_before: int
    checksum: int
    term: int
    data: bytes
    path: str


def _cluster_folders(directory: str | os.PathLike[str]) -> list[tuple[bytes, str]]:
    path = os.path.realpath(directory)
    found = []
    for folder in [path, *(os.path.join(path, name) for name in names_in(path))]:
        name = os.path.basename(folder)
        if CLUSTER_NAME.fullmatch(name) and any(map(group_of, names_in(folder))):
            found.append((bytes.fromhex(name), folder))
    return found


class ArchiveReader:
    """Reads archives, even while nodes write to them.  The constructor and all methods may raise ArchiveError.

    Args:
        directories: each is an `archive_dir`, or one cluster's folder within an `archive_dir`.
        on_damage: called for each unusable file that the reader encounters, even if there is another copy.
    """

    def __init__(
        self,
        directories: Iterable[str | os.PathLike[str]],
        on_damage: Callable[[ArchiveError], None] = lambda error: None,
    ) -> None:
        self._on_damage = on_damage
        self._folders: dict[bytes, set[str]] = {}
        self._directories = [os.fspath(directory) for directory in directories]
        for directory in self._directories:
            if not os.path.isdir(directory):
                raise ArchiveError(f"{directory} is not a directory: name the nodes' archive_dir")
            for cluster, folder in _cluster_folders(directory):
                self._folders.setdefault(cluster, set()).add(folder)

    def clusters(self) -> list[bytes]:
        """Return the ids of the clusters that have archived here."""
        return sorted(self._folders)

    def groups(self, cluster: bytes) -> list[str]:
        """Return the names of a cluster's archived groups."""
        names = {name for folder in self._folders.get(cluster, ()) for name in names_in(folder)}
        return sorted(filter(None, map(group_of, names)))

    def files(self, cluster: bytes, group: str) -> list[ArchiveFile]:
        """Return a group's files in the order of their first entries, without reading them."""
        found = (file for folder in self._folders.get(cluster, ()) for file in files_in(folder, cluster, group))
        return sorted(found, key=lambda file: (file.first, file.last, file.path))

    def ends(self, cluster: bytes, on_damage: Callable[[ArchiveError], None]) -> dict[str, Ends]:
        """Return the contents of each writer's newest ends file.  Unusable files are reported and left out."""
        newest: dict[str, Ends] = {}
        for folder in sorted(self._folders.get(cluster, ())):
            for writer, path in ends_files_in(folder).items():
                try:
                    ends = read_ends(path, cluster)
                except ArchiveError as error:
                    on_damage(error)
                else:
                    newest[writer] = max(newest.get(writer, ends), ends, key=lambda each: each.time_us)
        return newest

    def unread(self) -> list[ArchiveFile]:
        """Return the files that `files` leaves out because they are compressed, or in a nested copy."""
        folders = {folder for each in self._folders.values() for folder in each}
        real = {os.path.realpath(folder) for folder in folders}
        paths: set[str] = set()
        for top in folders | {os.path.realpath(directory) for directory in self._directories}:
            for folder, below, names in os.walk(top):
                below[:] = [name for name in below if not name.startswith(".")]  # Such as a file system's snapshots.
                is_read = os.path.realpath(os.path.dirname(folder)) in real
                paths.update(os.path.join(folder, name) for name in names if not (is_read and name.endswith(".log")))
        return list(filter(None, map(file_like, sorted(paths))))

    def ranges(self, cluster: bytes, group: str) -> list[tuple[int, int]]:
        """Return the first and last index of each run of entries without a gap, according to the files' names."""
        ranges: list[tuple[int, int]] = []
        for file in self.files(cluster, group):
            if ranges and file.first <= ranges[-1][1] + 1:
                first, last = ranges.pop()
                ranges.append((first, max(last, file.last)))
            else:
                ranges.append((file.first, file.last))
        return ranges

    def entries(
        self, cluster: bytes, group: str, after: int | None = None, checksum: int | None = None
    ) -> Iterator[ArchivedEntry]:
        """Yield each entry once, in order, up to the archive's end.

        Args:
            cluster, group: the cluster id and the name of the group to read.
            after: the index before the first entry; None starts with the oldest entry.
            checksum: the log checksum at `after`, if the entries must continue a backup.

        Raises:
            ArchiveError: on reaching an entry that is missing, has no good copy, or belongs to a different history.
        """
        waiting = deque(file for file in self.files(cluster, group) if after is None or file.last > after)
        if not waiting:
            return
        first = waiting[0].first if after is None else after + 1
        last = max(file.last for file in waiting)
        cursors: list[tuple[int, Iterator[_Copy]]] = []  # The last index and the iterator of each open file.
        damage: dict[ArchiveFile, str] = {}
        for index in range(first, last + 1):
            while waiting and waiting[0].first <= index:
                file = waiting.popleft()
                cursors.append((file.last, self._copies(file, index, damage)))
            cursors = [(end, cursor) for end, cursor in cursors if end >= index]
            copies = [copy for _, cursor in cursors if (copy := next(cursor, None))]
            if not copies:
                raise _missing(group, index, waiting[0].first - 1 if waiting else last, damage)
            best = _best_of(copies, index, checksum)
            checksum = best.checksum
            is_late = best.source == Source.LATE
            yield ArchivedEntry(index, best.term, best.data[_KIND_OFFSET], checksum, best.time_us, is_late, best.data)

    def _copies(self, file: ArchiveFile, first: int, damage: dict[ArchiveFile, str]) -> Iterator[_Copy]:
        """Yield a file's entries from `first` on.  If the file is unusable, record that in `damage`; yield nothing."""
        try:
            contents = read_file(file)
        except ArchiveError as error:
            damage[file] = str(error)
            self._on_damage(error)
            return
        stamps = deque(contents.stamps)
        before = contents.checksum_before
        for index, (start, end, term, checksum) in enumerate(split_block(contents.block, file.first), file.first):
            if stamps and stamps[0][0] == index:
                _, time_us, source = stamps.popleft()
            if index >= first:
                yield _Copy(source, time_us, before, checksum, term, contents.block[start:end], file.path)
            before = checksum


def _best_of(copies: list[_Copy], index: int, checksum_before: int | None) -> _Copy:
    """Return the copy with the most reliable time.  Raise ArchiveError unless all agree and continue the log."""
    best = min(copies)
    for copy in copies:
        if checksum_before is not None and copy.checksum_before != checksum_before:
            raise ArchiveError(f"{copy.path} is of another history: its entry {index} does not continue the log")
        if copy.checksum != best.checksum:
            raise ArchiveError(f"{copy.path} is of another history than {best.path}: they differ in entry {index}")
    return best


def _missing(group: str, first: int, last: int, damage: dict[ArchiveFile, str]) -> ArchiveError:
    remedy = "add another node's archive, if there is one"
    for file, text in damage.items():
        if file.first <= first <= file.last:
            # `raftplug verify` cuts this text at "; no other file".
            return ArchiveError(f"{text}; no other file has entry {first}: {remedy}")
    return ArchiveError(
        f"the archive has a gap: it lacks the entries {first} to {last} of group {group!r}; {remedy}; if they were "
        "pruned or lost, a restore needs a newer backup"
    )
