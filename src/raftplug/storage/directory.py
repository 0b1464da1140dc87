"""A data directory: locked by one process, watched for changes by others, private to its user.

The lock is `flock` on the directory and on the database file in it, so it cannot be deleted separately from the data.
Two paths to one directory, or a hard link to its database file, find the same lock.  `flock` does not prevent every
change: `verify` detects a directory or file that another process deleted, moved, replaced, truncated or wrote to.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from raftplug import system
from raftplug._util.foreign import is_interrupt
from raftplug._util.forks import follow
from raftplug.errors import DirectoryInUse, DiskFull, InvalidArgument, StorageError, StorageFailed
from raftplug.storage import owner

_logger = logging.getLogger("raftplug")
PID_NAME: Final = "pid"
"""The file with the pid of the process that holds the directory, for error messages; it is not a lock."""
OUTCOMES_NAME: Final = "outcomes"
"""The file with the record of outcomes."""
PLACE_NAME: Final = "place"
"""The file that tells where the last node on the directory ran."""
RESIDENCE_NAME: Final = "residence"
"""The file that tells under which prefix the directory has worked, and under which it was refused."""
SCRUBBED_NAME: Final = "scrubbed"
"""The file that tells when the last scrub ended."""
_FULL: Final = (errno.ENOSPC, errno.EDQUOT)
_OTHERS: Final = 0o077  # Permission bits of other users.
_RESTORE: Final = (
    "stop that process, move back what it has moved, but no older copy, and restart the node, "
    "which repairs the damage or says what to do"
)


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
    """Return whether a path exists; os.path.exists also returns False for a path that is not accessible.

    Raises:
        OSError: the path is not accessible.
    """
    try:
        os.stat(path)
    except FileNotFoundError:
        return False
    return True


def parts(names: Iterable[str], database: str) -> set[str]:
    """Return the names that a node created, without the temporary database file of an unfinished bootstrap."""
    unfinished = database + ".new"
    return {n for n in names if n == PID_NAME or (n.startswith(database) and not n.startswith(unfinished))}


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


def remove_empty(paths: Sequence[str]) -> None:
    """Remove the created directories among those that `missing` returned, if they are empty."""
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

    Args:
        path: of the file; relative to `directory`, a descriptor, if that is given.  Then a file that
            root creates gets the directory's owner.

    Raises:
        OSError: the file exists, or cannot be created.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory)
    if system.IS_POSIX:
        os.fchmod(descriptor, 0o600)
    if directory is not None:
        owner.inherit(descriptor, directory)
    return descriptor


def read_hint(path: str, size: int) -> bytes:
    """Return the first bytes of a file; none if it is missing or unreadable, a symbolic link or a pipe."""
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
        text = f"{directory}: {size:,} bytes are needed for {what}, {free:,} are free"
        return DiskFull(f"{text}: nothing was changed, make room for it")

    free = shutil.disk_usage(directory).free
    if free < size:
        raise full(free)
    try:
        yield
    except DiskFull:
        raise full(free) from None
    except OSError as error:
        if error.errno not in _FULL:
            raise
        raise full(free) from None


@contextlib.contextmanager
def os_errors(where: str, done: str) -> Iterator[None]:
    """Convert an OSError to DiskFull or StorageFailed; `done` is the operation on the file `where`, as a participle."""
    try:
        yield
    except OSError as error:
        if is_interrupt(error):
            raise
        raise os_error(error, where, done) from None


def os_error(error: OSError, where: str, done: str) -> StorageError:
    """Return the DiskFull or StorageFailed for an OSError: see `os_errors`."""
    if error.errno in _FULL:
        return DiskFull(f"{where}: no space left on the disk, nothing was written: free some space")
    reason = error.strerror or str(error)
    if error.errno == errno.EIO:
        return StorageFailed(f"{where} could not be {done} ({reason}): check the disk")
    return StorageFailed(f"{where} could not be {done} ({reason}): check its path and permissions")


_Seen = tuple[int, int, int, int]
"""The state of a file at the last check: device, inode, size, and time of modification in ns."""


def _identity_of(status: os.stat_result) -> tuple[int, int]:
    """Device and inode of a file."""
    return status.st_dev, status.st_ino


class Directory:
    """A data directory and its lock.

    All methods except `verify` and `note` raise OSError if the disk or the permissions fail.

    Args:
        path: absolute path of the directory.
        name: name of the database file in it.
    """

    def __init__(self, path: str, name: str) -> None:
        system.require_posix()
        self.path = path
        self.file = os.path.join(path, name)
        self._name = name
        self._place = self._database = self._lock_file = -1
        self._is = (-1, -1)  # Device and inode.
        self._seen: dict[str, _Seen] = {}
        self.accepts_cut: Callable[[str], bool] = lambda name: False
        """Is told of a file that was truncated, and returns whether it will be repaired."""
        self.knows_times = True
        """False once this process has written to the files since `note`: the next `verify` ignores their times."""
        self._made: list[str] = []
        follow(self)

    # -------------------------------------------------------------------- lock

    def lock(self) -> bool:
        """Lock the directory; return False if it does not exist.

        Raises:
            DirectoryInUse: another process, or another object in this process, holds the lock.
            StorageFailed: root must not follow a symbolic link in the path.
        """
        owner.refuse_planted(self.path)
        if not exists(self.path):
            return False
        place = self._locked(os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        self._is = _identity_of(os.fstat(place))
        self._place = place
        if _identity_of(os.stat(self.path)) != self._is:
            raise DirectoryInUse(f"{self.path} was moved while it was opened: start again")
        return True

    def hold(self) -> None:
        """Lock the existing database file as well: another directory may have a hard link to it.

        Raises:
            DirectoryInUse: as `lock`.
        """
        database = self._locked(os.open(self.file, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC))
        before, self._database = self._database, database
        if before >= 0:
            os.close(before)

    def hold_lock_file(self, name: str) -> None:
        """Lock the file that is the lock of format 2 and holds its owner's pid; create it if it is missing.

        Raises:
            DirectoryInUse: as `lock`.
        """
        if self._lock_file < 0:
            flags = os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
            self._lock_file = self._locked(os.open(name, flags, 0o600, dir_fd=self._place), name)
            owner.inherit(self._lock_file, self._place)

    def _locked(self, descriptor: int, pid_name: str = PID_NAME) -> int:
        """Lock the file or directory of a descriptor, and return the descriptor; close it if that fails."""
        try:
            system.lock(descriptor)
        except BlockingIOError:
            os.close(descriptor)
            text = f"{self.path} is in use by {self._holder(pid_name)}"
            raise DirectoryInUse(f"{text}: stop it, or give this node a directory of its own") from None
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    def _holder(self, pid_name: str) -> str:
        pid = read_hint(os.path.join(self.path, pid_name), 20).decode("ascii", "replace").strip()
        return f"the process with pid {pid}" if pid.isdigit() else "another process"

    def tell_pid(self) -> None:
        """Write the pid of this process into the directory."""
        with contextlib.suppress(OSError):  # Only error messages use it.
            with contextlib.suppress(FileNotFoundError):
                os.unlink(PID_NAME, dir_fd=self._place)
            descriptor = create(PID_NAME, self._place)
            try:
                os.write(descriptor, b"%d\n" % os.getpid())
            finally:
                os.close(descriptor)

    def release(self) -> None:
        """Release the locks.  May be called again.

        The file `pid` stays, empty: it tells a directory that lost its database after a clean stop from a new one.
        """
        if self._place >= 0 and self._seen:
            with contextlib.suppress(OSError):
                os.close(os.open(PID_NAME, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW, dir_fd=self._place))
        self.forked()

    close = release

    def forked(self) -> None:
        """Close the descriptors and change no file: a forked child must not alter its parent's directory."""
        place, self._place = self._place, -1
        database, self._database = self._database, -1
        lock_file, self._lock_file = self._lock_file, -1
        for descriptor in (lock_file, database, place):
            if descriptor >= 0:
                os.close(descriptor)

    # ------------------------------------------------------------------- parts

    @property
    def descriptor(self) -> int:
        """The descriptor of the directory; -1 if it is not locked."""
        return self._place

    def parts(self) -> set[str]:
        """Return the names that a node created in the directory: see the function `parts`."""
        return parts(os.listdir(self._place), self._name) if self._place >= 0 else set()

    def make(self) -> None:
        """Create the directory and its missing parents, and lock it; no effect if it is locked already.

        Raises:
            DirectoryInUse: as `lock`.
        """
        if self._place >= 0:
            return
        owner.refuse_planted(self.path)
        for path in missing(self.path):
            with contextlib.suppress(FileExistsError):
                owner.make_directory(path)
                self._made.append(path)
                sync(os.path.dirname(path))
        if not self.lock():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))

    def unmake(self) -> None:
        """Remove the database files, and the directories that `make` created and locked."""
        for name in os.listdir(self._place):
            if name.startswith(self._name):
                os.unlink(name, dir_fd=self._place)
        remove_empty(self._made)

    def tighten(self) -> None:
        """Remove other users' permissions from the node's files, and from the directory if it holds no other files.

        A directory with other files, or of another user, keeps its mode, and a warning is logged.
        """
        for name in self.parts():
            with contextlib.suppress(FileNotFoundError):
                found = os.lstat(name, dir_fd=self._place)
                if stat.S_ISREG(found.st_mode) and found.st_mode & _OTHERS:
                    with owner.opened(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, self._place) as descriptor:
                        os.fchmod(descriptor, 0o600)
                    _logger.warning("%s: other users could read it; its mode is 600 now", os.path.join(self.path, name))
        mode = stat.S_IMODE(os.fstat(self._place).st_mode)
        if not mode & _OTHERS:
            return
        own = {"machines", OUTCOMES_NAME, PLACE_NAME, RESIDENCE_NAME, SCRUBBED_NAME}
        if set(os.listdir(self._place)) - own == self.parts():
            with contextlib.suppress(PermissionError):
                os.fchmod(self._place, 0o700)
                _logger.warning("%s: other users could open it (mode %o); its mode is 700 now", self.path, mode)
                return
        _logger.warning("%s: other users can open it (mode %o): give the node a directory of its own", self.path, mode)

    # ------------------------------------------------------------------- watch

    def note(self, names: Sequence[str]) -> None:
        """Record the current state of files, after this process has written to them.

        Raises:
            StorageFailed: a path refers to another file than before, so written data may be lost.
        """
        seen = self._look(names)
        for name, before in self._seen.items():
            if name in seen and seen[name][:2] != before[:2]:
                raise self._changed(name, "replaced")
        self._seen, self.knows_times = seen, True

    def verify(self) -> None:
        """Check that no other process has changed the directory and its files since `note`.  Any thread; about 10 µs.

        Raises:
            StorageFailed: a directory or file was deleted, moved, replaced, truncated, or written to.
        """
        seen = self._look(self._seen)
        for name, before in self._seen.items():
            now = seen[name]
            if now[:3] != before[:3] or (now != before and self.knows_times):
                replaced, cut = now[:2] != before[:2], now[2] < before[2]
                if cut and not replaced and self.accepts_cut(name):
                    continue
                raise self._changed(name, "replaced" if replaced else "cut off" if cut else "written to")
        self._seen, self.knows_times = seen, True

    def _look(self, names: Iterable[str]) -> dict[str, _Seen]:
        name = ""
        try:
            if _identity_of(os.stat(self.path)) != self._is:
                raise self._changed("", "replaced")
            seen = {}
            for name in names:
                status = os.stat(name, dir_fd=self._place)
                seen[name] = status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns
        except (FileNotFoundError, NotADirectoryError):
            raise self._changed(name, "deleted or moved") from None
        except OSError as error:
            raise os_error(error, os.path.join(self.path, name), "looked at") from None
        return seen

    def _changed(self, name: str, how: str) -> StorageFailed:
        path = os.path.join(self.path, name) if name else self.path
        return StorageFailed(f"{path} was {how} by another process while it was in use: {_RESTORE}")
