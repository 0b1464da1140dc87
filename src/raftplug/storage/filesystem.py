"""Small operations on paths and files that the storage, backups and the commands share.

They create private files, sync them, and turn an OSError into the `StorageError` that tells an operator what to do.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator, Sequence
from typing import Any, Final

from raftplug import system
from raftplug.errors import DiskFull, InvalidArgument, StorageError, StorageFailed
from raftplug.inspection.foreign import is_interrupt
from raftplug.runtime.disks import UNLIMITED, free_bytes
from raftplug.storage import owner
from raftplug.storage.inodes import NONE_LEFT, Inodes
from raftplug.storage.modes import try_chmod

DISK_FULL: Final = (errno.ENOSPC, errno.EDQUOT)
"""The error numbers of a full disk, and of an exhausted quota."""


def path_of(given: Any, what: str = "the data directory") -> str:
    """Return the absolute form of a path.

    Args:
        given: a str, bytes or os.PathLike; relative to the working directory.
        what: name of the path in error messages.

    Raises:
        InvalidArgument: `given` is not a path, or is empty.
        StorageFailed: the working directory does not exist.
    """
    try:
        path = os.fsdecode(given)
        os.fsencode(path)
    except (TypeError, ValueError):
        raise InvalidArgument(f"{what} must be a path, not {type(given).__name__}") from None
    if not path or "\0" in path:
        raise InvalidArgument(f"{what} must be a path, not {'an empty one' if not path else ascii(path)}")
    with os_errors(path, "found"):
        return os.path.abspath(path)


def exists(path: str) -> bool:
    """Return whether a path exists.  Unlike `os.path.exists`, this does not treat an inaccessible path as missing.

    Raises:
        OSError: the path is not accessible.
    """
    try:
        os.stat(path)
    except FileNotFoundError:
        return False
    return True


def missing(path: str) -> list[str]:
    """Return the directories to create for `path`, outermost first.

    Raises:
        StorageFailed: one of them is a dangling symbolic link.
        OSError: one of them is not accessible.
    """
    found: list[str] = []
    while not exists(path):
        if os.path.islink(path):
            raise StorageFailed(f"{path} is a dangling symbolic link: create the directory that it names")
        found.append(path)
        path = os.path.dirname(path)
    return found[::-1]


def names_in(directory: int) -> list[str]:
    """Return the current names in the directory with this descriptor, in no particular order.

    The directory is opened anew, since POSIX lets a listing omit the files that were created after the descriptor was
    opened.  btrfs does so, and tmpfs in some kernels.
    """
    with owner.opened(".", directory=directory) as descriptor:
        return os.listdir(descriptor)


def remove_empty(paths: Sequence[str]) -> None:
    """Remove those of the directories returned by `missing` that have been created and are empty."""
    for path in reversed(paths):
        with contextlib.suppress(OSError):
            os.rmdir(path)


def sync(path: str) -> None:
    """Sync a file, or the entries of a directory, to the disk.

    Raises:
        OSError: the sync failed; the data may not be durable.
    """
    if system.IS_POSIX:  # Windows cannot open a directory.
        with owner.opened(path, os.O_RDONLY) as descriptor:
            system.sync_all(descriptor)


def create(path: str, directory: int | None = None) -> int:
    """Create a file with mode 600, independent of the umask; return a descriptor open for writing.

    If the file system refuses chmod, the file keeps the mode that the file system gave it: see `modes`.

    Args:
        path: the path of the file.
        directory: a directory descriptor that `path` is relative to.  If given, a file created by root gets that
            directory's owner: see `owner`.

    Raises:
        OSError: the file exists, or cannot be created.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory)
    try:
        if system.IS_POSIX:
            try_chmod(descriptor, 0o600)
        if directory is not None:
            owner.inherit(descriptor, directory)
    except BaseException:
        os.close(descriptor)
        with contextlib.suppress(OSError):
            os.unlink(path, dir_fd=directory)
        raise
    return descriptor


def read_hint(path: str, size: int) -> bytes:
    """Return up to `size` bytes of an optional file.  The result is empty if it is unreadable, a symlink or a pipe."""
    with contextlib.suppress(OSError), owner.opened(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK) as descriptor:
        return os.read(descriptor, size)
    return b""


@contextlib.contextmanager
def room(directory: str, size: int, what: str) -> Iterator[None]:
    """Check that a directory has `size` bytes free, then run the block that writes them.

    Raises:
        DiskFull: before or during the block; the message says how many bytes are needed, and for what.
    """

    def full(free: int) -> DiskFull:
        if Inodes.of(directory).are_exhausted():
            return DiskFull(f"{directory}: nothing was changed, since {NONE_LEFT}")
        text = f"{directory}: {size:,} bytes are needed for {what}"
        if free != UNLIMITED:
            text += f", {free:,} are free"
        return DiskFull(f"{text}: nothing was changed, make room for it")

    free = free_bytes(directory)
    if free < size:
        raise full(free)
    try:
        yield
    except DiskFull:
        raise full(free) from None
    except OSError as error:
        if error.errno not in DISK_FULL:
            raise
        raise full(free) from None


@contextlib.contextmanager
def os_errors(where: str, done: str) -> Iterator[None]:
    """Convert an OSError in the block to DiskFull or StorageFailed.

    Args:
        where: the path of the file.
        done: completes the sentence "`where` could not be ...", such as "read".
    """
    try:
        yield
    except OSError as error:
        if is_interrupt(error):  # Raised by the application's signal handler, not by the disk.
            raise
        raise os_error(error, where, done) from None


def os_error(error: OSError, where: str, done: str) -> StorageError:
    """Return the DiskFull or StorageFailed for an OSError: see `os_errors`."""
    if error.errno in DISK_FULL:
        if Inodes.of(where).are_exhausted():
            return DiskFull(f"{where}: nothing was written, since {NONE_LEFT}")
        return DiskFull(f"{where}: no space left on the disk, nothing was written: free some space")
    reason = error.strerror or str(error)
    if error.errno == errno.EIO:
        return StorageFailed(f"{where} could not be {done} ({reason}): check the disk")
    return StorageFailed(f"{where} could not be {done} ({reason}): check its path and permissions")
