"""Writes a file so that its name never stands for a part of it, not even after a loss of power."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from typing import BinaryIO

from raftplug.storage import owner
from raftplug.storage.filesystem import create, sync
from raftplug.system import sync_all


def is_special_file(path: str | os.PathLike[str]) -> bool:
    """Whether a path names a pipe, a device or anything else that a renamed file must not replace."""
    if not os.path.isfile(path):
        return os.path.exists(path)
    # A link to a descriptor, such as /dev/stdout, passes for a regular file while it is redirected to one.
    while os.path.islink(path):
        directory = os.path.realpath(os.path.dirname(path))
        if directory == os.path.realpath("/dev/fd"):
            return True
        path = os.path.join(directory, os.readlink(path))
    return False


class NewFile:
    """A file that is written under a temporary name, and then replaces whatever has its own.

    Call `open`, write, and call `complete` and `rename`; these raise OSError.  In any case, call `abandon` last.

    Attributes:
        temporary_path: where the file is until `rename`.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self.temporary_path = f"{path}.{os.urandom(4).hex()}.new"  # Not the pid, which repeats in a container.
        self._file: BinaryIO | None = None

    def open(self) -> BinaryIO:
        """Create the file, which only its owner can read."""
        self._file = open(create(self.temporary_path), "wb")  # noqa: SIM115
        return self._file

    def complete(self) -> None:
        """Make the contents durable, and close the file.  It gets the owner of the one that it will replace."""
        assert self._file is not None
        self._file.flush()
        with suppress(FileNotFoundError):
            if stat.S_ISREG((replaced := os.lstat(self._path)).st_mode):
                owner.give(self._file.fileno(), replaced)
        sync_all(self._file.fileno())
        self._file.close()

    def rename(self) -> None:
        """Give the complete file its name, durably."""
        os.replace(self.temporary_path, self._path)
        sync(os.path.dirname(os.path.abspath(self._path)))

    def abandon(self) -> None:
        """Remove the file, unless it has been renamed."""
        if self._file is not None:
            with suppress(OSError):
                self._file.close()  # Closing writes what is buffered, which may fail.
        with suppress(OSError):
            os.unlink(self.temporary_path)
