"""Detects that another process has changed the data directory of a running node.

The directory's lock only keeps out other nodes.  An operator or a cleanup job can still delete, move, replace, truncate
or overwrite its files.  The node would keep writing through its open descriptors, and acknowledge entries that no
restart could find.  So it compares the current `stat` of the paths with their `stat` after the node's last write.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from raftplug.errors import StorageFailed
from raftplug.storage.directory import Directory, identity_of
from raftplug.storage.filesystem import os_error
from raftplug.storage.journal.opening import FILE_NAME

_REMEDY: Final = (
    "stop that process, move back what it has moved, but no older copy, and restart the node, "
    "which repairs the damage or says what to do"
)


class _FileState(NamedTuple):
    """The relevant parts of a file's `stat` result.  `identity` is its device and inode."""

    identity: tuple[int, int]
    size: int
    modified_ns: int


class Watch:
    """Watches a locked directory, and the files in it that the node is writing to.

    Attributes:
        knows_times: whether the recorded modification times are still valid.  Clear it after a write that is not
            followed by `note`.  The next `verify` then compares only identities and sizes, which the node's writes do
            not change.
        accepts_truncation: called with the name of a truncated file; returns whether the file will be repaired.
    """

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._noted: dict[str, _FileState] = {}
        self.knows_times = True
        self.accepts_truncation: Callable[[str], bool] = lambda name: False

    def note(self, names: Sequence[str]) -> None:
        """Record the current state of these files, and watch them from now on.  Call this after writing to them.

        Raises:
            StorageFailed: a path now refers to a different file, so written data may be lost.
        """
        states = self._stat(names)
        for name, before in self._noted.items():
            if name in states and states[name].identity != before.identity:
                raise self._changed(name, "replaced")
        self._remember(states)

    def verify(self) -> None:
        """Check that no other process has changed the directory or its files since `note`.

        Thread-safe.  Takes about 10 µs.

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
        """Record the files' states, but keep each segment file's original size.

        If a truncated size were recorded, the node's next write would enlarge the file and look like a write by another
        process.
        """
        for name, before in self._noted.items():
            if name in states and name != FILE_NAME:  # A repair may change the size of the format file.
                states[name] = states[name]._replace(size=before.size)
        self._noted = states
        self.knows_times = True

    def _stat(self, names: Iterable[str]) -> dict[str, _FileState]:
        """Return the state of each file, after checking that the path still leads to the locked directory."""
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
