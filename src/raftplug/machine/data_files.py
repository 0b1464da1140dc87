"""Finds the data files that a module mentions, as in `Path(__file__).with_name("rates.json")`, for the fingerprint.

Files that no code mentions are ignored, because a checkout contains many files that its wheel does not.
"""

from __future__ import annotations

import re
import zipfile
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from importlib.resources.abc import Traversable
from itertools import islice
from pathlib import Path
from typing import Final

from raftplug.inspection.sources import Source

_LITERAL: Final = re.compile(rb"""["'](\w[\w.-]*)[/"']""")  # Matches a string literal, up to its first slash.
_CODE: Final = (".py", ".pyc", ".pyi", ".so", ".pyd", "__pycache__")
_MAX_FILES: Final = 100
_MAX_BYTES: Final = 1 << 20  # Only this much of each file is hashed.


def data_files(source: Source) -> list[tuple[str, bytes]]:
    """Return (name, hash) for each data file next to a module that a string literal in the module names.

    A literal that names a directory includes the data files in it.  A top-level module has no data files: the files
    next to it may be unrelated, such as a node's logs or its data directory.
    """
    if not source.package:
        return []
    with suppress(OSError, ValueError, zipfile.BadZipFile):
        beside = {entry.name: entry for entry in _directory_of(source).iterdir() if not entry.name.endswith(_CODE)}
        literals = {literal.decode() for literal in _LITERAL.findall(source.text)} if beside else set()
        files = (file for name in sorted(literals & beside.keys()) for file in _files_in(beside[name]))
        return [(file.name, _hash_of(file)) for file in islice(files, _MAX_FILES)]
    return []


def _directory_of(source: Source) -> Traversable:
    directory = Path(source.path).parent
    if source.archive is None:
        return directory
    return zipfile.Path(source.archive, f"{directory.relative_to(source.archive).as_posix()}/")


def _files_in(entry: Traversable) -> Iterator[Traversable]:
    """Yield `entry` if it is a file, or the data files in it if it is a directory.

    A subpackage is skipped, since its data files are found through the string literals in its modules.
    """
    if entry.is_file():
        yield entry
    elif entry.is_dir():
        children = sorted(entry.iterdir(), key=lambda child: child.name)
        if not any(child.name.endswith(".py") and child.name != "__init__.py" for child in children):
            yield from (child for child in children if child.is_file() and _is_data(child.name))


def _is_data(name: str) -> bool:
    return not name.startswith(".") and not name.endswith(_CODE)


def _hash_of(file: Traversable) -> bytes:
    with file.open("rb") as stream:
        return sha256(stream.read(_MAX_BYTES).replace(b"\r\n", b"\n")).digest()
