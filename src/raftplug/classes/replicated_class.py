"""`replicated` marks the methods of a plain class that change its state; see `raftplug.classes`."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import update_wrapper
from typing import Any, TypeVar, cast

from raftplug._util.foreign import short
from raftplug.classes import bare
from raftplug.classes.base import Replicated
from raftplug.classes.calls import MARK
from raftplug.classes.proxies import proxy as proxy
from raftplug.errors import InvalidArgument

F = TypeVar("F", bound=Callable[..., Any])


class _Mark:
    """Stands for a method until its class is complete."""

    def __init__(self, method: Callable[..., Any]) -> None:
        setattr(method, MARK, True)
        update_wrapper(self, method)
        self._method = method

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._method(*args, **kwargs)  # From another decorator.

    def __set_name__(self, owner: type, name: str) -> None:
        setattr(owner, name, self._method)
        if not issubclass(owner, Replicated):
            bare.mark(owner, name)


def replicated(method: F) -> F:
    """Mark a method that changes the state: each call is a transition, which every replica executes.

    Derive the class from `Replicated`.  Without that base it is a state machine too, but its state is plain data, and
    nothing checks that a method is deterministic or raises only before it changes something.

    Raises:
        InvalidArgument: the argument is not a function.
    """
    if not inspect.isfunction(method):
        raise InvalidArgument(f"replicated marks a method, not {short(method)}")
    return cast("F", _Mark(method))
