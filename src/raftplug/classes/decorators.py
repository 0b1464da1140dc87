"""Supports other decorators on a replicated method, even those that return an object instead of a function.

raftplug needs a function with the name and signature of the user's method.  This module finds that method inside a
decorator object, and rejects decorators that cannot work on a replicated method.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial, partialmethod, wraps
from types import FunctionType
from typing import Any, Final

from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short
from raftplug.inspection.signatures import closure_of

ORDER: Final = "put @raftplug.replicated first, above the method's other decorators"
"""The advice in errors about the order of decorators."""
_NO_METHODS: Final = (type, property, cached_property, staticmethod, classmethod, partial, partialmethod)


def held_by(wrapper: Any) -> list[Any]:
    """Return the callables in a decorator's closure or attributes, which are candidates for the function it wraps."""
    if type(wrapper) is FunctionType:
        return list(filter(callable, closure_of(wrapper).values()))
    # Try `__wrapped__` first: on a proxy object such as wrapt's, `__dict__` would be that of the wrapped function.
    with suppress(AttributeError):
        return [object.__getattribute__(wrapper, "__wrapped__")]
    return list(filter(callable, getattr(wrapper, "__dict__", {}).values()))


def as_method(member: Any) -> Callable[..., Any]:
    """Turn a decorator object into a plain method that calls it, with the wrapped function's name and signature.

    Raises:
        InvalidArgument: the object does not wrap an instance method, or it is a cache.
    """
    refuse_cache(member)
    wrapped = [held for held in held_by(member) if inspect.isfunction(held) or hasattr(held, "__wrapped__")]
    can_be_called = callable(member) or hasattr(member, "__get__")
    if isinstance(member, _NO_METHODS) or not can_be_called or not wrapped:
        raise InvalidArgument(
            f"replicated marks a method, not {short(member)}: it needs a `def` with self, and no property, "
            "staticmethod, classmethod or partialmethod in either order"
        )

    @wraps(wrapped[0])
    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if hasattr(type(member), "__get__"):
            return member.__get__(self, type(self))(*args, **kwargs)
        return member(self, *args, **kwargs)

    return method


def refuse_cache(method: Any) -> None:
    """Raise InvalidArgument if a method has a cache, such as `lru_cache`, among its decorators.

    A cache would skip a repeated call, except on replicas that have restarted in between, so replicas would diverge.
    """
    cache_or_function = inspect.unwrap(method, stop=lambda layer: hasattr(layer, "cache_info"))
    if hasattr(cache_or_function, "cache_info"):
        raise InvalidArgument(f"{method.__qualname__} is replicated, so it cannot have a cache in either order")
