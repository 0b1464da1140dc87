"""Runs functions at the last moment of process exit at which daemon threads still run.

Python exits in three steps: it waits for the non-daemon threads, calls the `atexit` handlers, and finalizes.  From the
third step on, daemon threads are frozen, possibly while holding a lock, but generators and `__del__` methods still run.
So clients must keep working throughout the second step, and be stopped before the third.

An ordinary `atexit` handler would run too early, because handlers that were registered before it run after it.  But
Python frees the handlers' arguments once all handlers have run, so we use the destructor of such an argument.
"""

from __future__ import annotations

import atexit
import contextlib
import sys
import threading
import weakref
from collections.abc import Callable
from enum import IntEnum
from typing import Any

from raftplug.runtime import fork_gate, forks


class _Priority(IntEnum):
    """The order of the exit functions.  Those with a higher priority are called first."""

    LAST = 0
    USUAL = 1
    FIRST = 2


_functions: dict[Callable[[], object], _Priority] = {}  # In the order of their registration.


class _LastMoment:
    """Calls the registered exit functions when `atexit` drops its reference to this object."""

    current: Callable[[], _LastMoment | None] = staticmethod(lambda: None)

    def __init__(self) -> None:
        self._is_due = False
        self.follows_children = False  # Whether it is registered with `multiprocessing.util.register_after_fork`.
        self.finalizer: Any = None  # In a child process of `multiprocessing`, the `Finalize` object.

    def mark_due(self) -> None:
        self._is_due = True

    def __del__(self) -> None:
        # A handler that is registered during exit is only freed, without `mark_due` being called.  The interpreter then
        # has no Python frame on the stack, which distinguishes this case from a program that clears its handlers.
        is_exit = self._is_due or sys._getframe().f_back is None
        if is_exit and not sys.is_finalizing():
            _call_functions()


def at_exit(function: Callable[[], object], *, first: bool = False) -> None:
    """Call `function()` when this process exits, after its non-daemon threads and all `atexit` handlers.

    Functions are called once each, in reverse order of registration.  Clients that were opened before the registration
    still work during the call.  A forked child does not inherit the registration.

    Args:
        function: the function to call, without arguments.
        first: whether to call it before all functions registered without this option, while every client still works.
    """
    forks.notice()
    _functions[function] = _Priority.FIRST if first else _Priority.USUAL
    moment = _LastMoment.current()
    if moment is None:
        moment = _LastMoment()
        _LastMoment.current = weakref.ref(moment)
        atexit.register(_LastMoment.mark_due, moment)
    if util := sys.modules.get("multiprocessing.util"):
        _watch_multiprocessing(moment)
        if not moment.follows_children:
            moment.follows_children = True
            # A fork server's child imports the main module and then drops all finalizers, so register ours again.
            util.register_after_fork(moment, _watch_multiprocessing)


def last_at_exit(function: Callable[[], object]) -> None:
    """Like `at_exit`, but call `function()` after all `at_exit` functions, including those registered later."""
    at_exit(function)
    _functions[function] = _Priority.LAST


def cancel_at_exit(function: Callable[[], object]) -> None:
    """Undo `at_exit`, if the function is registered."""
    _functions.pop(function, None)


def _call_functions() -> None:
    forks.notice()
    # `ExitStack` calls the remaining functions even after an exception or Ctrl-C in one of them.
    with contextlib.ExitStack() as calls:
        calls.callback(fork_gate.before_exit)  # Runs last, since the others may need to connect.
        for function, _ in sorted(_functions.items(), key=lambda each: each[1]):  # The stack reverses the order.
            calls.callback(function)
        _functions.clear()


def _watch_multiprocessing(moment: _LastMoment) -> None:
    """In a `multiprocessing` child, register a finalizer that runs the exit functions.

    Before Python 3.13, such a child may exit without calling any `atexit` handlers.
    """
    multiprocessing = sys.modules["multiprocessing"]
    if multiprocessing.parent_process() is None or multiprocessing.get_start_method(allow_none=True) == "spawn":
        return
    if moment.finalizer is None or not moment.finalizer.still_active():
        moment.finalizer = multiprocessing.util.Finalize(None, _end_child, exitpriority=0)


def _end_child() -> None:
    """Start a thread that calls the exit functions after all other non-daemon threads have ended.

    Called in a `multiprocessing` child after its target has returned.  The child waits for its non-daemon threads next,
    so it waits for the new thread too.
    """
    if threading.main_thread().is_alive():  # Otherwise this runs as an `atexit` handler.
        with contextlib.suppress(RuntimeError):  # No thread can be started.
            threading.Thread(target=_outlast_threads, name="raftplug-exit", daemon=False).start()


def _outlast_threads() -> None:
    """Wait until all other non-daemon threads have ended, then call the exit functions."""
    own = threading.current_thread()
    while others := [
        thread for thread in threading.enumerate() if thread is not own and not thread.daemon and thread.is_alive()
    ]:
        others[0].join()
    _call_functions()


forks.on_fork(_functions.clear)
