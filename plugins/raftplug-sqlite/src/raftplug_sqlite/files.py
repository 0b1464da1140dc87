"""The machine's files, and SQLite's view of them and of the clock."""

import errno
import os
import tempfile
import threading
import uuid
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, Any, TypeVar

import apsw

from raftplug.space import NO_SPACE, ROOM_BYTES, has_room, sqlite_lacks_space
from raftplug.system import read_at

T = TypeVar("T")
PIECE_BYTES = 60_000
MAX_TEMPORARY_BYTES = 4 << 30
_FULL = "the disk is full"
_RESULT_CODES: dict[type, int] = {
    apsw.FullError: apsw.SQLITE_FULL,
    apsw.IOError: apsw.SQLITE_IOERR,
    apsw.CantOpenError: apsw.SQLITE_CANTOPEN,
}
_UNIX_EPOCH_MS = 210_866_760_000_000
_TEMPORARY = apsw.SQLITE_OPEN_TRANSIENT_DB | apsw.SQLITE_OPEN_TEMP_JOURNAL | apsw.SQLITE_OPEN_TEMP_DB


class Host(apsw.VFS):
    """The default file system with a clock that is set by hand.

    A full disk is reported as an I/O error, so SQLITE_FULL always means a limit that all replicas share.
    """

    def __init__(self) -> None:
        self.name, self.wall_us = uuid.uuid4().hex, 0
        super().__init__(self.name, "")

    def xCurrentTimeInt64(self) -> int:
        return _UNIX_EPOCH_MS + self.wall_us // 1000

    def xOpen(self, name: Any, flags: Any) -> apsw.VFSFile:
        return _File(name, flags)


class _File(apsw.VFSFile):
    def __init__(self, name: Any, flags: Any) -> None:
        self._temporary = flags[0] & _TEMPORARY
        super().__init__("", name, flags)

    def xWrite(self, data: Any, offset: int) -> None:
        if self._temporary and offset > MAX_TEMPORARY_BYTES:
            raise apsw.FullError("the statement needs too much temporary space")
        try:
            super().xWrite(data, offset)
        except apsw.FullError:
            raise apsw.IOError(_FULL) from None


def _close_unneeded(file: IO[bytes]) -> None:
    """Close a file whose content nobody needs.  On a full disk, closing repeats the write that failed."""
    with suppress(OSError):
        file.close()


class Spool:
    """An append-only file without a name, which lives as long as anything refers to it.  Any thread may read it."""

    def __init__(self, directory: Path, existing: Path | None = None) -> None:
        self._file = existing.open("rb") if existing else tempfile.TemporaryFile(dir=directory)  # noqa: SIM115
        self.size = os.fstat(self._file.fileno()).st_size
        self._lock = threading.Lock()  # On Windows, a read moves the file's position.
        weakref.finalize(self, _close_unneeded, self._file)

    def append(self, data: bytes) -> None:
        with self._lock:
            self._file.write(data)
            self._file.flush()
        self.size += len(data)

    def read(self, offset: int, count: int) -> bytes:
        with self._lock:
            return read_at(self._file.fileno(), count, offset)

    def pieces(self) -> Iterator[bytes]:
        """The content at the time of the call."""
        size = self.size
        return (self.read(start, min(PIECE_BYTES, size - start)) for start in range(0, size, PIECE_BYTES))


def new_path(directory: Path) -> Path:
    """Names are never reused: connections to a replaced database may still be open."""
    return directory / f"state-{uuid.uuid4().hex}.db"


def remove(path: Path) -> None:
    for suffix in ("", "-wal", "-shm", "-journal"):
        with suppress(PermissionError):  # Windows keeps a file that a reader has open.
            Path(f"{path}{suffix}").unlink(missing_ok=True)


def opened(path: Callable[[], Path], open: Callable[[Path], T], close: Callable[[T], object]) -> T:
    """Open the database while another thread may replace it: a file that is half removed lacks its last commits."""
    while True:
        tried = path()
        try:
            found = open(tried)
        except apsw.Error:
            if tried == path():
                raise
        else:
            if tried == path():
                return found
            close(found)
        if not tried.exists():
            remove(tried)  # SQLite may have made its other files again.


def is_lack_of_space(error: BaseException, directory: Path) -> bool:
    """Whether a full disk explains an error.  SQLite reports some of these as other I/O errors."""
    if isinstance(error, OSError):
        return error.errno in NO_SPACE
    if isinstance(error, apsw.IOError) and str(error) == _FULL:  # `Host` has seen SQLITE_FULL.
        return True
    return sqlite_lacks_space(_RESULT_CODES.get(type(error), apsw.SQLITE_ERROR), directory)


class Copy:
    """A page-by-page copy of what is committed now.  After `steps`, it is in `spool`."""

    spool: Spool

    def __init__(self, path: Path) -> None:
        self._directory = path.parent
        self._source = apsw.Connection(str(path), apsw.SQLITE_OPEN_READONLY)
        self._source.set_busy_timeout(10_000)
        self._source.execute("BEGIN; PRAGMA schema_version").fetchall()

    def close(self) -> None:
        self._source.close()

    def write(self, path: Path) -> Iterator[bytes]:
        """Copy into a new file, in steps."""
        with closing(self), closing(apsw.Connection(str(path))) as target:
            target.execute("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF").fetchall()
            with target.backup("main", self._source, "main") as backup:
                while not backup.step(256):
                    yield b""

    def steps(self, times: int = 1) -> Iterator[bytes]:
        """Raises ENOSPC unless the disk has room for so many copies: it must not become full even briefly."""
        path = new_path(self._directory)
        try:
            size = times * self._source.pragma("page_count") * self._source.pragma("page_size")
            if not has_room(self._directory, size + ROOM_BYTES):
                raise OSError(errno.ENOSPC, f"copying the database needs {size:,} bytes")
            yield from self.write(path)
            with path.open("r+b") as file:
                file.seek(18)
                file.write(b"\1\1")  # The header's mark of a database without WAL.
            self.spool = Spool(self._directory, path)
        finally:
            self.close()
            remove(path)
