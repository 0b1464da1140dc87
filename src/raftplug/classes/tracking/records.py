"""Tracked records: instances of a subclass of the user's class, which pass for instances of that class itself."""

from __future__ import annotations

from abc import ABCMeta
from functools import cache
from types import MappingProxyType
from typing import Any, ClassVar

from raftplug.classes.tracking.current import Tracked, changing, here
from raftplug.typed.shapes import Shape, Unannounced, is_model, shape_of
from raftplug.typed.types import STANDS_FOR


class _StandIn(Unannounced):
    __slots__ = ()
    _shape_: ClassVar[Shape]

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        kind = cls._shape_.kind
        is_copy = is_model(kind) and not args and not kwargs  # pydantic fills a blank instance.
        return object.__new__(kind) if is_copy else kind(*args, **kwargs)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self._shape_.kind

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._shape_.build(self._shape_.read(self)).__reduce_ex__(protocol)


class Record(_StandIn, Tracked):
    """The place of a change is the attribute's name, and its old value all fields: a validator may change any.

    Attributes:
        _rest_: stored fields for which the class has no slot since a rollback.  Only snapshots see them.
    """

    __slots__ = ()
    _rest_: dict[str, Any] | None = None

    def __setattr__(self, name: str, value: Any) -> None:
        changing(self).append((self, name, self._content_()))
        self._shape_.kind.__setattr__(self, name, value)

    def __delattr__(self, name: str) -> None:
        changing(self).append((self, name, self._content_()))
        self._shape_.kind.__delattr__(self, name)

    def _content_(self) -> Any:
        return self._shape_.read(self)

    def _fill_(self, content: Any) -> None:
        self._shape_.write(self, content)

    def _undo_(self, place: Any, old: Any) -> None:
        self._shape_.write(self, old)


def _is_changing(record: Record) -> bool:
    """Whether the last change that the present call has logged is one of this record."""
    log = here.state and here.state.log
    return bool(log and log[-1][0] is record)


def _attributes_of(record: Record) -> Any:
    """A record's `__dict__`.  Its own `__setattr__` and descriptors may write to it, since the change is logged."""
    shape = record._shape_
    if _is_changing(record) and shape._attributes and here.state.rules.opens_dict:
        return shape._attributes(record)
    return MappingProxyType(shape.read(record))


class _Attributes(property):
    """The `__dict__` of a record's class.  pydantic's `validate_assignment` sets a field by replacing it whole."""

    def __set__(self, record: Any, attributes: dict[str, Any]) -> None:
        if _is_changing(record) and here.state.rules.replaces_dict and here.state.log[-1][1] != "__dict__":
            new = dict(attributes)
            present = _attributes_of(record)
            present.clear()
            present.update(new)
        else:
            super().__set__(record, attributes)  # It raises, since there is no setter.


@cache
def _tracked_class(kind: Any) -> type:
    members: dict[str, Any] = {"__slots__": ("_tag_", "_refs_", *(() if kind.__dictoffset__ else ("_rest_",)))}
    if kind.__dictoffset__ and not is_model(kind):
        members["__dict__"] = _Attributes(_attributes_of)
    return _subclass(type(kind), (Record, kind), members)


@cache
def _retired_class(kind: Any) -> type:
    """Its only base is `kind`, since Python changes the class of an object only between equal layouts."""
    meta = type("Retired", (type(kind),), {"mro": lambda cls: [cls, _StandIn, Unannounced, *kind.__mro__]})
    return _subclass(meta, (kind,), {"__slots__": (), "__del__": lambda self: None})


def _subclass(meta: type, bases: tuple[type, ...], members: dict[str, Any]) -> type:
    kind = bases[-1]
    members.update(__module__=kind.__module__, __qualname__=kind.__qualname__, _shape_=shape_of(kind))
    make: Any = (
        ABCMeta.__new__ if issubclass(meta, ABCMeta) else type.__new__
    )  # Not pydantic's: it would build a model.
    made: type = make(meta, kind.__name__, bases, members)
    STANDS_FOR[made] = kind
    return made


def new_record(kind: type, tag: int | None) -> Record:
    """A tracked instance without fields."""
    record: Record = object.__new__(_tracked_class(kind))
    object.__setattr__(record, "_tag_", tag)
    object.__setattr__(record, "_refs_", 0)
    if not kind.__dictoffset__:
        object.__setattr__(record, "_rest_", None)
    return record


def retire(original: Any) -> None:
    """A copy takes the place of an object: the `__del__` of its class runs for the copy alone."""
    vars(object)["__class__"].__set__(original, _retired_class(original.__class__))
