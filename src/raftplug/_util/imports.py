"""Imports at awkward times: while another import is under way, or after the main thread has ended."""

from __future__ import annotations

import sys
import threading
from importlib import import_module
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


def import_thread_pool() -> None:
    """Import the module of `ThreadPoolExecutor`, which redis-py needs, also after the main thread has ended.

    Another thread or an `atexit` handler may open the first client then.  The module registers a handler that joins its
    pools at the end of the main thread, and `threading` refuses that with RuntimeError once it is too late.

    Do not call this while raftplug is imported.  A program may patch with gevent afterwards, and gevent before 26.8
    leaves the module's lock unpatched: a pool whose job starts a subprocess would hang.
    """
    try:
        import_module("concurrent.futures.thread")
    except ImportError:
        pass  # A process that has dropped its privileges may be unable to read it, and may not need it.
    except RuntimeError:
        flags = vars(threading)
        flags["_SHUTTING_DOWN"] = False  # Python has no public way.  The handler is never called, which does no harm.
        try:
            import_module("concurrent.futures.thread")
        finally:
            flags["_SHUTTING_DOWN"] = True
