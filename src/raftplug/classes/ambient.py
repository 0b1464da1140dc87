"""Runs a class's code apart from the context variables of its thread, such as the context of `decimal`.

Replicas run in different processes, whose threads may have set different variables.  If a call saw them, the same
entry could round a price differently on two nodes.

So each call begins with none set, as in a new thread, and what it sets ends with it.  `decimal` then makes its context
from `decimal.DefaultContext`, and only for a call that uses it.

The exception is the `__init__` of a machine's object.  It computes constants of the program, as the module's top level
does, so it gets the decimal context that was set when its class was imported.
"""

from __future__ import annotations

import decimal
import inspect
import logging
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from functools import wraps
from typing import Any, Final
from weakref import WeakKeyDictionary

from raftplug.classes import scratch
from raftplug.classes.tracking.current import here

_is_isolated: Final = ContextVar("raftplug_isolated", default=False)
_START: Final = Context()  # Empty, but for the flag by which nested calls know that they are isolated already.
_START.run(_is_isolated.set, True)

fresh: Final = _START.copy
"""Returns the context for one call, as in `fresh().run(work)`."""

_PYTHONS_DEFAULT: Final = decimal.Context(
    prec=28,
    rounding=decimal.ROUND_HALF_EVEN,
    Emin=-999_999,
    Emax=999_999,
    capitals=1,
    clamp=0,
    traps=[decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow],
)
# By class: the live decimal context of the thread that imported it, and the fixed copy that its `__init__` gets.
_importers: Final[WeakKeyDictionary[type, decimal.Context]] = WeakKeyDictionary()
_for_constructors: Final[WeakKeyDictionary[type, decimal.Context | None]] = WeakKeyDictionary()


def note_import(kind: type) -> None:
    """Remember the decimal context of the thread that defines a class.  The rest of the import may still change it."""
    # `decimal.getcontext` would create one, which a later change of `DefaultContext` would no longer reach.
    for value in copy_context().values():
        if type(value) is decimal.Context:
            _importers[kind] = value


def for_constructor(kind: type) -> Context:
    """Return the context for one run of a class's `__init__`.  The first use fixes it, so that all runs agree."""
    if kind not in _for_constructors:
        _for_constructors[kind] = _set_at_import(kind)
    context = fresh()
    if (decimals := _for_constructors[kind]) is not None:
        context.run(decimal.setcontext, decimals.copy())
    return context


def _set_at_import(kind: type) -> decimal.Context | None:
    """Return a copy of the importer's decimal context, unless it is untouched, or equal to that of the calls."""
    imported = _importers.get(kind)
    if imported is None:
        return None
    of_import = _settings(imported)
    of_calls = _settings(decimal.DefaultContext)
    if of_import in (_settings(_PYTHONS_DEFAULT), of_calls):
        return None
    differences = [name for name, value in of_import.items() if value != of_calls[name]]
    logging.getLogger("raftplug").warning(
        "%s.__init__ uses the decimal context that was set at import, but calls use decimal.DefaultContext, which "
        "differs in %s: set that too, or use decimal.localcontext in the methods",
        kind.__name__,
        " and ".join(differences),
    )
    return imported.copy()


def _settings(context: decimal.Context) -> dict[str, Any]:
    """Return what decides the results of a decimal context, without the flags that record past operations."""
    settings = {name: getattr(context, name) for name in ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")}
    return settings | {"traps": dict(context.traps)}


def isolated_read(member: Any) -> Any:
    """Wrap a read method or a property so that it runs in a fresh context; return any other member as it is.

    A test calls the reads of a local object directly, not through a machine, and must get the answers of a node.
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
