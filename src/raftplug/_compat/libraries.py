"""What release 0.4.0 takes for a library.  That depends on how packages are laid out, and its two answers differ."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import cache
from pathlib import Path

from raftplug._util.sources import Source


def is_library(package: str) -> bool:
    """For the scan: whether a top-level module is raftplug, Python's own, or was installed by a package manager."""
    if package == "raftplug" or package in sys.stdlib_module_names:
        return True
    file = getattr(sys.modules.get(package), "__file__", None)
    return package != "__main__" and isinstance(file, str) and _is_installed(file)


@cache
def _is_installed(file: str) -> bool:
    path = Path(file)
    directory = path.parent.parent if path.stem == "__init__" else path.parent
    return directory.name.endswith("-packages") or any(directory.glob("*.dist-info"))


def release_of(source: Source, roots: Iterable[Source]) -> str | None:
    """For the fingerprint: the name and the version that stand for a file; None if it counts by its syntax."""
    found = source.installed
    return found.release if found and all(not it.installed or it.installed != found for it in roots) else None
