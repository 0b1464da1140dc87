"""Recognises modules whose import has begun, in any thread, and has not ended."""

from __future__ import annotations

import sys
from types import ModuleType


def is_being_imported(name: str) -> bool:
    """Whether the module of that name exists, but its top-level code has not finished."""
    spec = getattr(sys.modules.get(name), "__spec__", None)
    return getattr(spec, "_initializing", False) is True  # Python's own test; there is no public one.


def wait_for_import(name: str) -> None:
    """Wait while another thread imports a module.  Return at once if that wait could never end."""
    if is_being_imported(name):
        __import__(name)  # Unlike `import_module`, it does not raise if two threads wait for each other's modules.


def unfinished_module(error: BaseException) -> str | None:
    """Return the name of the module that `error` misses a name in, if that module is still being imported."""
    name = None
    if isinstance(error, ImportError):
        name = error.name
    elif isinstance(error, AttributeError) and isinstance(error.obj, ModuleType):
        name = error.obj.__name__
    return name if name and is_being_imported(name) else None
