"""A node's data directory: how it is created, locked by one process, and kept private to its user.

Two processes that shared a directory would act as the same voter.  To prevent that, a process takes `flock` on the
directory itself and on the database file in it.  A separate lock file would be weaker, since it could be deleted while
the data remains.  Locking the data itself also covers two paths to one directory, and a hard link to its database file.
`watch` detects changes by other processes, which a lock cannot prevent.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import stat
from collections.abc import Iterable
from typing import Final

from raftplug import system
from raftplug.errors import DirectoryInUse
from raftplug.runtime.forks import follow
from raftplug.storage import owner
from raftplug.storage.filesystem import create, exists, missing, names_in, read_hint, remove_empty, sync
from raftplug.storage.modes import try_chmod, warn_if_readable

_logger = logging.getLogger("raftplug")
PID_NAME: Final = "pid"
"""The file with the pid of the process that holds the directory; empty after a graceful shutdown.  It is not a lock."""
OUTCOMES_NAME: Final = "outcomes"
"""The file with the outcome record."""
PLACE_NAME: Final = "place"
"""The file that records where the directory was last used, to distinguish a restart from a copy."""
RESIDENCE_NAME: Final = "residence"
"""The file that records the prefix under which the directory last ran, and the prefix under which it was refused."""
SCRUBBED_NAME: Final = "scrubbed"
"""The file that records when the last scrub ended."""
SPOOL_NAME: Final = "unarchived"
"""The folder in which entries wait for the archive."""
_OTHERS: Final = 0o077  # Permission bits of other users.
_PID_BYTES: Final = 20


def parts(names: Iterable[str], database: str) -> set[str]:
    """Return the file names that show that a node has used a directory: `pid`, and the finished database files."""
    unfinished = database + ".new"
    return {n for n in names if n == PID_NAME or (n.startswith(database) and not n.startswith(unfinished))}


def identity_of(status: os.stat_result) -> tuple[int, int]:
    """Return a file's device and inode, which distinguish it from another file that later takes its path."""
    return status.st_dev, status.st_ino


class Directory:
    """A data directory and its lock.  The methods raise OSError on disk or permission errors.

    Args:
        path: the absolute path of the directory.
        name: the name of the *database file* in it.  The database's other file names start with this name.

    Attributes:
        file: the path of the database file.
        descriptor: the directory's file descriptor; -1 unless the directory is locked.
        identity: the device and inode of the locked directory.
    """

    def __init__(self, path: str, name: str) -> None:
        system.require_posix()
        self.path = path
        self.file = os.path.join(path, name)
        self._name = name
        self.descriptor = -1
        self.identity = (-1, -1)
        self._database = -1  # This descriptor and the next hold the other two locks.
        self._lock_file = -1
        self._is_in_use = False
        self._made: list[str] = []  # The directories that `make` has created.
        # Have `forked` called in a forked child, which would otherwise keep the locks after its parent exits.
        follow(self)

    # -------------------------------------------------------------------- lock

    def lock(self) -> bool:
        """Lock the directory; return False if it does not exist.

        Raises:
            DirectoryInUse: another process, or another object in this process, holds the lock.
            StorageFailed: the process runs as root, and the path contains a symbolic link that root must not follow.
        """
        owner.refuse_planted(self.path)
        if not exists(self.path):
            return False
        descriptor = self._locked(os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        self.identity = identity_of(os.fstat(descriptor))
        self.descriptor = descriptor
        if identity_of(os.stat(self.path)) != self.identity:
            raise DirectoryInUse(f"{self.path} was moved while it was opened: start again")
        return True

    def hold(self) -> None:
        """Lock the existing database file as well: another directory may have a hard link to it.

        Raises:
            DirectoryInUse: see `lock`.
        """
        database = self._locked(os.open(self.file, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC))
        before = self._database
        self._database = database
        if before >= 0:
            os.close(before)

    def hold_lock_file(self, name: str) -> None:
        """Also take the lock used by release 0.1.0: a file that contains its holder's pid.  Create the file if missing.

        Raises:
            DirectoryInUse: see `lock`.
        """
        if self._lock_file < 0:
            flags = os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
            self._lock_file = self._locked(os.open(name, flags, 0o600, dir_fd=self.descriptor), name)
            owner.inherit(self._lock_file, self.descriptor)

    def _locked(self, descriptor: int, pid_name: str = PID_NAME) -> int:
        """Lock an open file or directory, and return its descriptor.  Close the descriptor if locking fails."""
        try:
            system.lock(descriptor)
        except BlockingIOError:
            os.close(descriptor)
            text = f"{self.path} is in use by {self._holder(pid_name)}"
            raise DirectoryInUse(f"{text}: stop it, or use a different data directory") from None
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    def _holder(self, pid_name: str) -> str:
        pid = read_hint(os.path.join(self.path, pid_name), _PID_BYTES).decode("ascii", "replace").strip()
        if pid == str(os.getpid()):  # For example, a rerun notebook cell.  Not certain: containers can have equal pids.
            return f"the process with pid {pid}, which seems to be this one (an earlier Node that lacks its `stop()`)"
        return f"the process with pid {pid}" if pid.isdigit() else "another process"

    def mark_in_use(self) -> None:
        """Make the directory private, and write this process's pid file.  Call this once startup has succeeded."""
        self._is_in_use = True
        self._make_private()
        with contextlib.suppress(OSError):  # The pid file is optional.
            with contextlib.suppress(FileNotFoundError):
                os.unlink(PID_NAME, dir_fd=self.descriptor)
            descriptor = create(PID_NAME, self.descriptor)
            try:
                os.write(descriptor, b"%d\n" % os.getpid())
            finally:
                os.close(descriptor)

    def release(self) -> None:
        """Release the locks.  Safe to call more than once.

        The `pid` file is emptied but not deleted.  It distinguishes a new directory from one that lost its database
        after a graceful shutdown.
        """
        if self.descriptor >= 0 and self._is_in_use:
            with contextlib.suppress(OSError):
                os.close(os.open(PID_NAME, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW, dir_fd=self.descriptor))
        self.forked()

    close = release

    def forked(self) -> None:
        """Close the descriptors without changing any file: a forked child must not alter its parent's directory."""
        descriptors = (self._lock_file, self._database, self.descriptor)
        self._lock_file = -1
        self._database = -1
        self.descriptor = -1
        for descriptor in descriptors:
            if descriptor >= 0:
                os.close(descriptor)

    # ----------------------------------------------------------------- content

    def parts(self) -> set[str]:
        """Return the file names that show that a node has used this directory: see the function `parts`."""
        return parts(names_in(self.descriptor), self._name) if self.descriptor >= 0 else set()

    def make(self) -> None:
        """Create the directory and its missing parents, and lock it; no effect if it is locked already.

        Raises:
            DirectoryInUse: see `lock`.
        """
        if self.descriptor >= 0:
            return
        owner.refuse_planted(self.path)
        for path in missing(self.path):
            with contextlib.suppress(FileExistsError):
                owner.make_directory(path)
                self._made.append(path)
                sync(os.path.dirname(path))  # Otherwise a power loss could drop the directory and its synced files.
        if not self.lock():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))

    def unmake(self) -> None:
        """Remove the database files, and the directories that `make` created and locked."""
        if self._database >= 0:  # On NFS and FUSE, an open file would keep its directory from being removed.
            database, self._database = self._database, -1
            os.close(database)
        for name in names_in(self.descriptor):
            if name.startswith(self._name):
                os.unlink(name, dir_fd=self.descriptor)
        remove_empty(self._made)

    def _make_private(self) -> None:
        """Remove other users' permissions from the node's files, and from the directory if it holds no other files.

        A directory that holds other files or belongs to another user keeps its mode, and a warning is logged.  The
        same goes for files whose mode cannot be changed.
        """
        for name in self.parts():
            with contextlib.suppress(FileNotFoundError):
                found = os.lstat(name, dir_fd=self.descriptor)
                if stat.S_ISREG(found.st_mode) and found.st_mode & _OTHERS:
                    self._make_file_private(name)
        mode = stat.S_IMODE(os.fstat(self.descriptor).st_mode)
        if not mode & _OTHERS:
            return
        own = {"machines", OUTCOMES_NAME, PLACE_NAME, RESIDENCE_NAME, SCRUBBED_NAME, SPOOL_NAME}
        if set(names_in(self.descriptor)) - own == self.parts():
            try_chmod(self.descriptor, 0o700)
            if not os.fstat(self.descriptor).st_mode & _OTHERS:
                _logger.warning("%s: other users could open it (mode %o); its mode is 700 now", self.path, mode)
                return
        _logger.warning("%s: other users can open it (mode %o): give the node a directory of its own", self.path, mode)

    def _make_file_private(self, name: str) -> None:
        with owner.opened(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, self.descriptor) as descriptor:
            try_chmod(descriptor, 0o600)
            if os.fstat(descriptor).st_mode & _OTHERS:
                warn_if_readable(descriptor, f"the files in {self.path}")
            else:
                _logger.warning("%s: other users could read it; its mode is 600 now", os.path.join(self.path, name))
