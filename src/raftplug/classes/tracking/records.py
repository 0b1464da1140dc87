"""Tracks the changes of *records*: instances of the user's mutable classes, such as dataclasses and pydantic models.

The user's class is left alone, since it is also used outside the state.  Instead, the state holds a copy of each
instance, made from a generated subclass whose `__setattr__` and `__delattr__` write to the call's undo log.  That copy
passes for an instance of the user's class itself, so that `==`, `repr` and `dataclasses.replace` behave as usual.
"""

from __future__ import annotations

from abc import ABCMeta
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from types import MappingProxyType
from typing import Any, ClassVar, Final

from raftplug.classes.tracking.comparisons import comparisons_for, posing_metaclass
from raftplug.classes.tracking.current import Tracked, changing, here
from raftplug.typed.kinds import is_model
from raftplug.typed.shapes import Shape, Unannounced, shape_of
from raftplug.typed.types import STANDS_FOR

_set: Final = object.__setattr__  # A record's own `__setattr__` would log the change.


class _StandIn(Unannounced):
    """Poses as the user's class: `__class__` names that, and new instances and copies are ordinary ones."""

    __slots__ = ()
    _shape_: ClassVar[Shape]  # The layout of the user's class, which reads and writes the fields of an instance.

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        kind = cls._shape_.kind
        if is_model(kind) and not args and not kwargs:
            return object.__new__(kind)  # pydantic copies a model by filling a blank instance.
        return kind(*args, **kwargs)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self._shape_.kind

    def __reduce_ex__(self, protocol: Any) -> Any:
        ordinary = self._shape_.build(self._shape_.read(self))
        return ordinary.__reduce_ex__(protocol)


class Record(_StandIn, Tracked):
    """The base of tracked records.

    The undo log gets the attribute's name and a copy of all fields, since a validator or a setter may change any.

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
    """Return whether the last change that the present call has logged is one of this record."""
    log = here.state and here.state.log
    return bool(log and log[-1][0] is record)


def _is_setting_field(record: Record) -> bool:
    """Return whether the present call is assigning one attribute of this record, and not its `__dict__` as such."""
    if not _is_changing(record):
        return False
    _, name, _ = here.state.log[-1]
    return bool(name != "__dict__")


def _attributes_of(record: Record) -> Any:
    """Return a record's `__dict__`, normally as a read-only view: a write to it would bypass the undo log.

    The class's own `__setattr__` and descriptors get the real one, since their change has just been logged.
    """
    shape = record._shape_
    if _is_changing(record) and shape._attributes and here.state.rules.opens_dict:
        return shape._attributes(record)
    return MappingProxyType(shape.read(record))


class _Attributes(property):
    """The `__dict__` of a record's class.  pydantic's `validate_assignment` sets a field by replacing it whole."""

    def __set__(self, record: Any, attributes: dict[str, Any]) -> None:
        if _is_setting_field(record) and here.state.rules.replaces_dict:
            new = dict(attributes)  # It may be the very dict that is cleared below.
            present = _attributes_of(record)
            present.clear()
            present.update(new)
        else:
            super().__set__(record, attributes)  # It raises, since there is no setter.


@contextmanager
def _twin(value: Any) -> Iterator[Any]:
    """Lend an ordinary instance with the fields of a record.  Any other value stands for itself."""
    if not issubclass(type(value), _StandIn):
        yield value
        return
    ordinary = value._shape_.build(value._shape_.read(value))
    try:
        yield ordinary
    finally:
        if hasattr(type(ordinary), "__del__"):
            retire(ordinary)


@cache
def tracked_class(kind: Any) -> type:
    """Return the subclass whose instances are the tracked records of a user's class."""
    has_dict = bool(kind.__dictoffset__)
    slots = ("_tag_", "_refs_") if has_dict else ("_tag_", "_refs_", "_rest_")  # A dict has room for any field.
    members: dict[str, Any] = {"__slots__": slots, **comparisons_for(kind, _twin)}
    if has_dict and not is_model(kind):
        members["__dict__"] = _Attributes(_attributes_of)
    return _subclass(posing_metaclass(kind.__class__), (Record, kind), members)


@cache
def _retired_class(kind: Any) -> type:
    """Return a subclass that poses as `kind`, but whose `__del__` does nothing.

    Python changes the class of an object only between equal layouts.  So `kind` is its only base, and a metaclass
    inserts the others into the method resolution order.
    """
    meta = type("Retired", (type(kind),), {"mro": lambda cls: [cls, _StandIn, Unannounced, *kind.__mro__]})
    return _subclass(meta, (kind,), {"__slots__": (), "__del__": lambda self: None})


def _subclass(meta: type, bases: tuple[type, ...], members: dict[str, Any]) -> type:
    """Make a subclass with the name of the user's class, which is the last of `bases`."""
    kind = bases[-1]
    members.update(__module__=kind.__module__, __qualname__=kind.__qualname__, _shape_=shape_of(kind))
    # The class's own metaclass is bypassed: pydantic's would build a new model.
    make: Any = ABCMeta.__new__ if issubclass(meta, ABCMeta) else type.__new__
    made: type = make(meta, kind.__name__, bases, members)
    STANDS_FOR[made] = kind
    return made


def new_record(kind: type, tag: int | None) -> Record:
    """Return a tracked instance of a user's class, as yet without fields.  Its `__init__` does not run."""
    record: Record = object.__new__(tracked_class(kind))
    _set(record, "_tag_", tag)
    _set(record, "_refs_", 0)
    if not kind.__dictoffset__:
        _set(record, "_rest_", None)
    return record


def retire(original: Any) -> None:
    """Disable the `__del__` of an object whose tracked copy has taken its place: to the user, it still lives."""
    # An assignment would go through the class's `__setattr__`, which a frozen class refuses.
    vars(object)["__class__"].__set__(original, _retired_class(original.__class__))
