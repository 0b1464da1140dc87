"""Connects tracked objects with the call that is under way in their thread.

A tracked container has no reference to its state.  Before each change it calls `changing`, which finds the running call
in the thread-local `here`, and returns its *undo log*: the list of changes from which a failed call is rolled back.
Outside a call there is no log, and the change is refused, since the other replicas would not make it.
"""

from __future__ import annotations

import logging
import threading
from functools import lru_cache
from typing import Any, Final

from raftplug._util import reloads
from raftplug.errors import ReadOnlyState

GONE: Final[Any] = object()
"""Stands for the value of a key that does not exist, as in the undo log."""
MASK: Final = (1 << 32) - 1
"""The bits of a checksum, and of the path in a tag."""
MIRRORED: Final = -1
"""The tag of a mirror's value: a caller's read-only copy, which belongs to no state."""

Entry = tuple[Any, Any, Any]
"""One change in the undo log: (the tracked object, the place in it, what was there).

Each kind of object has its own kind of place.  It is a plain tuple, since every change makes one.
"""


class Tracked:
    """A mutable part of a replicated state.  Its members are named `_like_this_`, to keep clear of a user's.

    Attributes:
        _tag_: identifies the object in checksums, alike on all replicas, which `id` would not.  The lowest 32 bits are
            a checksum of the path by which it entered the state.  The bits above, its *origin*, tell objects apart that
            entered by the same path.  It is None if only this replica's code has the attribute that holds the object:
            replicas do not compare its changes.
        _refs_: its reference count, which `Size` keeps.
    """

    __slots__ = ()
    _tag_: int | None
    _refs_: int

    def _content_(self) -> Any:
        """Return a shallow copy: a dict of the items or fields, or a list."""
        raise NotImplementedError

    def _fill_(self, content: Any) -> None:
        """Add content to a new object, without logging that."""
        raise NotImplementedError

    def _undo_(self, place: Any, old: Any) -> None:
        """Take back the last change, given its entry in the undo log."""
        raise NotImplementedError


class _Here(threading.local):
    """What the present thread is executing."""

    state: Any = None
    """The `State` whose call, constructor or migration runs."""
    key: str | None = None
    """The key of the keyed object that is being loaded, called or read."""
    keeps_apart = False
    """Whether `Replicated` objects inside another keep machines of their own, as in release 0.3.0; see nested.py."""
    joins_apart = False
    """Whether such objects are just being turned into parts of the outer one."""


here: Final = _Here()
_warn: Final = logging.getLogger("raftplug").warning
_warn_once: Final = lru_cache(_warn)


def changing(target: Tracked) -> list[Entry]:
    """Return the undo log, before `target` is changed.

    Raises:
        ReadOnlyState: no call is under way in this thread.
    """
    state = here.state
    log: list[Entry] | None = state and state.log
    if log is None:
        if getattr(target, "_tag_", None) == MIRRORED:
            raise ReadOnlyState("a mirror's value is read-only: change a copy.deepcopy of it")
        text = "the state can change only in a replicated method: mark it with @raftplug.replicated"
        raise ReadOnlyState(text + reloads.advice_for_objects())
    # A snapshot that another thread is still writing needs the object as it was when that snapshot began.
    for reference in state.captures:
        if (capture := reference()) is not None:
            capture.preserve(target)
    return log


def warn(text: str, *values: str) -> None:
    """Log a warning about a loaded state; for keyed objects only once, since each of them would repeat it."""
    if here.key is None:
        _warn(text, *values)
    else:
        _warn_once(text, *values)


def has_faithful_records() -> bool:
    """Return that rule of the present call.  A read is not logged, so it has today's."""
    rules = getattr(here.state, "rules", None)
    return rules is None or bool(rules.has_faithful_records)


def may_change() -> bool:
    """Return whether a call that may change the state is under way in this thread."""
    return here.state is not None and here.state.log is not None
