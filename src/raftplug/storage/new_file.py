"""Writes a file atomically: its name never refers to partial contents, even after a power failure."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

from raftplug.storage import owner
from raftplug.storage.filesystem import create, sync
from raftplug.storage.modes import warn_if_readable
from raftplug.system import sync_all


def is_special_file(path: str | os.PathLike[str]) -> bool:
    """Return whether a path is a pipe, a device, or anything else that must not be replaced by renaming a file."""
    if not os.path.isfile(path):
        return os.path.exists(path)
    # A link to a file descriptor, such as /dev/stdout, looks like a regular file while it is redirected to one.
    while os.path.islink(path):
        directory = os.path.realpath(os.path.dirname(path))
        if directory == os.path.realpath("/dev/fd"):
            return True
        path = os.path.join(directory, os.readlink(path))
    return False


class NewFile:
    """A file that is written under a temporary name, and then renamed to `path`, replacing any existing file.

    Call `open`, write the contents, and then call `complete` and `rename`; these may raise OSError.  Always call
    `abandon` last, even after a success.

    Attributes:
        temporary_path: where the file is until `rename`.
    """

    def __init__(self, path: str, shown: str = "") -> None:
        """Choose a random temporary name next to `path`.  No file is created until `open`.

        `shown` replaces the path in the warning that others can read the file, which is logged once for each name.
        """
        self._path = path
        self._shown = shown or path
        # The suffix is random, because process ids repeat in containers.
        self.temporary_path = f"{path}.{os.urandom(4).hex()}.new"
        self._file: BinaryIO | None = None

    def open(self) -> BinaryIO:
        """Create and open the temporary file, readable only by its owner.  Warn if the file system prevents that."""
        self._file = open(create(self.temporary_path), "wb")  # noqa: SIM115
        warn_if_readable(self._file.fileno(), self._shown)
        return self._file

    def complete(self) -> None:
        """Make the contents durable, and close the file.  If it will replace a file, it gets that file's owner."""
        assert self._file is not None
        self._file.flush()
        with suppress(FileNotFoundError):
            if stat.S_ISREG((replaced := os.lstat(self._path)).st_mode):
                owner.give(self._file.fileno(), replaced)
        sync_all(self._file.fileno())
        self._file.close()

    def rename(self) -> None:
        """Rename the completed file to its final path, and make the rename durable."""
        os.replace(self.temporary_path, self._path)
        sync(os.path.dirname(os.path.abspath(self._path)))

    def abandon(self) -> None:
        """Remove the file, unless it has been renamed."""
        if self._file is not None:
            with suppress(OSError):
                self._file.close()  # Closing writes what is buffered, which may fail.
        with suppress(OSError):
            os.unlink(self.temporary_path)


@contextmanager
def new_file(path: str, shown: str = "") -> Iterator[BinaryIO]:
    """Yield a file that only its owner can read.  It durably replaces `path` if the block succeeds."""
    new = NewFile(path, shown)
    try:
        yield new.open()
        new.complete()
        new.rename()
    finally:
        new.abandon()
