"""Tells installed libraries from an application's own modules."""

from __future__ import annotations

import sys
from functools import cache
from pathlib import Path


def is_library(package: str) -> bool:
    """Whether a top-level module is raftplug, Python's own, or was installed by a package manager."""
    if package == "raftplug" or package in sys.stdlib_module_names:
        return True
    file = getattr(sys.modules.get(package), "__file__", None)
    return package != "__main__" and isinstance(file, str) and _is_installed(file)


@cache
def _is_installed(file: str) -> bool:
    path = Path(file)
    directory = path.parent.parent if path.stem == "__init__" else path.parent
    return directory.name.endswith("-packages") or any(directory.glob("*.dist-info"))
