"""The journal's calls to the operating system, in one class that tests and the simulator can replace.

Tests and the simulator record these calls, and derive from them the states that a crash could leave on the disk.  So
durability is always explicit: file content needs `sync`, and a created, renamed or removed name needs `sync_names`.

All names are relative to a descriptor of the directory, and symbolic links are not followed.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Final

from raftplug.errors import Unavailable
from raftplug.runtime import threads
from raftplug.runtime.disks import free_bytes
from raftplug.storage.filesystem import create, names_in
from raftplug.system import sync_all, sync_data

_MAX_READERS: Final = 64  # Descriptors kept open for `read_at`.
_MAX_WRITERS: Final = 4  # Descriptors kept open for `write`.
_FILLED_AT_ONCE: Final = 1 << 20  # Bytes of zeros in one write.


class Files:
    """Operations on the files of one directory, by name.  Every method may raise OSError.

    Only one thread at a time may call `write` and `sync`.  For all other methods the caller must hold a lock, except
    when creating a file with a new name.

    Args:
        directory: a descriptor of the directory.  It is duplicated, so the caller must still close the original.
    """

    def __init__(self, directory: int) -> None:
        self._directory = os.dup(directory)
        self._readers: dict[str, int] = {}  # Open descriptors by name, the oldest first.
        self._writers: dict[str, int] = {}
        self._threads: list[threading.Thread] = []
        self._removed: Future[None] | None = None  # The last job of `remove_beside`.

    def names(self) -> list[str]:
        """Return all names, in no particular order."""
        return names_in(self._directory)

    def free(self) -> int:
        """Return the free bytes of the file system, or `UNLIMITED` if they are unknown.  A quota may allow fewer."""
        return free_bytes(self._directory)

    def identity(self, name: str) -> list[int]:
        """Return a file's inode, size, mtime and ctime, which change whenever the file is written to or replaced."""
        found = os.lstat(name, dir_fd=self._directory)
        return [found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns]

    def read(self, name: str) -> bytes:
        """Return the content of a file."""
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=self._directory)
        with open(descriptor, "rb", 0) as file:
            left = os.fstat(descriptor).st_size
            parts = []
            while part := file.read(max(1, left)):
                parts.append(part)
                left -= len(part)
        if left > 0:
            raise OSError(f"it ends {left} bytes too early")
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def read_at(self, name: str, at: int, size: int) -> bytes:
        """Return `size` bytes of a file, from offset `at`."""
        descriptor = self._descriptor(name, self._readers, os.O_RDONLY, _MAX_READERS)
        data = os.pread(descriptor, size, at)
        while len(data) < size:
            part = os.pread(descriptor, size - len(data), at + len(data))
            if not part:
                raise OSError(f"it ends {size - len(data)} bytes too early")
            data += part
        return data

    def create(self, name: str, size: int, parts: Mapping[int, bytes], is_filled: bool = True) -> None:
        """Create or replace a file of `size` bytes, and sync its content but not its name.

        Args:
            parts: data by offset; all other bytes are zeros.
            is_filled: if True, write the zeros, so that later writes change no metadata that a sync must wait for.
                If False, only allocate the space, which is faster if there will be few, large writes.
        """
        self.remove(name)
        descriptor = create(name, self._directory)
        try:
            if is_filled or not _try_allocate(descriptor, size):
                _fill(descriptor, size)
            for at, data in parts.items():
                _write(descriptor, data, at)
            sync_all(descriptor)
        finally:
            os.close(descriptor)

    def write(self, name: str, data: bytes, at: int) -> None:
        """Write into an existing file; durable after the next `sync`."""
        _write(self._descriptor(name, self._writers, os.O_RDWR, _MAX_WRITERS), data, at)

    def truncate(self, name: str, size: int) -> None:
        """Truncate a file to `size` bytes.  Like a write, this is durable only after `sync`."""
        os.ftruncate(self._descriptor(name, self._writers, os.O_RDWR, _MAX_WRITERS), size)

    def sync(self, name: str) -> None:
        """Wait until the data written into a file is on the disk."""
        sync_data(self._writers[name])

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing an existing one."""
        self._forget(old)
        self._forget(new)
        os.rename(old, new, src_dir_fd=self._directory, dst_dir_fd=self._directory)

    def remove(self, name: str) -> None:
        """Remove a file, if it exists."""
        self._forget(name)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name, dir_fd=self._directory)

    def beside(self, job: Callable[[], None]) -> Future[None]:
        """Run `job`, which creates or removes files, in a new thread, or in this thread if none can be started."""
        self._threads = [each for each in self._threads if each.is_alive()]
        done: Future[None] = Future()
        try:
            self._threads.append(threads.start("raftplug-files", run, job, done))
        except Unavailable:
            run(job, done)
        return done

    def remove_beside(self, names: Sequence[str]) -> bool:
        """Remove files in a background thread, since a file system can take 50 ms per file.  Errors are ignored.

        Returns:
            Whether the removal was started.  False if an earlier removal is still running.
        """
        if self._removed is not None and not self._removed.done():
            return False
        for name in names:
            self._forget(name)
        self._removed = self.beside(partial(_remove, names, self._directory))
        return True

    def wait_for_removal(self) -> None:
        """Wait until the files of the last `remove_beside` are gone.  No lock is needed."""
        if self._removed is not None:
            self._removed.result()

    def sync_names(self) -> None:
        """Wait until created, renamed and removed names are on the disk."""
        sync_all(self._directory)

    def close(self) -> None:
        """Close all descriptors.  Safe to call more than once, but no other method may be called afterwards."""
        for thread in self._threads:
            thread.join()  # The thread uses the directory descriptor.  In a forked child, this returns immediately.
        for name in [*self._readers, *self._writers]:
            self._forget(name)
        directory = self._directory
        self._directory = -1
        if directory >= 0:
            os.close(directory)

    def _descriptor(self, name: str, cache: dict[str, int], flags: int, limit: int) -> int:
        """Return a file's descriptor from `cache`, or open the file.  A full cache closes its oldest descriptor."""
        descriptor = cache.get(name)
        if descriptor is None:
            if len(cache) >= limit:
                os.close(cache.pop(next(iter(cache))))
            descriptor = os.open(name, flags | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=self._directory)
            cache[name] = descriptor
        return descriptor

    def _forget(self, name: str) -> None:
        """Close the cached descriptors for a name that is about to be removed or to refer to another file."""
        for cache in (self._readers, self._writers):
            if name in cache:
                os.close(cache.pop(name))


def run(job: Callable[[], None], done: Future[None]) -> None:
    """Run a job, and set the result or the exception of `done`."""
    try:
        job()
    except BaseException as error:
        done.set_exception(error)
    else:
        done.set_result(None)


def _remove(names: Sequence[str], directory: int) -> None:
    for name in names:
        with contextlib.suppress(OSError):
            os.unlink(name, dir_fd=directory)


def _try_allocate(descriptor: int, size: int) -> bool:
    """Preallocate space for a new file.  Return False if the OS or the file system does not support that."""
    if not hasattr(os, "posix_fallocate"):
        return False
    try:
        os.posix_fallocate(descriptor, 0, size)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
            raise
        return False
    return True


def _fill(descriptor: int, size: int) -> None:
    """Write zeros into a new file, and leave them cached in single pages.

    Linux caches a large write in folios of up to 2 MB, and charges a whole folio to the process for each small write
    into it.  Reading the holes first, without read-ahead, creates single pages and needs no I/O.
    """
    os.ftruncate(descriptor, size)
    if hasattr(os, "posix_fadvise"):
        with contextlib.suppress(OSError):
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    for at in range(0, size, _FILLED_AT_ONCE):
        count = min(_FILLED_AT_ONCE, size - at)
        os.pread(descriptor, count, at)
        _write(descriptor, bytes(count), at)


def _write(descriptor: int, data: bytes, at: int) -> None:
    """Write all of `data`, continuing after short writes."""
    written = os.pwrite(descriptor, data, at)
    while written < len(data):
        written += os.pwrite(descriptor, data[written:], at + written)
