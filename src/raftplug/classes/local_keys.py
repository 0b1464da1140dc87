"""The keys of objects that no replica drives.  Their reads are ordinary method calls, so the stack tells whose runs."""

from __future__ import annotations

import sys
import traceback
import weakref
from typing import Any, Final

from raftplug._machine.adapters import HOOK
from raftplug.classes.tracking.current import here
from raftplug.classes.tracking.records import Record

_keys: Final[dict[int, str]] = {}


def assign(subject: object, key: str) -> None:
    """Give an object a key for its lifetime."""
    _keys[id(subject)] = key
    weakref.finalize(subject, _keys.pop, id(subject), None)


def current() -> str:
    """The key of the innermost object whose method runs; empty if it has none."""
    if here.state is not None:
        return _keys.get(id(here.state.subject), "")
    return _keys.get(id(reading_subject()), "") if _keys else ""


def reading_subject() -> Any:
    """Return the innermost object with a machine whose method runs in this thread; None if there is none."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        first = frame.f_locals.get(frame.f_code.co_varnames[0]) if frame.f_code.co_argcount else None
        if hasattr(type(first), HOOK) and not isinstance(first, Record):  # A nested object has the outer one's key.
            return first
    return None
