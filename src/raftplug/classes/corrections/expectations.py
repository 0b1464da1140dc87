"""Finds the types that a place in an object may hold: by its annotation, or else by the values stored there."""

from __future__ import annotations

import typing
from collections import abc
from collections.abc import Iterable
from types import NoneType, UnionType
from typing import Any, Final, NamedTuple, get_args, get_origin

from raftplug.typed.annotations import UNKNOWN
from raftplug.typed.types import STANDS_FOR

_EXAMPLES_PER_CLASS: Final = 8
# The class that a new value gets if an annotation names only its interface.
_CONCRETE: Final[dict[Any, type]] = {
    abc.Iterable: list,
    abc.Collection: list,
    abc.Sequence: list,
    abc.MutableSequence: list,
    abc.Mapping: dict,
    abc.MutableMapping: dict,
    abc.Set: set,
    abc.MutableSet: set,
}


class Choice(NamedTuple):
    """One type that a value may have.

    Attributes:
        kind: a class, or `Literal`, or `Any`.
        arguments: those of the annotation, as in `dict[str, int]`; empty if there are none.
    """

    kind: Any
    arguments: tuple[Any, ...] = ()


class Place(NamedTuple):
    """An attribute, or a part of one, and what is known of its type.

    Attributes:
        path: its name for errors, such as `lines["tea"].count`.
        annotation: its annotation, or UNKNOWN.
        stored: its present value, or UNKNOWN.
        neighbors: the values in places of the same kind, such as the other items of a list.
    """

    path: str
    annotation: Any = UNKNOWN
    stored: Any = UNKNOWN
    neighbors: tuple[Any, ...] = ()

    def examples(self) -> list[Any]:
        """Return the stored values that show the type.  None shows nothing: it is how any optional value begins."""
        if self.stored is not UNKNOWN and self.stored is not None:
            return [self.stored]
        return [value for value in self.neighbors if value is not None]

    def examples_of(self, kind: type) -> list[Any]:
        """Return the stored value and its neighbors, as far as they have this class."""
        return [value for value in (self.stored, *self.neighbors) if class_of(value) is kind]

    def stored_choices(self) -> list[Choice]:
        """Return the types that the stored values show."""
        kinds = dict.fromkeys(map(class_of, self.examples()))
        if kinds and any(value is None for value in (self.stored, *self.neighbors)):
            kinds[NoneType] = None
        return [Choice(kind) for kind in kinds]


def class_of(value: Any) -> Any:
    """Return the class of a stored value as its user knows it, not that of its tracked copy."""
    return STANDS_FOR.get(type(value), type(value))


def sample(values: Iterable[Any]) -> tuple[Any, ...]:
    """Return a few values of each class, so that the work for an item does not grow with its container."""
    by_class: dict[type, list[Any]] = {}
    for value in values:
        found = by_class.setdefault(class_of(value), [])
        if len(found) < _EXAMPLES_PER_CLASS:
            found.append(value)
    return tuple(value for found in by_class.values() for value in found)


def choices_of(annotation: Any) -> list[Choice]:
    """Return the types that an annotation allows.  The list is empty if the annotation is UNKNOWN or says nothing."""
    origin = get_origin(annotation) or annotation
    arguments = get_args(annotation)
    if annotation is None:
        return [Choice(NoneType)]
    if origin in (Any, object):
        return [Choice(Any)]
    if origin is typing.Literal:
        return [Choice(origin, arguments)]
    if origin in (typing.Union, UnionType):
        members = [choices_of(member) for member in arguments]
        return [choice for member in members for choice in member] if all(members) else []
    if origin in (typing.Annotated, typing.Final, typing.Required, typing.NotRequired) and arguments:
        return choices_of(arguments[0])
    if isinstance(annotation, typing.NewType):
        return choices_of(annotation.__supertype__)
    if type(annotation).__name__ == "TypeAliasType":  # The statement `type`, from Python 3.12 on.
        return choices_of(annotation.__value__)
    if isinstance(origin, type):
        return [Choice(_CONCRETE.get(origin, origin), arguments)]
    return []
