"""Looks up the key of an object that runs without a replica, as in a unit test of a keyed class.

On a node, the state machine sets `here.key` around each request.  But a read on a local object is an ordinary method
call, which raftplug does not see.  So this module maps objects to keys, and finds the running object on the call stack.
"""

from __future__ import annotations

import sys
import traceback
import weakref
from typing import Any, Final

from raftplug.classes.tracking.current import here
from raftplug.classes.tracking.records import Record
from raftplug.machine.adapters import HOOK

_keys: Final[dict[int, str]] = {}  # By id, since the user's class may have an `__eq__` and no hash.


def assign(subject: object, key: str) -> None:
    """Associate an object with a key, the name it would have in a group of keyed objects, until it is collected."""
    _keys[id(subject)] = key
    # Remove the entry when the object is collected, since a later object may get the same id.
    weakref.finalize(subject, _keys.pop, id(subject), None).atexit = False


def current() -> str:
    """Return the key of the innermost object whose method is running, or "" if that object has no key."""
    if here.state is not None:
        return _keys.get(id(here.state.subject), "")
    if not _keys:
        return ""  # Skip the stack search.
    return _keys.get(id(reading_subject()), "")


def reading_subject() -> Any:
    """Search this thread's stack for the innermost running method of a replicated object.

    Return that object, or None.  Nested objects, which have no state machine of their own, are skipped.
    """
    for frame, _ in traceback.walk_stack(sys._getframe()):
        code = frame.f_code
        if not code.co_argcount:
            continue
        first_argument = frame.f_locals.get(code.co_varnames[0])
        # Skip a `Replicated` object that is stored inside another (a `Record`): it uses the outer object's key.
        if hasattr(type(first_argument), HOOK) and not isinstance(first_argument, Record):
            return first_argument
    return None
