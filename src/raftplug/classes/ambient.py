"""Isolates a replicated class's code from its thread's context variables, such as the `decimal` context.

Replicas run in different processes, whose threads may have set different variables.  If a call saw them, the same
entry could round a price differently on two nodes.

So each call starts with no variables set, as in a new thread, and any that it sets are discarded afterwards.  If a
call uses `decimal`, that module creates a new context from `decimal.DefaultContext` on demand.

The exception is the `__init__` of the state machine's object.  Like module-level code, it computes program constants,
so it runs with the decimal context that was set when its class was imported.
"""

from __future__ import annotations

import decimal
import inspect
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from functools import wraps
from typing import Any, Final
from weakref import WeakKeyDictionary

from raftplug.classes import scratch
from raftplug.classes.tracking.current import here

_is_isolated: Final = ContextVar("raftplug_isolated", default=False)
_START: Final = Context()  # Empty, except for a flag that tells nested calls that they are already isolated.
_START.run(_is_isolated.set, True)

fresh: Final = _START.copy
"""Returns a new isolated context for one call, as in `fresh().run(work)`."""

is_indexing: Final = ContextVar("raftplug_indexing", default=False)
"""Whether the running code computes an indexed value, and so must use neither the clock nor randomness."""
_INDEXING: Final = fresh()
_INDEXING.run(is_indexing.set, True)
for_index: Final = _INDEXING.copy
"""Like `fresh`, for computing an object's indexed values."""

_PYTHONS_DEFAULT: Final = decimal.Context(
    prec=28,
    rounding=decimal.ROUND_HALF_EVEN,
    Emin=-999_999,
    Emax=999_999,
    capitals=1,
    clamp=0,
    traps=[decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow],
)
# For each class: the live decimal context of the importing thread, and the fixed copy that `__init__` runs with.
_importers: Final[WeakKeyDictionary[type, decimal.Context]] = WeakKeyDictionary()
_for_constructors: Final[WeakKeyDictionary[type, decimal.Context | None]] = WeakKeyDictionary()


def note_import(kind: type) -> None:
    """Remember the decimal context of the thread that defines a class, for use when its `__init__` runs.

    Keep the live context and not a copy, since the rest of the import may still change its settings.
    """
    # Avoid `decimal.getcontext`: it would create a context, which would then miss later changes to `DefaultContext`.
    for value in copy_context().values():
        if type(value) is decimal.Context:
            _importers[kind] = value


def for_constructor(kind: type) -> Context:
    """Return a new context in which to run a class's `__init__`."""
    context = fresh()
    if (decimals := _fixed_context(kind)) is not None:
        context.run(decimal.setcontext, decimals.copy())
    return context


def ignored_settings(kind: type) -> dict[str, Any]:
    """Return the decimal settings that were changed when a class was imported, and that calls ignore, by name."""
    if (decimals := _fixed_context(kind)) is None:
        return {}
    of_calls = _settings(decimal.DefaultContext)
    return {name: value for name, value in _settings(decimals).items() if value != of_calls[name]}


def _fixed_context(kind: type) -> decimal.Context | None:
    """Return the decimal context that was set when a class was imported.

    It is fixed on first use, so that every run of `__init__` computes the same values.  Return None if there was no
    such context, or if it equals Python's default or `decimal.DefaultContext`.
    """
    if kind not in _for_constructors:
        imported = _importers.get(kind)
        defaults = _settings(_PYTHONS_DEFAULT), _settings(decimal.DefaultContext)
        _for_constructors[kind] = None if imported is None or _settings(imported) in defaults else imported.copy()
    return _for_constructors[kind]


def _settings(context: decimal.Context) -> dict[str, Any]:
    """Return the settings that affect a decimal context's results, without the flags that record past operations."""
    settings = {name: getattr(context, name) for name in ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")}
    return settings | {"traps": dict(context.traps)}


def isolated_read(member: Any) -> Any:
    """Wrap a read method or property so that it runs with fresh context variables.  Return other members unchanged.

    Unit tests call an object's read methods directly, bypassing the state machine, and must get the same results as
    on a node.
    """
    if type(member) is property and member.fget:
        return member.getter(isolated_read(member.fget))
    if not inspect.isfunction(member):
        return member
    if inspect.iscoroutinefunction(member) or inspect.isgeneratorfunction(member):
        return member  # Its body would run only after the wrapper has returned.
    may_recurse = member.__name__ in member.__code__.co_names
    if may_recurse:
        return member  # A wrapper would halve the depth that the recursion can reach.
    method: Callable[..., Any] = scratch.given_its_object(member)

    @wraps(member)
    def read(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _is_isolated.get() or here.state is not None:
            return method(self, *args, **kwargs)
        return fresh().run(method, self, *args, **kwargs)

    return read
