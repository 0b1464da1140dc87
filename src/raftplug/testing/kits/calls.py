"""Example calls for a `Replicated` class that gives none, made from the annotations of its methods."""

from __future__ import annotations

import enum
import inspect
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from random import Random
from types import NoneType, UnionType
from typing import Any, Final, Literal, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from raftplug.classes.calls import TYPED
from raftplug.classes.machine import ReplicatedMachine
from raftplug.typed.shapes import is_value_class, shape_of

_DEPTH: Final = 3
_SCALARS: Final[dict[Any, Callable[[Random], Any]]] = {
    NoneType: lambda random: None,
    bool: lambda random: random.random() < 0.5,
    int: lambda random: random.randrange(-2, 10),
    float: lambda random: random.randrange(40) / 4,
    str: lambda random: random.choice("abc"),
    bytes: lambda random: random.choice([b"a", b"b"]),
    Decimal: lambda random: Decimal(random.randrange(1000)) / 100,
    UUID: lambda random: UUID(int=random.randrange(3)),
    date: lambda random: date(2030, 1, random.randint(1, 3)),
    datetime: lambda random: datetime(2030, 1, random.randint(1, 3), tzinfo=UTC),
    time: lambda random: time(random.randrange(24)),
    timedelta: lambda random: timedelta(seconds=random.randrange(5)),
}


def example_call(machine: ReplicatedMachine, random: Random, *, writes: bool) -> Any:
    """The request for a random call of a method that writes, or of one that reads."""
    definition = machine.state.definition
    methods = definition.writes if writes else definition.reads
    name = random.choice(sorted(methods))
    hints = _hints(inspect.unwrap(getattr(type(machine.subject), name)))
    args, kwargs = [], {}
    for each in methods[name].parameters.values():
        if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            has_default = each.default is not each.empty and each.default is not None
            value = _value(hints.get(each.name, type(each.default) if has_default else Any), random, _DEPTH)
            if each.kind is each.KEYWORD_ONLY:
                kwargs[each.name] = machine.types.encode(value)
            else:
                args.append(machine.types.encode(value))
    return {TYPED: [name, args, kwargs]} if kwargs else [name, *args]


def _hints(owner: Any) -> dict[str, Any]:
    with suppress(Exception):  # A name that only a type checker imports.
        return get_type_hints(owner)
    return {}


def _value(hint: Any, random: Random, depth: int) -> Any:
    kind, parts = get_origin(hint) or hint, get_args(hint)
    if kind in (Union, UnionType):
        return _value(random.choice(parts), random, depth)
    if kind is Literal:
        return random.choice(parts)
    if not isinstance(kind, type) or depth <= 0:
        return _SCALARS[random.choice((str, int))](random)
    if kind in _SCALARS:
        return _SCALARS[kind](random)
    if issubclass(kind, enum.Enum):
        return random.choice(list(kind))
    if is_value_class(kind):
        shape, hints = shape_of(kind), _hints(kind)
        return shape.build({name: _value(hints.get(name, Any), random, depth - 1) for name in shape.names})
    if kind is tuple and parts and parts[-1] is not ...:
        return tuple(_value(each, random, depth - 1) for each in parts)
    items = [_value(parts[0] if parts else Any, random, depth - 1) for _ in range(random.randrange(3))]
    if hasattr(kind, "keys"):
        return {key: _value(parts[-1] if parts else Any, random, depth - 1) for key in items}
    if kind in (tuple, set, frozenset):
        return kind(items)
    return items if hasattr(kind, "__iter__") else _value(Any, random, 0)
