"""Makes it safe for root to write in a data directory that belongs to another user.

An operator may run a command such as `raftplug restore` as root, while the node runs as a service user.  That has two
dangers.  First, the node could not read files that root creates, so their owner is changed to the service user.
Second, that user could plant a symbolic link that leads root to somebody else's files, so such links are refused.

Ownership is changed only through a descriptor that was opened without following links, so the directory's owner cannot
exploit a race to make root give away a different file.  A process that does not run as root changes no owners and
refuses no links.
"""

from __future__ import annotations

import contextlib
import logging
import os
import stat
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

from raftplug.errors import StorageFailed
from raftplug.storage.modes import try_chmod
from raftplug.system import IS_POSIX, is_root

_DATABASES: Final = ("raftplug.journal", "raftplug.sqlite3")  # The database files of directory formats 3 and 2.
_MAX_LINKS: Final = 40  # In one path; Linux follows no more.
# Flags to open a directory entry itself: do not follow a symbolic link, and do not wait for a pipe's writer.
_ENTRY: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK if IS_POSIX else os.O_RDONLY


def inherit(descriptor: int, directory: int) -> None:
    """When running as root, give a new file the owner of its directory.

    If root owns the directory, as with a mount point, use the owner of the database file instead.
    """
    if is_root():
        give(descriptor, _owner(directory))


def service_user(data_dir: str) -> os.stat_result | None:
    """Return a stat result with the owner for files that root creates outside a data directory, to pass as `model`.

    Return None if such files should keep their owner.
    """
    with contextlib.suppress(OSError), opened(data_dir) as directory:
        model = _owner(directory)
        if model.st_uid != 0:
            return model
    return None


def _owner(directory: int) -> os.stat_result:
    """Return the stat result of the directory or database file whose owner new files in `directory` should get."""
    own = os.fstat(directory)
    if own.st_uid == 0 and not own.st_mode & stat.S_ISVTX:  # In a sticky directory like /tmp, anybody may add a file.
        for name in _DATABASES:
            with contextlib.suppress(FileNotFoundError):
                return os.lstat(name, dir_fd=directory)
    return own


def give(descriptor: int, model: os.stat_result) -> None:
    """When running as root, give a root-owned file or directory the owner of `model`.

    A file with a second hard link is skipped, since that link may be somewhere else.
    """
    if not is_root() or model.st_uid == 0:
        return
    own = os.fstat(descriptor)
    if own.st_uid == 0 and (own.st_nlink == 1 or stat.S_ISDIR(own.st_mode)):
        try:
            os.fchown(descriptor, model.st_uid, model.st_gid)
        except OSError as error:  # A container without CAP_CHOWN, or a file system without owners.
            _warn(model.st_uid, error.strerror)


@cache
def _warn(user: int, reason: str | None) -> None:
    """Log a failed change of owner, once for each user and reason."""
    logging.getLogger("raftplug").warning(
        "new files belong to root, and not to user %d: chown: %s; give them to that user before the node runs as it",
        user,
        reason,
    )


def make_directory(path: str, model: os.stat_result | None = None) -> None:
    """Create a directory with mode 700, independent of the umask, unless the file system refuses chmod.

    When running as root, give it the owner of `model`, or else the owner that `inherit` would choose.

    Raises:
        OSError: the directory exists, or cannot be created.
    """
    if not is_root():
        os.mkdir(path, 0o700)
        try_chmod(path, 0o700)
        return
    above, name = os.path.split(path)
    with opened(above) as parent:
        os.mkdir(name, 0o700, dir_fd=parent)
        with opened(name, _ENTRY | os.O_DIRECTORY, parent) as made:
            try_chmod(made, 0o700)
            give(made, model or _owner(parent))


def inherit_below(path: str) -> None:
    """Apply `inherit` to a directory tree that other code has written.  Does not follow links, and never raises."""
    if not is_root():
        return
    with contextlib.suppress(OSError), opened(os.path.dirname(path)) as parent:
        model = _owner(parent)
        if model.st_uid == 0:
            return
        for _, _, names, directory in os.fwalk(os.path.basename(path), dir_fd=parent):
            give(directory, model)
            for name in names:
                with contextlib.suppress(OSError), opened(name, _ENTRY, directory) as file:
                    give(file, model)


def refuse_planted(path: str, *, below: bool = False) -> None:
    """When running as root, refuse a path that leads through a user's symlink to something that user does not own.

    Args:
        path: an absolute path, which need not exist.
        below: also check all links in the directory and its subdirectories.

    Raises:
        StorageFailed: there is such a link.
    """
    if not is_root():
        return
    for link, user in _links(path):
        target = Path(os.path.realpath(path))
        if user != 0 and user != _nearest_existing(target).stat().st_uid:
            raise StorageFailed(
                f"{link} is a symbolic link of user {user}, and leads to {target}, which is not that user's, so root "
                "does not follow it: remove it, or accept it with `chown -h root`"
            )
    if below:
        for directory, subdirectories, files in os.walk(path):
            for name in (*subdirectories, *files):
                if os.path.islink(inner := os.path.join(directory, name)):
                    refuse_planted(inner)


def _nearest_existing(path: Path) -> Path:
    """Return the path if it exists, and otherwise its nearest existing ancestor."""
    return next(filter(os.path.exists, (path, *path.parents)))


def _links(path: str) -> Iterator[tuple[str, int]]:
    """Yield each symbolic link that the system follows for a path, with its owner."""
    left = Path(path)
    for _ in range(_MAX_LINKS):
        link = next(filter(os.path.islink, (*reversed(left.parents), left)), None)
        if link is None:
            return
        yield str(link), link.lstat().st_uid
        left = link.parent / link.readlink() / left.relative_to(link)


@contextlib.contextmanager
def opened(path: str, flags: int | None = None, directory: int | None = None) -> Iterator[int]:
    """Open a descriptor for a `with` block.  Opens a directory by default.  `path` may be relative to `directory`."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY if flags is None else flags, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
