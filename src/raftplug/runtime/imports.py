"""Imports at awkward times: while another import is under way, or after the main thread has ended."""

from __future__ import annotations

import sys
import threading
from importlib import import_module
from types import ModuleType


def is_being_imported(name: str) -> bool:
    """Return whether the named module is in `sys.modules`, but its top-level code has not finished running."""
    spec = getattr(sys.modules.get(name), "__spec__", None)
    return getattr(spec, "_initializing", False) is True  # importlib's own check; there is no public API for it.


def wait_for_import(name: str) -> None:
    """Wait until another thread has finished importing a module.  Return immediately if waiting would deadlock."""
    if is_being_imported(name):
        __import__(name)  # Unlike `import_module`, it does not raise if two threads wait for each other's modules.


def unfinished_module(error: BaseException) -> str | None:
    """If `error` is about a name missing from a module that is still being imported, return that module's name."""
    name = None
    if isinstance(error, ImportError):
        name = error.name
    elif isinstance(error, AttributeError) and isinstance(error.obj, ModuleType):
        name = error.obj.__name__
    return name if name and is_being_imported(name) else None


def import_thread_pool() -> None:
    """Import `concurrent.futures.thread`, which redis-py needs, even if the main thread has already ended.

    Another thread or an `atexit` handler may open the first client that late.  On import, the module registers a
    handler that joins its pools when the main thread ends, and `threading` rejects a late registration with
    RuntimeError.

    Do not call this during the import of raftplug.  A program may apply gevent's patches afterwards, and gevent before
    26.8 leaves the module's lock unpatched, so a pool whose job starts a subprocess would hang.
    """
    try:
        import_module("concurrent.futures.thread")
    except ImportError:
        pass  # A process that has dropped its privileges may be unable to read it, and may not need it.
    except RuntimeError:
        flags = vars(threading)
        # There is no public API for this.  The module's handler will never be called, which is harmless.
        flags["_SHUTTING_DOWN"] = False
        try:
            import_module("concurrent.futures.thread")
        finally:
            flags["_SHUTTING_DOWN"] = True
