"""`replicated` marks the methods of a plain class that change its state; see `raftplug.classes`."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial, update_wrapper
from types import FunctionType, MethodType
from typing import Any, TypeVar, cast

from raftplug._machine.fingerprint import PROXIED
from raftplug.classes import bare, scratch
from raftplug.classes.base import Replicated
from raftplug.classes.calls import MARK
from raftplug.classes.decorators import ORDER, as_method
from raftplug.classes.proxies import proxy as proxy
from raftplug.classes.tracking.current import here
from raftplug.classes.tracking.nested import MACHINE
from raftplug.errors import InvalidArgument

F = TypeVar("F", bound=Callable[..., Any])


class _Mark:
    """Stands for a method until its class is complete.  Another decorator takes it for the function, and keeps it."""

    # No annotations here: from Python 3.14 on, a decorator would take them for the method's.
    __class__ = FunctionType  # type: ignore[assignment]

    def __init__(self, given: Any) -> None:
        method = given if inspect.isfunction(given) else as_method(given)
        if scratch.is_wrapt(method):
            method = scratch.below_mark(method)
        setattr(method, MARK, True)
        update_wrapper(self, method)
        self._raftplug_given = given

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_raftplug_given"), name)

    def __get__(self, subject: Any, owner: type | None = None) -> Any:
        return self if subject is None else MethodType(self, subject)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Another decorator calls the method.  Outside a transition, that decorator has hidden the mark."""
        if here.state is None and (bare.is_query.get() or (args and getattr(args[0], MACHINE, None) is not None)):
            raise InvalidArgument(f"{self.__wrapped__.__qualname__} was not called as a replicated method: {ORDER}")
        return scratch.run_method(partial(self.__wrapped__, *args, **kwargs))

    def __set_name__(self, owner: type, name: str) -> None:
        method, member = self.__wrapped__, vars(owner).get(name, self)
        if member is not self:  # A decorator has passed this call on, as those of wrapt do.
            method = as_method(member)
            method = scratch.around_decorator(method, is_above_mark=True)
            setattr(method, PROXIED, True)
        setattr(owner, name, method)
        if not issubclass(owner, Replicated):
            bare.mark(owner, name)


def replicated(method: F) -> F:
    """Mark a method that changes the state: each call is a transition, which every replica executes.

    Derive the class from `Replicated`.  Without that base it is a state machine too, but its state is plain data, and
    nothing checks that a method is deterministic or raises only before it changes something.

    Raises:
        InvalidArgument: the argument is no method, or one without `self`, or a cache.
    """
    return method if type(method) is _Mark else cast("F", _Mark(method))
