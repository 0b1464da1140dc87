"""Reports stored timers in a rehearsal.  `migrate` never sees their arguments, which keep their old types and units."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from inspect import Parameter, Signature
from itertools import islice
from typing import Any, Final, NamedTuple

from raftplug.classes.definition import signature_in
from raftplug.classes.evolution.stored_types import describe_misfit
from raftplug.classes.evolving import EvolvingState
from raftplug.classes.stored.json_forms import HIDDEN
from raftplug.classes.stored.values import Body
from raftplug.classes.tracking.nested import TIMER, timer_arguments
from raftplug.offline.rehearsal.examples import Examples, unwrapped
from raftplug.typed.annotations import resolved

_MAX_ARGUMENTS: Final = 20


class Argument(NamedTuple):
    """One argument of a timer.

    Attributes:
        title: names its method and parameter, as in "Wallet._release(cents)".
        parameter: the parameter that receives the argument, with its annotation evaluated.
    """

    title: str
    parameter: Parameter
    value: Any

    def misfit(self) -> str | None:
        """Describe why the value does not fit the parameter; None if it fits."""
        allows_none = self.parameter.default is None
        return describe_misfit(self.title, self.parameter.annotation, self.value, allows_none)


def arguments_in(state: EvolvingState) -> Iterator[Argument]:
    """Yield the arguments of all timers, including failed timers, since those can be retried."""
    for timer in state.timers.pending():
        yield from _arguments_of(state, timer).values()


def _arguments_of(state: EvolvingState, timer: tuple[Any, ...]) -> dict[int | str, Argument]:
    """Return a timer's arguments by position or keyword.  Empty if its method exists only in a later version."""
    _due, method, stored_args, *_ = timer
    owner = state.subject
    if method == TIMER:
        owner, method, *_ = stored_args
    args, kwargs = timer_arguments(timer)
    values: dict[int | str, Any] = dict([*enumerate(args), *kwargs.items()])
    try:
        signature = _signature(owner.__class__, method)
        bound = signature.bind(*range(len(args)), **{keyword: keyword for keyword in kwargs})
    except (AttributeError, TypeError):
        return {}
    found = {}
    for name, given in bound.arguments.items():
        parameter = signature.parameters[name]
        for place in given if _is_variadic(parameter) else [given]:
            found[place] = Argument(f"{owner.__class__.__name__}.{method}({name})", parameter, values[place])
    return found


def _is_variadic(parameter: Parameter) -> bool:
    return parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


@cache
def _signature(kind: type, method: str) -> Signature:
    """Return the signature of a method, with its annotations evaluated."""
    names = {kind.__name__: kind} | getattr(inspect.unwrap(getattr(kind, method)), "__globals__", {})
    parameters = []
    for parameter in signature_in(kind, method).parameters.values():
        annotation = Any if parameter.annotation is Parameter.empty else resolved(parameter.annotation, names)
        parameters.append(parameter.replace(annotation=annotation))
    return Signature(parameters)


@dataclass(slots=True)
class MethodTimers:
    """The timers that call one method.

    Attributes:
        method: the method's name; for a nested object, "Class.method".
        objects: how many keyed objects have such timers before or after the code change; 1 for a single instance.
        pending, failed: how many timers are pending and how many have failed, after the code change.
        added, cancelled: how many timers the code change sets and removes.
        example_key: the key of the object that the example comes from.
        example: the first arguments of one timer, as shortened JSON data, by parameter name or else by position.
    """

    method: str
    objects: int = 0
    pending: int = 0
    failed: int = 0
    added: int = 0
    cancelled: int = 0
    example_key: str | None = None
    example: dict[str, Any] = field(default_factory=dict)


class _StoredTimer(NamedTuple):
    """A timer decoded without the user's classes.  `arguments` is keyed by position or keyword."""

    method: str
    has_failed: bool
    arguments: dict[int | str, Any]


class TimerTotals:
    """Totals the timers by method, object by object."""

    def __init__(self) -> None:
        self._by_method: dict[str, MethodTimers] = {}

    def methods(self) -> list[MethodTimers]:
        """Return the totals, sorted by method."""
        return [self._by_method[method] for method in sorted(self._by_method)]

    def add(self, key: str | None, before: Body, after: Body, state: EvolvingState, examples: Examples) -> None:
        """Add the timers of one object.  `after` is the stored form of `state`."""
        old = _timers_in(before)
        new = _timers_in(after)
        for method in {timer.method for timer in (*old.values(), *new.values())}:
            self._by_method.setdefault(method, MethodTimers(method)).objects += 1
        for id in old.keys() - new.keys():
            self._by_method[old[id].method].cancelled += 1
        for id, timer in new.items():
            total = self._by_method[timer.method]
            total.pending += not timer.has_failed
            total.failed += timer.has_failed
            total.added += id not in old
            # For the example, prefer a timer set by the old code, since its arguments may be outdated.
            is_first_kept = id in old and total.pending + total.failed == total.added + 1
            if timer.arguments and (is_first_kept or not total.example):
                total.example_key = key
                total.example = _example(timer, _arguments_of(state, state.timers.table[id]), examples)


def _timers_in(body: Body) -> dict[int, _StoredTimer]:
    found = {}
    for id, timer in body.timers.items:
        if not id:
            continue  # The timer table stores its id counter under the id 0.
        due_us, method, args, kwargs, *_ = map(unwrapped, unwrapped(timer))
        if method == TIMER:
            owner, nested_method, *args = args
            method = f"{owner.class_name}.{nested_method}"
        found[id] = _StoredTimer(method, due_us < 0, dict([*enumerate(args), *map(unwrapped, kwargs)]))
    return found


def _example(timer: _StoredTimer, arguments: dict[int | str, Argument], examples: Examples) -> dict[str, Any]:
    example = {}
    for place, value in islice(timer.arguments.items(), _MAX_ARGUMENTS):
        argument = arguments.get(place)
        if argument is None or _is_variadic(argument.parameter):
            name = str(examples.of(place))  # Such a keyword is user data, so it may be long or secret.
        else:
            name = argument.parameter.name
        # A string that no longer matches its annotation may be a password whose parameter is now a secret.
        may_be_secret = type(value) in (str, bytes) and argument is not None and argument.misfit()
        example[name] = HIDDEN if may_be_secret else examples.of(value)
    return example
