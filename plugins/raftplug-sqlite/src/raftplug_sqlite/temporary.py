"""Chooses the directory for temporary files, and names it in errors.

A write runs on every replica, so a temporary directory that is missing or small would stop all of them.  Writes
therefore use the data directory, which must be writable anyway.  Queries use the system's temporary directory: a query
that fails there stops nothing, whereas one that filled the data disk would stall the Raft log.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final

from raftplug.space import NO_SPACE

_SYSTEM_DIRECTORIES: Final = ("/var/tmp", "/usr/tmp", "/tmp", ".")  # In the order in which SQLite tries them.


def _is_usable(directory: str) -> bool:
    return os.path.isdir(directory) and os.access(directory, os.W_OK | os.X_OK)


def directory_for_writes(data_directory: Path) -> Path:
    """Return SQLITE_TMPDIR if it names a writable directory, and otherwise `data_directory`."""
    chosen = os.environ.get("SQLITE_TMPDIR", "")
    return Path(chosen if _is_usable(chosen) else data_directory).absolute()


def directory_for_queries() -> Path:
    """Return the directory that SQLite would choose.

    Raises:
        OSError: no directory is writable.  The message lists those that were tried.
    """
    if os.name == "nt":
        return Path(tempfile.gettempdir())
    candidates = [*filter(None, map(os.environ.get, ("SQLITE_TMPDIR", "TMPDIR"))), *_SYSTEM_DIRECTORIES]
    for candidate in candidates:
        if _is_usable(candidate):
            return Path(candidate).absolute()
    raise OSError(f"none of these directories is writable: {', '.join(candidates)}; set TMPDIR to one that is")


def full_error(number: int) -> OSError:
    """Return the error for a write in the `tempfile` module's directory that failed with the errno `number`."""
    return OSError(number, f"{os.strerror(number)} in the temporary directory", tempfile.gettempdir())


@contextmanager
def writing(path: Path) -> Iterator[BinaryIO]:
    """Create the file `path`, which is in a `TemporaryDirectory`.  If space runs out, the error names the directory."""
    try:
        with path.open("wb") as file:
            yield file
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        raise full_error(error.errno) from None
