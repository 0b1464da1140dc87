"""Runs a class's code apart from the context variables of its thread, such as the context of `decimal`.

Each call begins with none set, as in a new thread, and what it sets ends with it.  So `decimal` makes its context from
`decimal.DefaultContext`, and only for a call that uses it.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextvars import Context, ContextVar
from functools import wraps
from typing import Any, Final

from raftplug.classes import scratch
from raftplug.classes.tracking.current import here

_is_isolated: Final = ContextVar("raftplug_isolated", default=False)
_START: Final = Context()
_START.run(_is_isolated.set, True)

fresh: Final = _START.copy
"""Returns the context for one call, as in `fresh().run(work)`."""


def isolated_read(member: Any) -> Any:
    """Return a method or a property that is isolated also if it is called directly; any other member as it is."""
    if type(member) is property and member.fget:
        return member.getter(isolated_read(member.fget))
    if not inspect.isfunction(member) or inspect.iscoroutinefunction(member) or inspect.isgeneratorfunction(member):
        return member
    if member.__name__ in member.__code__.co_names:  # A wrapper would halve the depth that a recursion can reach.
        return member
    method: Callable[..., Any] = scratch.given_its_object(member)

    @wraps(member)
    def read(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _is_isolated.get() or here.state is not None:
            return method(self, *args, **kwargs)
        return fresh().run(method, self, *args, **kwargs)

    return read
