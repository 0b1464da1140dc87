"""The call that is under way in this thread, and the base of the objects that log their changes to it."""

from __future__ import annotations

import logging
import threading
from functools import lru_cache
from typing import Any, Final

from raftplug.errors import ReadOnlyState

GONE: Final[Any] = object()
"""In the undo log: there was no value."""
MASK: Final = (1 << 32) - 1
"""The bits of a checksum, and of the path in a tag."""
MIRRORED: Final = -1
"""The tag of a mirror's value, which belongs to no state."""

Entry = tuple[Any, Any, Any]
"""A change: the tracked object, the place in it, and what was there."""


class Tracked:
    """A mutable part of a replicated state.

    Attributes:
        _tag_: a checksum of the path by which it entered the state; None while it belongs to an attribute of a version
            that is not in effect yet, whose changes replicas do not compare.  The bits above the lowest 32 tell objects
            apart that entered by the same path.
        _refs_: its reference count, which `Size` keeps.
    """

    __slots__ = ()
    _tag_: int | None
    _refs_: int

    def _content_(self) -> Any:
        """A shallow copy: a dict of the items or fields, or a list."""
        raise NotImplementedError

    def _fill_(self, content: Any) -> None:
        """Add content to a new object, without a log."""
        raise NotImplementedError

    def _undo_(self, place: Any, old: Any) -> None:
        """Take back the last change."""
        raise NotImplementedError


class _Here(threading.local):
    state: Any = None
    """The `State` whose call, constructor or migration runs."""
    key: str | None = None
    """That of the keyed object which is loaded, called or read."""
    keeps_apart = joins_apart = False
    """Whether `Replicated` objects inside another keep their own machines, or are just losing them."""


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
        raise ReadOnlyState("the state can change only in a replicated method: mark it with @raftplug.replicated")
    for reference in state.captures:
        if (capture := reference()) is not None:
            capture.preserve(target)
    return log


def warn(text: str, *values: str) -> None:
    """Log a warning about a loaded state; for keyed objects, not once for each."""
    (_warn if here.key is None else _warn_once)(text, *values)


def may_change() -> bool:
    """Whether a call is under way in this thread."""
    return here.state is not None and here.state.log is not None
