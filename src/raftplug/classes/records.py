"""Tracked records: instances of a subclass of the user's class, which pass for instances of that class itself."""

from __future__ import annotations

from abc import ABCMeta
from functools import cache
from types import MappingProxyType
from typing import Any, ClassVar

from raftplug.classes.current import Tracked, changing
from raftplug.typed.shapes import Shape, is_model, shape_of
from raftplug.typed.types import STANDS_FOR


class Record(Tracked):
    """The place of a change is the attribute's name, and its old value all fields: a validator may change any."""

    __slots__ = ()
    _shape_: ClassVar[Shape]

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        kind = cls._shape_.kind
        is_copy = is_model(kind) and not args and not kwargs  # pydantic fills a blank instance.
        return object.__new__(kind) if is_copy else kind(*args, **kwargs)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self._shape_.kind

    def __setattr__(self, name: str, value: Any) -> None:
        changing(self).append((self, name, self._content_()))
        self._shape_.kind.__setattr__(self, name, value)

    def __delattr__(self, name: str) -> None:
        changing(self).append((self, name, self._content_()))
        self._shape_.kind.__delattr__(self, name)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._shape_.build(self._content_()).__reduce_ex__(protocol)

    def _content_(self) -> Any:
        return self._shape_.read(self)

    def _fill_(self, content: Any) -> None:
        self._shape_.write(self, content)

    def _undo_(self, place: Any, old: Any) -> None:
        self._shape_.write(self, old)


@cache
def _tracked_class(kind: Any) -> type:
    shape = shape_of(kind)
    members = {"__slots__": ("_tag_",), "__module__": kind.__module__, "__qualname__": kind.__qualname__}
    members["_shape_"] = shape
    if kind.__dictoffset__ and not is_model(kind):
        members["__dict__"] = property(lambda self: MappingProxyType(shape.read(self)))
    meta = type(kind)
    make: Any = (
        ABCMeta.__new__ if issubclass(meta, ABCMeta) else type.__new__
    )  # Not pydantic's: it would build a model.
    made: type = make(meta, kind.__name__, (Record, kind), members)
    STANDS_FOR[made] = kind
    return made


def new_record(kind: type, tag: int | None) -> Record:
    """A tracked instance without fields."""
    record: Record = object.__new__(_tracked_class(kind))
    object.__setattr__(record, "_tag_", tag)
    return record
