"""Supports a `Replicated` object that is stored inside another.

The inner object is stored like a dataclass, as a tracked *record*.  It has no state machine of its own: its methods run
as parts of the outer object's call, so they are rolled back and compared with it.  Its timers are the outer object's.

In release 0.3.0 it was *apart*, with a machine of its own; `_compat/nested.py` says where that still holds.
"""

from __future__ import annotations

from typing import Any, Final

from raftplug._util.foreign import type_name
from raftplug._util.signatures import signature_of
from raftplug.classes.rules import Rules
from raftplug.classes.tracking.current import here
from raftplug.errors import InvalidTransition

MACHINE: Final = "_raftplug_machine"
"""The slot in which a `Replicated` object has its machine.  A nested one leaves it empty."""
TIMER: Final = "_raftplug_nested"
"""The outer object's method that runs the timers of nested ones, given the object and the name of its method."""


def nests(rules: Rules, is_initial: bool) -> bool:
    """Return whether a `Replicated` object becomes a record now; `is_initial` says whether `__init__` stores it."""
    if here.keeps_apart:
        return False
    # Only a single instance keeps its inner objects apart under earlier rules.  A keyed object's `__init__` nests them.
    return rules.nests or (is_initial and here.key is not None)


def as_timer(state: Any, method: Any, args: Any, kwargs: dict[str, Any]) -> tuple[Any, Any]:
    """Return the method and the positional arguments to store for a timer.

    A stored timer can name only a method of the outer object, so that of a nested object is called through `TIMER`.
    """
    owner = getattr(method, "__self__", None)
    function = getattr(method, "__func__", None)
    if not function or owner is state.subject:
        return method, args
    is_nested = hasattr(type(owner), MACHINE) and not hasattr(owner, MACHINE)
    if not is_nested:
        return method, args
    for base in type(owner).__mro__:
        for name, member in vars(base).items():
            if member is function:
                signature_of(method).bind(*args, **kwargs)  # Wrong arguments fail this call, not the timer.
                return state.subject._raftplug_nested, (owner, name, *args)
    return method, args


def timer_name(timer: tuple[Any, ...]) -> str:
    """Return the name of a stored timer's method; for a nested object, as "Class.method"."""
    _due, method_name, args, *_ = timer
    if method_name != TIMER:
        return str(method_name)
    owner, nested_method_name, *_ = args
    return f"{owner.__class__.__name__}.{nested_method_name}"


def timer_arguments(timer: tuple[Any, ...]) -> tuple[list[Any], dict[str, Any]]:
    """Return the positional and the keyword arguments that the method of a stored timer gets."""
    _due, method_name, args, kwargs, *_ = timer
    if method_name == TIMER:
        _owner, _nested_method_name, *args = args
    return list(args), dict(kwargs)


def refusal(value: Any, rules: Rules) -> InvalidTransition:
    """Return the error for a call that stores a `Replicated` object which cannot become a record."""
    name = type_name(value)
    if rules.nests:
        advice = f"name it in an annotation in the class body, such as `parts: list['{name}']`"
    else:
        advice = "make it a dataclass, whose methods need no mark"
    return InvalidTransition(f"{name} is Replicated, and cannot be stored in another such object: {advice}")
