"""Page checksums for the state machine's files, kept in memory and verified on every read.

The files are rebuilt at every startup, so their checksums need not be persisted.  SQLite's `cksumvfs` is not used,
because it stores each checksum inside its page.  It therefore accepts a stale version of a page.  Its reserved bytes
also change how many pages the rows occupy, and thus which logged statements reach the quota.
"""

from __future__ import annotations

import os
import threading
import weakref
from array import array
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import apsw

from raftplug.errors import StateDamaged
from raftplug.kit.state import crc32
from raftplug.system import read_at

Read = Callable[[int, int], bytes]
"""A function that reads from a file, given a byte count and an offset."""
MIN_PAGE_BYTES: Final = 512
_WAL_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24
_TEMPORARY_PAGE_BYTES: Final = 4096
_STEP_BYTES: Final = 256 << 10
_UNWRITTEN: Final = 0  # The placeholder checksum of a page for which SQLite expects no particular content.


class FileGuard:
    """Holds the checksums of the databases in a state machine's directory, and records the first corruption found.

    SQLite ignores some failed reads, and turns others into rows or unrelated errors.  All work on the files therefore
    runs inside `with guard`.  Once any thread has found corruption, that block raises `StateDamaged`, which replaces
    the work's result or error.
    """

    _by_directory: Final[weakref.WeakValueDictionary[Path, FileGuard]] = weakref.WeakValueDictionary()

    def __init__(self, directory: Path, reset: Callable[[], bool] | None = None) -> None:
        """Register a guard for `directory`.

        After corruption, the replica calls `reset` to discard the files, and then rebuilds its state.
        """
        self.files: dict[str, Checksums] = {}  # By file name.
        self.damage = ""
        self._reset = reset
        self._by_directory[directory] = self

    @classmethod
    def of(cls, directory: Path) -> FileGuard:
        """Return the most recently created guard for a directory, or a new guard if there is none."""
        return cls._by_directory.get(directory) or cls(directory)

    def add(self, path: Path) -> Checksums:
        """Start checking a new database and its write-ahead log.  Return the checksums of the database file."""
        self.files[path.name] = Checksums(self, path)
        self.files[f"{path.name}-wal"] = WalChecksums(self, Path(f"{path}-wal"))
        return self.files[path.name]

    def forget(self, path: Path) -> None:
        """Stop tracking a database before it is deleted.  Connections that are already open keep checking it."""
        self.files.pop(path.name, None)
        self.files.pop(f"{path.name}-wal", None)

    def look_for_missing_files(self) -> None:
        """Record corruption if a file that should have content no longer exists."""
        for name, file in self.files.copy().items():
            # A nonzero `size` means that the file should exist.  Another thread may be creating or deleting the file,
            # so check `size` both before and after looking at the disk, and check that the file is still tracked.
            if file.size and _is_missing(file.path) and file.size and name in self.files:
                self.damage = self.damage or f"{file.path} is missing"

    def __enter__(self) -> None:
        if self.damage:
            raise StateDamaged(self.damage, self._reset)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception):
            self.look_for_missing_files()
        elif error is not None:
            return
        if self.damage:
            raise StateDamaged(self.damage, self._reset) from error


def _is_missing(path: Path) -> bool:
    """Return whether a file is gone.  A file in a directory that this process may not access does not count."""
    if os.path.exists(path):
        return False
    try:
        path.stat()
    except OSError as error:
        return not isinstance(error, PermissionError)
    return False


class Checksums:
    """Tracks a file's size, and the CRC-32 of the data last written to each of its pages.  Thread-safe.

    If `page_bytes` is omitted, the first `write` determines the page size.
    """

    _first = 0  # The offset of the first page.
    _gap = 0  # The number of bytes between two pages.

    def __init__(self, guard: FileGuard, path: Path, page_bytes: int = 0) -> None:
        self.path = path
        self.page_bytes = page_bytes
        self.size = 0
        self._guard = guard
        self._sums = array("I")
        self._lock = threading.Lock()  # Held while the file and its checksums may differ.
        self._descriptor: int | None = None

    def total(self) -> int:
        """Return a checksum of the whole file."""
        return crc32(self._sums.tobytes())

    def note_appended(self, data: bytes) -> None:
        """Update the checksums for appended data of any length.  No one may be reading the file meanwhile."""
        rest = memoryview(data)
        if used := self.size % self.page_bytes:
            self._sums[-1] = crc32(rest[: self.page_bytes - used], self._sums[-1])
            rest = rest[self.page_bytes - used :]
        for start in range(0, len(rest), self.page_bytes):
            self._sums.append(crc32(rest[start : start + self.page_bytes]))
        self.size += len(data)

    def write(self, write: Callable[[bytes, int], object], page: bytes, offset: int) -> None:
        """Write one whole page by calling `write(page, offset)`, and record the page's checksum."""
        sums = self._sums
        with self._lock:
            self.page_bytes = count = len(page)
            number = offset // (count + self._gap)
            # Clear the checksum before writing: if the disk is full, only part of the page may be written.
            if number < len(sums):
                sums[number] = _UNWRITTEN
            write(page, offset)
            if number == len(sums) and offset - self._gap == self.size:  # The common case: appending one page.
                sums.append(_UNWRITTEN)
                self.size = offset + count
            elif offset + count > self.size:
                self._resize(offset + count)
            sums[number] = crc32(page)

    def truncate(self, truncate: Callable[[int], object], size: int) -> None:
        with self._lock:
            self._resize(size)
            truncate(size)

    def _resize(self, size: int) -> None:
        if self.page_bytes:
            del self._sums[self._whole_pages(min(size, self.size)) :]
            self._sums.extend([_UNWRITTEN] * (self._whole_pages(size) - len(self._sums)))
        self.size = size

    def _whole_pages(self, size: int) -> int:
        return max(0, size - self._first + self._gap) // (self.page_bytes + self._gap)

    def read(self, read: Read, count: int, offset: int) -> bytes:
        """Read `count` bytes at `offset` by calling `read`, and verify them.  Stop at the end of the file.

        On corruption, record it in the directory's `FileGuard`, and raise `apsw.IOError`.
        """
        try:
            # Fast path: read one whole page without the lock.  If a concurrent write makes the checksum mismatch, the
            # read is repeated under the lock.
            if count == self.page_bytes and offset % (count + self._gap) == self._first:
                page = read(count, offset)
                number = offset // (count + self._gap)
                if crc32(page) in self._sums[number : number + 1]:
                    return page
            with self._lock:
                return self._read_range(read, offset, min(offset + count, self.size))
        except (apsw.IOError, apsw.CorruptError, OSError) as error:
            # An OSError without an errno, such as a signal handler's TimeoutError, is not an I/O failure.
            if isinstance(error, OSError) and error.errno is None:
                raise
            self._fail(error)

    def _read_range(self, read: Read, start: int, end: int) -> bytes:
        """Return the bytes from `start` to `end`, after reading and verifying every page that overlaps them."""
        if start >= end:
            return b""
        stride = self.page_bytes + self._gap
        first = self._whole_pages(start)
        offsets = range(self._first + first * stride, end, stride)  # The offsets of the pages in the range.
        low = min(start, offsets.start)
        high = min(self.size, max(end, offsets[-1] + self.page_bytes)) if offsets else end
        data = read(high - low, low)
        if len(data) < high - low:
            raise apsw.IOError(f"it is shorter than the {self.size:,} bytes that were written")
        for offset, expected in zip(offsets, self._sums[first : first + len(offsets)], strict=False):
            if expected not in (_UNWRITTEN, crc32(data[offset - low : offset - low + self.page_bytes])):
                raise apsw.IOError(f"the page at offset {offset:,} is not what was written there")
        return data[start - low : end - low]

    def _fail(self, error: Exception) -> NoReturn:
        text = f"{self.path} is damaged: {error}"
        self._guard.damage = self._guard.damage or text
        raise apsw.IOError(text) from None

    def verify(self) -> Iterator[int]:
        """Open the file now, and return an iterator that verifies it in chunks and yields the size of each chunk.

        The file may be written to during the verification.
        """
        return self._verify_steps(self._open()) if self.size else iter(())

    def pieces(self, count: int) -> Iterator[bytes]:
        """Open the file now, and return an iterator over its verified content, in pieces of `count` bytes.

        The file must not change while the iterator is in use.
        """
        read = partial(read_at, self._open())
        return (self.read(read, count, offset) for offset in range(0, self.size, count))

    def _open(self) -> int:
        """Return a read-only file descriptor for the file, opening it on first use."""
        if self._descriptor is None:
            # Closing any descriptor of a file releases all of the process's locks on that file, including SQLite's.  So
            # keep this descriptor open until the SQLite connections are gone.  Do not close it in `atexit` either,
            # because a node that is still running stops only after that.
            self._descriptor = os.open(self.path, os.O_RDONLY | getattr(os, "O_BINARY", 0))
            weakref.finalize(self, os.close, self._descriptor).atexit = False
        return self._descriptor

    def _verify_steps(self, descriptor: int) -> Iterator[int]:
        """Verify the whole file as it is on disk, one chunk at a time, and yield the size of each chunk."""
        for offset in range(0, self.size, _STEP_BYTES):
            read = partial(read_at, descriptor)
            if hasattr(os, "posix_fadvise"):
                # Evict the chunk from the page cache, so that it is read from the disk.  Prefetch it without the lock,
                # which the writer needs.  Errors can be ignored here, because the verified read below reports them.
                with suppress(OSError):
                    os.posix_fadvise(descriptor, offset, _STEP_BYTES, os.POSIX_FADV_DONTNEED)
                    read(_STEP_BYTES, offset)
            yield len(self.read(read, _STEP_BYTES, offset))


class TemporaryChecksums(Checksums):
    """Checksums of an unnamed temporary file, which is written in arbitrary ranges and by one thread at a time."""

    def __init__(self, guard: FileGuard, directory: Path) -> None:
        super().__init__(guard, directory / "(temporary file)", _TEMPORARY_PAGE_BYTES)

    def write_range(self, read: Read, write: Callable[[bytes, int], object], data: bytes, offset: int) -> None:
        if offset >= self.size:
            write(data, offset)
            while self.size < offset:
                self.note_appended(bytes(min(offset - self.size, _STEP_BYTES)))
            self.note_appended(data)
            return
        first, before = divmod(offset, self.page_bytes)
        end = offset + len(data)
        pages = self.read(read, before, offset - before) + data + self.read(read, -end % self.page_bytes, end)
        write(data, offset)
        sums = [crc32(pages[start : start + self.page_bytes]) for start in range(0, len(pages), self.page_bytes)]
        self._sums[first : first + len(sums)] = array("I", sums)
        self.size = max(self.size, end)

    def discard_from(self, read: Read, offset: int) -> None:
        if offset < self.size:
            start = offset - offset % self.page_bytes
            kept = self.read(read, offset - start, start)
            self._resize(start)
            self.note_appended(kept)


class WalChecksums(Checksums):
    """Checksums of the pages in a write-ahead log.

    The log's headers are not checked.  They are only needed for recovery, and startup never recovers a database.
    """

    _first = _WAL_HEADER_BYTES + _FRAME_HEADER_BYTES
    _gap = _FRAME_HEADER_BYTES
