"""The description of this code's classes that a logged shape carries to the `FieldHistory` of every replica."""

from __future__ import annotations

import enum
from contextlib import suppress
from typing import Any

from raftplug import codec
from raftplug.classes.evolution.additions import is_pure
from raftplug.classes.evolution.shapes import ClassShape
from raftplug.classes.ledger.history import SentClass
from raftplug.classes.state import State
from raftplug.errors import InvalidTransition
from raftplug.typed.earlier import declared_shape
from raftplug.typed.shapes import is_model
from raftplug.typed.types import Types


def describe(state: State, own: ClassShape) -> bytes:
    """Return the `SentClass` of each class that a state's code declares, encoded for the log; `own` is its shape."""
    types = state.definition.types
    classes = {name: SentClass(names, {}, False) for name, names in types.known().items()}
    for name, kind in types.classes().items():
        if issubclass(kind, enum.Enum):
            continue
        shape = declared_shape(kind)
        if shape.names:
            fields, defaults = list(shape.names), shape.defaults({}, (), is_pure)
        elif name in own.interface["fields"]:  # Only the shape knows the attributes of a nested `Replicated` class.
            fields, defaults = own.interface["fields"][name], _values(state, own.defaults.get(name, {}))
        else:
            continue
        encoded = {}
        for field in fields:
            with suppress(InvalidTransition):  # No call could have sent it either.
                if field in defaults:
                    encoded[field] = codec.encode(types.encode(defaults[field]))
        classes[name] = SentClass(fields, encoded, is_model(kind))
        if issubclass(kind, Exception):
            classes.setdefault(kind.__name__, classes[name])  # An exception is kept under this name.
    return codec.encode({name: [*classes[name]] for name in sorted(classes)})


def has_exception_defaults(types: Types) -> bool:
    """Return whether a field of a declared exception has a default."""
    shapes = [declared_shape(kind) for kind in types.classes().values() if issubclass(kind, Exception)]
    return any(len(shape.required) < len(shape.names) for shape in shapes)


def _values(state: State, bodies: dict[str, bytes]) -> dict[str, Any]:
    """Return the values of the defaults that a shape has for one class."""
    if not bodies:
        return {}
    decoder = state.part_loader()
    values = {field: decoder.part(body, state.subject, None)[0][""] for field, body in bodies.items()}
    decoder.finish()
    return values


def attached(shape: ClassShape, description: bytes) -> ClassShape:
    """Return a shape that carries what `describe` returned.

    It follows the names of the methods: only there does release 0.5.0 accept a further item, and leave it out of its
    checksums.
    """
    methods: list[Any] = [*shape.methods, description]
    return shape._replace(methods=methods)


def detached(shape: ClassShape) -> tuple[ClassShape, bytes | None]:
    """Return a logged shape without the description that is `attached`, and that description, if it has one."""
    methods: list[Any] = shape.methods
    if methods and isinstance(methods[-1], bytes):
        return shape._replace(methods=methods[:-1]), methods[-1]
    return shape, None
