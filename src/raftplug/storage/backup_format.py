"""Backup files: the state of one or more groups, written and verified in a single pass.

Each group is stored as a header followed by a snapshot::

    "RAFTPLUG"  version  length     struct _HEAD
    header fields                   plain data: group, index, term, checksum, size, digest, creation time and origin
    digest of the two parts above   32 bytes, BLAKE2b
    snapshot bytes                  configuration, session table and state machine data; see `snapshot_format`

The last group has format version 1, so that earlier releases can read a file with a single group.  The other groups
have version 2, and their header counts the groups that follow, which detects a file truncated between two groups.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from struct import Struct
from typing import Any, BinaryIO, Final

from raftplug import codec, core
from raftplug.base.ids import listed
from raftplug.errors import InvalidArgument, MalformedMessage
from raftplug.inspection.foreign import short
from raftplug.storage import snapshot_format
from raftplug.storage.filesystem import missing, os_errors, path_of, room
from raftplug.storage.interface import StoredSnapshot
from raftplug.storage.new_file import NewFile
from raftplug.storage.snapshot_format import Reader
from raftplug.wire.description import description_of

_MAGIC: Final = b"RAFTPLUG"
_VERSION: Final = 1
_VERSION_FOLLOWED: Final = 2
_HEAD: Final = Struct("<8sHI")
_DIGEST_BYTES: Final = 32
_HEAD_BYTES: Final = 64 << 10
_PART_BYTES: Final = 256 << 10

STALE: Final = "it is stale, since no quorum has confirmed it"
"""The header field `no_cut` of a backup that no quorum has confirmed.  Files contain this text, so do not change it."""

File = str | os.PathLike[str] | BinaryIO
"""A path, or a binary stream, which need not be seekable and is left open."""
Progress = Callable[[int, int], None]
"""A callback that receives the number of bytes done and the total number of bytes."""
CheckState = Callable[["Backup", Iterator[bytes]], None]
"""A callback that checks a group's state.  It receives the group and the snapshot data of its state machine.

The data is unverified while it is being read: the digest is only compared at the end.
"""


class UnknownVersion(MalformedMessage):
    """A backup has a format version that this release does not read.  A later release may find the file intact."""


def ignore(done: int, of: int) -> None:
    """The default `Progress` callback, which does nothing."""


def name_of(file: File, method: str) -> str:
    """Return the name to show for a file in messages and results.

    Raises:
        InvalidArgument: `file` is neither a path nor a binary stream that has the method named `method`.
    """
    if isinstance(file, str | os.PathLike):
        return os.fspath(file)
    if isinstance(file, io.TextIOBase) or not hasattr(file, method):
        raise InvalidArgument(f"file must be a path or a binary stream, not {short(file)}")
    name = getattr(file, "name", None)
    return name if isinstance(name, str) and name else "<stream>"


def describe(file: str, group: str, snapshot: StoredSnapshot) -> dict[str, Any]:
    """Return a backup's description for the user: {"file", "group", "index", "term", "bytes", "digest"}."""
    place = {"index": snapshot.index, "term": snapshot.term}
    return {"file": file, "group": group, **place, "bytes": snapshot.size, "digest": snapshot.digest.hex()}


class StreamWriter:
    """Writes the backups of groups to a stream.  The methods raise StorageFailed or DiskFull if a write fails.

    Attributes:
        written: how many bytes of the current group's snapshot have been written.
    """

    def __init__(self, file: BinaryIO, name: str, size_modulo: tuple[int, int] | None = None) -> None:
        self._file = file
        self._path = name
        self._size_modulo = size_modulo
        self.written = 0

    def begin_group(self, group: str, snapshot: StoredSnapshot, following: int, **fields: Any) -> None:
        """Write the header that precedes a group's snapshot in the file.

        `following` is the number of groups after this one, and `fields` are extra header fields.  If the writer has a
        `size_modulo` of (divisor, remainder), the header is padded so that the group's total size has that remainder.
        """
        self._snapshot, self.written = snapshot, 0
        self._hasher = snapshot_format.digest(snapshot.index, snapshot.term, snapshot.checksum)
        head = {
            "group": group,
            "index": snapshot.index,
            "term": snapshot.term,
            "check": snapshot.checksum,
            "size": snapshot.size,
            "digest": snapshot.digest,
            "made_at_ms": time.time_ns() // 1_000_000,
            **fields,
        }
        if self._size_modulo is not None:
            head["padding"] = bytes(256)  # From 256 bytes on, the encoded length prefix has a fixed size.
            size = _HEAD.size + len(codec.encode(head)) + _DIGEST_BYTES + snapshot.size
            head["padding"] = bytes(256 + (self._size_modulo[1] - size) % self._size_modulo[0])
        data = codec.encode({**head, "following": following} if following else head)
        data = _HEAD.pack(_MAGIC, _VERSION_FOLLOWED if following else _VERSION, len(data)) + data
        self._put(data + _digest(data))

    def write(self, data: bytes) -> None:
        """Append the next bytes of the snapshot."""
        self._put(data)
        self._hasher.update(data)
        self.written += len(data)

    def end_group(self) -> None:
        """Flush the stream.  Raises MalformedMessage if the written bytes do not match the snapshot's digest."""
        if self._hasher.digest() != self._snapshot.digest:
            raise MalformedMessage(f"{self._path} is unusable: the received snapshot has a wrong digest")
        with self._errors():
            self._file.flush()

    def _put(self, data: bytes) -> None:
        with self._errors():
            while data:
                count = self._file.write(data)
                data = data[count:] if isinstance(self._file, io.RawIOBase) else b""

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        with os_errors(self._path, "written"):
            yield


class Writer(StreamWriter):
    """Writes a backup file under a temporary name, and renames it once it is complete, verified and durable.

    Args:
        path: the file's final path; an existing file is replaced.
        group, snapshot, following, fields: describe the first group; see `begin_group`.
    """

    def __init__(
        self, path: str | os.PathLike[str], group: str, snapshot: StoredSnapshot, following: int = 0, **fields: Any
    ) -> None:
        path = path_of(path, "the backup")
        self._new = NewFile(path)
        with os_errors(path, "written"):
            super().__init__(self._new.open(), path)
        try:
            self.begin_group(group, snapshot, following, **fields)
        except BaseException:
            self.abandon()
            raise

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        with super()._errors(), room(os.path.dirname(self._path), self._snapshot.size - self.written, "the backup"):
            yield

    def finish(self) -> Backup:
        """Verify the file and rename it to its final path.  Returns: its first group, already closed.

        Raises:
            MalformedMessage: the written bytes do not match the snapshot's digest.
            StorageFailed, DiskFull: the file cannot be written.
        """
        with self._errors():
            self._new.complete()
            with open(self._new.temporary_path, "rb") as file:
                written = verified(file, self._path)
            self._new.rename()
        return written[0]

    def abandon(self) -> None:
        """Remove the file if it is unfinished."""
        self._new.abandon()


def verified(file: BinaryIO, name: str, progress: Progress = ignore, check: CheckState | None = None) -> list[Backup]:
    """Read and verify a whole backup file from a buffered stream, and return its groups.

    Raises:
        MalformedMessage: the file is not a backup, is corrupt or truncated, or has a newer format version.
        StorageFailed: the file cannot be read.
    """
    groups: list[Backup] = []
    while not groups or groups[-1].following:
        groups.append(Backup(name, file, groups[-1] if groups else None))
        groups[-1].verify(progress, check)
    with os_errors(name, "read"):
        if file.read(1):
            raise MalformedMessage(f"{name} is too long: data follows its last group")
    return groups


def missing_cut(backups: Sequence[Backup]) -> str:
    """Return why the backups of these groups are not known to be at one consistent cut; empty if they are."""
    for backup in backups:
        if backup.no_cut:
            return backup.no_cut
    cuts = {backup.cut for backup in backups}
    if len(backups) == 1 or (len(cuts) == 1 and b"" not in cuts):
        return ""
    if all(backup.replayed_on for backup in backups):
        return "each group was replayed from an archive"
    return "the groups were copied one after another"


class Backup:
    """The backup of one group, open for reading.  Use `verified` to read a file with any number of groups.

    Args:
        path: the file's path.
        file: the open file, positioned at the group's header.  If it is not seekable, the snapshot's parts can only be
            read once, in order.
        previous: the group before this one in `file`.

    Attributes:
        group: the group's name.
        snapshot: the snapshot's metadata.  Its pieces are the parts that `part` returns, and its slot is meaningless.
        made_at_ms: when the backup was made, in milliseconds, by the wall clock of the client that wrote it.
        following: how many groups follow this one in the file.
        replayed_on: if this backup was made by replaying archived log entries on top of another backup, the digest of
            that backup; otherwise empty.
        cut: the id of the consistent cut at which the file's groups were copied; empty if there was none.
        no_cut: why no consistent cut could be taken, such as `STALE`; otherwise empty.
        machine: the name of the group's state machine, set by `verify`; None if the backup does not record it.
        cluster_id: the id of the group's cluster, set by `verify`; empty if the backup does not record it.

    Raises:
        MalformedMessage: the file is not a backup, is truncated, or has an unsupported format version.
        InvalidArgument: the file has several groups, and `file` is not given.
        StorageFailed: the file cannot be read.
    """

    def __init__(
        self, path: str | os.PathLike[str], file: BinaryIO | None = None, previous: Backup | None = None
    ) -> None:
        self.path = os.fspath(path)
        self.machine: str | None = None
        with os_errors(self.path, "read"), contextlib.ExitStack() as on_error:
            self._file: BinaryIO = file or on_error.enter_context(open(path, "rb"))
            self._read_head(previous)
            self._start = self._file.tell() if self._file.seekable() else None
            if file is None:
                if self.following:
                    raise InvalidArgument(f"{self.path} holds several groups: read it with `verified`")
                if (size := os.path.getsize(path) - self._file.tell()) != self.snapshot.size:
                    held = f"{size} bytes of a snapshot of {self.snapshot.size}"
                    raise MalformedMessage(f"{self.path} is cut off, or too long: it holds {held}")
            on_error.pop_all()

    def _read_head(self, previous: Backup | None) -> None:
        """Read and validate the group's header at the file's current position, and set the attributes from it.

        `previous` is the preceding group in the same file, or None.  Each header counts the groups that follow it, so
        comparing the two counts detects a missing group.
        """
        fixed = self._file.read(_HEAD.size)
        if len(fixed) < _HEAD.size or fixed[: len(_MAGIC)] != _MAGIC:
            if previous is not None:
                raise MalformedMessage(f"{self.path} is cut off or damaged after group {previous.group!r}")
            hint = "; it is compressed with gzip: decompress it first" if fixed.startswith(b"\x1f\x8b") else ""
            raise MalformedMessage(f"{self.path} is not a raftplug backup{hint}")
        _, version, length = _HEAD.unpack(fixed)
        if version not in (_VERSION, _VERSION_FOLLOWED):
            raise UnknownVersion(
                f"{self.path} is a backup of version {version}, but this raftplug reads only versions 1 and 2"
            )
        data = self._file.read(min(length, _HEAD_BYTES))
        if self._file.read(_DIGEST_BYTES) != _digest(fixed + data):
            raise MalformedMessage(f"{self.path} is damaged: its header fails its checksum")
        head = codec.decode(data)  # The digest matches, so the fields are those that `StreamWriter` wrote.
        self.group: str = head["group"]
        self.made_at_ms: int = head["made_at_ms"]
        self.following: int = head.get("following", 0)
        self.replayed_on: bytes = head.get("replayed_on", b"")
        self.cut: bytes = head.get("cut", b"")
        self.no_cut: str = head.get("no_cut", "")
        self.cluster_id: bytes = head.get("cluster", b"")
        if previous is not None and self.following != previous.following - 1:
            raise MalformedMessage(f"{self.path} is damaged: a group is missing after {previous.group!r}")
        count = -(-head["size"] // _PART_BYTES)
        self.snapshot = snapshot_format.checked(
            StoredSnapshot(head["index"], head["term"], head["check"], head["size"], count, head["digest"])
        )

    def part(self, number: int) -> bytes:
        """Read and return part `number` of the snapshot, counting from 0."""
        size = min(_PART_BYTES, self.snapshot.size - number * _PART_BYTES)
        with os_errors(self.path, "read"):
            if self._start is not None:
                self._file.seek(self._start + number * _PART_BYTES)
            data = self._file.read(size)
        if len(data) < size:
            raise MalformedMessage("it is cut off")
        return data

    def verify(self, progress: Progress = ignore, check: CheckState | None = None) -> None:
        """Read the whole snapshot, and compare its digest with the digest in the header.

        This also sets `machine` and `cluster_id`.  `progress` is called with the bytes done and the total bytes.  If
        given, `check` is called with this backup and a stream of the state machine's data, to validate that data.

        Raises:
            MalformedMessage: the digests differ.
            StorageFailed: the file cannot be read.
        """
        try:
            first = self.part(0)
            self.machine, logged_id = _origin_in(first)
            self.cluster_id = logged_id or self.cluster_id
            failures: list[Exception] = []
            parts = self._verified_parts(first, progress, failures)
            if check is not None:
                check(self, snapshot_format.stream_in(self.snapshot, parts))
            for _ in parts:
                pass
            if failures:
                raise failures[0]
        except MalformedMessage as error:
            raise MalformedMessage(f"{self.path} is damaged in group {self.group!r}: {error}") from None

    def _verified_parts(self, first: bytes, progress: Progress, failures: list[Exception]) -> Iterator[bytes]:
        """Yield all parts of the snapshot, starting with the already read `first`, and verify the digest at the end.

        Errors are also appended to `failures`, because a plugin that consumes the parts may swallow the exception.
        """
        parts = chain([first], map(self.part, range(1, self.snapshot.count)))
        try:
            for number, part in enumerate(snapshot_format.verify(self.snapshot, parts), 1):
                progress(min(number * _PART_BYTES, self.snapshot.size), self.snapshot.size)
                yield part
        except Exception as error:
            failures.append(error)
            raise

    def reader(self) -> Reader:
        """Return a reader for the snapshot's contents: configuration, sessions and state machine data."""
        return Reader(self.snapshot, self.part)

    def describe(self) -> dict[str, Any]:
        """Return the backup's description for the user: {"file", "group", "index", "term", "bytes", "digest"}."""
        return describe(self.path, self.group, self.snapshot)

    def close(self) -> None:
        self._file.close()

    def __enter__(self) -> Backup:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _origin_in(part: bytes) -> tuple[str | None, bytes]:
    """Return the state machine name and the cluster id from the configuration in a snapshot's first part."""
    with contextlib.suppress(MalformedMessage, InvalidArgument):
        match codec.Decoder(io.BytesIO(part), len(part)).next(codec.DEPTH):
            case [_, _, plain, *_]:
                configuration = core.Configuration.from_plain(plain)
                machine = description_of(configuration).machine
                return None if machine is None else str(machine), configuration.cluster_id
    return None, b""


def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=_DIGEST_BYTES, person=b"raftplug backup").digest()


def open_all(files: Sequence[File], directory: str, stack: contextlib.ExitStack, progress: Progress) -> list[Backup]:
    """Open and verify backup files, and return a `Backup` for each group in them, readable until `stack` closes.

    A file that is given as a stream is first copied to the disk that will hold the new data directory, `directory`.
    """
    found: list[Backup] = []
    for each in files:
        name = name_of(each, "read")
        found += verified(seekable(each, name, directory, stack), name, progress)
    return found


def seekable(file: File, name: str, directory: str | None, stack: contextlib.ExitStack) -> BinaryIO:
    """Open a backup as a seekable file.

    A stream is copied to an unnamed file on the same disk as `directory`, because /tmp may be held in memory.  If
    `directory` is None, the copy is in the temporary directory, which a regular file does not need.
    """
    if isinstance(file, str | os.PathLike):
        with os_errors(name, "read"):
            file = stack.enter_context(open(file, "rb"))  # noqa: SIM115
        if file.seekable():
            return file
    directory = directory or os.path.join(tempfile.gettempdir(), "raftplug")
    # Close an unfinished copy inside `os_errors`, because closing retries the write that failed.
    with os_errors(f"the copy of {name} next to {directory}", "made"), contextlib.ExitStack() as unfinished:
        above = os.path.dirname([*missing(directory), directory][0])
        copy = unfinished.enter_context(tempfile.TemporaryFile(dir=above))
        shutil.copyfileobj(file, copy)
        copy.seek(0)
        stack.push(unfinished.pop_all())
    return copy


def chosen_groups(backups: list[Backup], groups: Sequence[str] | None) -> list[Backup]:
    """Return the backups of `groups`, or of all groups if None.  Raises InvalidArgument unless each has exactly one."""
    chosen: dict[str, Backup] = {}
    for backup in backups:
        if (groups is None or backup.group in groups) and chosen.setdefault(backup.group, backup) is not backup:
            raise InvalidArgument(
                f"group {backup.group!r} is in both {chosen[backup.group].path} and {backup.path}: give only one "
                "file with each group; back up each group to a file of its own"
            )
    for group in groups or ():
        if group not in chosen:
            raise InvalidArgument(
                f"the backup has no group {group!r}; it has: {listed(each.group for each in backups)}"
            )
    if not chosen:
        raise InvalidArgument("nothing to restore: give at least one file and group")
    return list(chosen.values())
