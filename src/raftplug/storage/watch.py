"""Detects that another process has changed the data directory of a running node.

The directory's lock only keeps out other nodes.  An operator or a cleanup job can still delete, move, replace, truncate
or overwrite its files.  The node would go on writing through its open descriptors, and acknowledge entries that no
restart could find.  So it compares what `stat` says of the paths with what it said after the node's own last write.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from raftplug.errors import StorageFailed
from raftplug.storage.directory import Directory, identity_of
from raftplug.storage.filesystem import os_error
from raftplug.storage.opening import FILE_NAME

_REMEDY: Final = (
    "stop that process, move back what it has moved, but no older copy, and restart the node, "
    "which repairs the damage or says what to do"
)


class _FileState(NamedTuple):
    """What `stat` says of a file.  `identity` is its device and inode."""

    identity: tuple[int, int]
    size: int
    modified_ns: int


class Watch:
    """Watches a locked directory, and the files in it that the node is writing to.

    Attributes:
        knows_times: whether the noted times of modification still hold.  Clear it after a write that `note` does not
            follow: the next `verify` then compares only identities and sizes, which the node's writes do not change.
        accepts_truncation: is given the name of a file that was truncated, and returns whether it will be repaired.
    """

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._noted: dict[str, _FileState] = {}
        self.knows_times = True
        self.accepts_truncation: Callable[[str], bool] = lambda name: False

    def note(self, names: Sequence[str]) -> None:
        """Watch these files from now on, in their present state.  Call it after this process has written to them.

        Raises:
            StorageFailed: a path refers to another file than before, so written data may be lost.
        """
        states = self._stat(names)
        for name, before in self._noted.items():
            if name in states and states[name].identity != before.identity:
                raise self._changed(name, "replaced")
        self._remember(states)

    def verify(self) -> None:
        """Check that no other process has changed the directory and its files since `note`.  Any thread; about 10 µs.

        Raises:
            StorageFailed: a directory or file was deleted, moved, replaced, truncated, or written to.
        """
        states = self._stat(self._noted)
        for name, before in self._noted.items():
            now = states[name]
            if now.identity != before.identity:
                raise self._changed(name, "replaced")
            if now.size < before.size:
                if not self.accepts_truncation(name):
                    raise self._changed(name, "cut off")
            elif now.size > before.size or (self.knows_times and now.modified_ns != before.modified_ns):
                raise self._changed(name, "written to")
        self._remember(states)

    def _remember(self, states: dict[str, _FileState]) -> None:
        """Note the states, in which a segment file keeps the size that it was created with.

        If the size after a truncation became the right one, the node's next write would look like a foreign one.
        """
        for name, before in self._noted.items():
            if name in states and name != FILE_NAME:  # A repair does change the size of that file.
                states[name] = states[name]._replace(size=before.size)
        self._noted = states
        self.knows_times = True

    def _stat(self, names: Iterable[str]) -> dict[str, _FileState]:
        """Return the state of each file, after checking that the directory's path still leads to the locked one."""
        directory = self._directory
        name = ""  # The directory itself.
        try:
            if identity_of(os.stat(directory.path)) != directory.identity:
                raise self._changed("", "replaced")
            states = {}
            for name in names:
                status = os.stat(name, dir_fd=directory.descriptor)
                states[name] = _FileState(identity_of(status), status.st_size, status.st_mtime_ns)
        except (FileNotFoundError, NotADirectoryError):
            raise self._changed(name, "deleted or moved") from None
        except OSError as error:
            raise os_error(error, os.path.join(directory.path, name), "looked at") from None
        return states

    def _changed(self, name: str, how: str) -> StorageFailed:
        path = os.path.join(self._directory.path, name) if name else self._directory.path
        return StorageFailed(f"{path} was {how} by another process while it was in use: {_REMEDY}")
