"""A `Replicated` object inside another is a record: it has no machine, and its methods are parts of the outer call.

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
"""The slot of a `Replicated` object that a nested one leaves empty."""
TIMER: Final = "_raftplug_nested"
"""The outer object's method for the timers of nested ones; its first arguments are the object and a name."""


def nests(rules: Rules, is_initial: bool) -> bool:
    """Whether an entry, or else `__init__`, stores a `Replicated` object as a record."""
    return not here.keeps_apart and (rules.nests or (is_initial and here.key is not None))


def as_timer(state: Any, method: Any, args: Any, kwargs: dict[str, Any]) -> tuple[Any, Any]:
    """The method and the arguments of a timer.  That of a nested object becomes one of the outer object."""
    inner, function = getattr(method, "__self__", None), getattr(method, "__func__", None)
    if function and inner is not state.subject and hasattr(type(inner), MACHINE) and not hasattr(inner, MACHINE):
        for name in (name for owner in type(inner).__mro__ for name, each in vars(owner).items() if each is function):
            signature_of(method).bind(*args, **kwargs)
            return state.subject._raftplug_nested, (inner, name, *args)
    return method, args


def timer_name(timer: tuple[Any, ...]) -> str:
    """The method of a stored timer; that of a nested object after the name of its class and a dot."""
    return f"{timer[2][0].__class__.__name__}.{timer[2][1]}" if timer[1] == TIMER else str(timer[1])


def timer_arguments(timer: tuple[Any, ...]) -> tuple[list[Any], dict[str, Any]]:
    """Return the positional and the keyword arguments that the method of a stored timer gets."""
    args = timer[2][2:] if timer[1] == TIMER else timer[2]
    return list(args), dict(timer[3])


def refusal(value: Any, rules: Rules) -> InvalidTransition:
    """The error for a call that stores one which cannot be a record."""
    name = type_name(value)
    advice = f"name it in an annotation in the class body, such as `parts: list['{name}']`"
    return InvalidTransition(
        f"{name} is Replicated, and cannot be stored in another such object: "
        + (advice if rules.nests else "make it a dataclass, whose methods need no mark")
    )
