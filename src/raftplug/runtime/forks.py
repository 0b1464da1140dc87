"""Resets or disables objects in a forked child, and lets them close the file descriptors that it has inherited.

A fork copies all objects and descriptors, but only the thread that forked.  In the child, an object that relies on its
threads would wait forever, and an inherited descriptor would keep a lock held or a pipe open after the parent has died.
So each object with threads, processes or descriptors registers with `follow`, and its `forked` method is called in the
child.  `forked` must not acquire locks, because a thread that does not exist in the child may hold them.

`os.fork` makes these calls before it returns.  A fork from C, such as uWSGI's, runs none of Python's hooks.  So call
`notice` before each use of anything that a fork may have copied.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import sys
import weakref
from _thread import RLock
from collections.abc import Callable
from typing import Any, Final, Protocol

from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import is_interrupt


class _Follower(Protocol):
    def forked(self) -> None: ...


generation = 0
"""Incremented in each forked child, so that code can detect a fork by comparing with an earlier value."""
children = 0
"""The number of children that this process has forked."""

_MADV_WIPEONFORK: Final = 18
_followed: weakref.WeakSet[Any] = weakref.WeakSet()
_hooks: list[Callable[[], None]] = []
# The hooks that have yet to run.  If a signal handler's exception interrupts them, the next `notice` continues.
_due: list[Callable[[], None]] = []
_locks: dict[int, RLock] = {}  # Keyed by pid, so that a child never uses an inherited lock.
_pid, _is_noticing = os.getpid(), False

mark: Any = bytearray(1)
"""A fast check for forks: while its first byte is set, `notice` has nothing to do.

Linux zeroes this memory in a forked child.  On other systems the byte is never set.
"""
if sys.platform == "linux":
    with contextlib.suppress(OSError):
        (_page := mmap.mmap(-1, 1, mmap.MAP_PRIVATE)).madvise(_MADV_WIPEONFORK)
        mark, _page[0] = _page, 1


def notice() -> None:
    """If this process is a newly forked child, call the `on_fork` hooks and all `forked` methods.  Thread-safe."""
    global _pid, _is_noticing, generation
    if mark[0] or not _is_new():
        return
    with _locks.setdefault(os.getpid(), RLock()):
        if _is_noticing or not _is_new():
            return
        try:
            _is_noticing = True
            generation += 1
            _due.extend([*_hooks, *(follower.forked for follower in _followed)])
            _followed.clear()
            while _due:
                try:
                    _due[0]()
                except Exception as error:  # One failing hook must not prevent the others from running.
                    if is_interrupt(error):
                        raise
                del _due[0]
            _pid, mark[0] = os.getpid(), isinstance(mark, mmap.mmap)
        finally:
            _is_noticing = False


def _is_new() -> bool:
    """Return whether this process is a forked child whose hooks have not all run yet."""
    return not mark[0] if isinstance(mark, mmap.mmap) else _pid != os.getpid()


def on_fork(hook: Callable[[], None]) -> None:
    """Call `hook()` in each forked child, before the `forked` method of any object registered with `follow`."""
    notice()
    _hooks.append(hook)


def follow(follower: _Follower) -> None:
    """Call `follower.forked()` once in each child that this process forks, for as long as `follower` exists.

    The child does not inherit the registration.  An object that remains usable there must register again in `forked`.
    """
    notice()
    _followed.add(follower)


def refusal(what: str, remedy: str) -> InvalidArgument:
    """Return the error for using a parent's object in a forked child.  `what` names it; `remedy` says what to do."""
    return InvalidArgument(f"{what} belongs to the process that this one was forked from: {remedy}")


class OfOneProcess:
    """Base class for objects that reject all calls in a forked child, and cannot be pickled or copied.

    Attributes:
        REMEDY: what to do instead, for the error message.
    """

    REMEDY = "make a new one after the fork"
    _refusal: InvalidArgument | None = None

    @property
    def _refused(self) -> InvalidArgument | None:
        notice()
        return self._refusal

    def forked(self) -> None:
        """Reject all further calls.  Called in a forked child."""
        self._refusal = refusal(f"this {type(self).__name__}", self.REMEDY)

    def _require_own_process(self) -> None:
        if self._refused is not None:
            raise self._refused.with_traceback(None)

    def __reduce__(self) -> Any:
        raise InvalidArgument(f"a {type(self).__name__} cannot be pickled or copied: make a new one where it is needed")


def _count_child() -> None:
    global children
    children += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=notice, after_in_parent=_count_child)
