"""`Shape`: takes an instance of a declared class apart into a dict of its fields, and builds one from such a dict.

No constructor, validator or `__setattr__` of the class runs.  They could read a clock, or change a value a second time,
and a loaded instance would then differ from the stored one.  So there is a subclass of `Shape` for each way in which
classes keep their fields, and `shape_of` chooses among them.

Keys that begin with "~" hold the parts of an instance that are no fields.  No identifier begins so.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Container
from copy import deepcopy
from functools import cached_property
from types import FunctionType, MemberDescriptorType
from typing import Any, Final

from raftplug.typed.kinds import (
    CACHED_HASH,
    caches_hash,
    has_built_in_base,
    has_no_default,
    is_frozen_attrs,
    is_model,
    is_text,
    is_value_class,
)

EXTRA: Final = "~extra"
"""Holds a model's extra fields; in a message also the attributes of a dataclass that are no fields."""
PRIVATE: Final = "~private"
"""Holds a model's private attributes."""
VALUE: Final = "~value"
"""Holds the text of a subclass of str, or the form of a `StoredAs` class."""
UNSET: Final = "~unset"
"""Holds how a model's `model_fields_set` differs from its fields: those that were not set, and extra ones that were."""

_DETERMINISTIC_NAMES: Final = frozenset(
    {"bool", "int", "float", "str", "bytes", "list", "tuple", "dict", "set", "frozenset", "Decimal", "timedelta"}
    | {"Counter", "OrderedDict", "defaultdict", "deque"}
)
"""A default factory that uses no other names returns the same on every replica."""
_set_attribute: Final = object.__setattr__
_shapes: Final[dict[type, Shape]] = {}


class Unannounced:
    """The first base of raftplug's subclasses of a user's class, whose `__init_subclass__` must not see them."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        pass


class Shape:
    """The fields of a dataclass or of a plain class, which are in an instance's `__dict__` and slots.

    Attributes:
        kind: the class.
        names: of its declared fields.
        is_frozen: whether instances are immutable values.
        factories: the `default_factory` of each field that has one.
        required: the fields without a default.
        private: a model's private attributes, by name.
        has_extra: whether it is a model that allows extra fields.
        is_whole: whether the fields are all that an instance holds, unlike those of a dataclass with a built-in base.
    """

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self.is_frozen = False
        self.has_extra = False
        self.is_whole = not has_built_in_base(kind)
        self.private: dict[str, Any] = {}
        self.factories: dict[str, Callable[[], Any]] = {}
        self._defaults: dict[str, Any] = {}
        # The descriptors of the slots and of `__dict__` bypass any attribute access that the class overrides.
        self._slots: dict[str, Any] = {}
        for _, member in _members(kind):
            # That one slot is raftplug's own: it links a `Replicated` object to its state machine.
            if type(member) is MemberDescriptorType and member.__name__ != "_raftplug_machine":
                self._slots.setdefault(member.__name__, member)
        dict_descriptors = [vars(base).get("__dict__") for base in kind.__mro__]
        # Returns the `__dict__` of an instance; None if instances have only slots.
        self._attributes = next((each.__get__ for each in dict_descriptors if each is not None), None)
        self.names = self._declare()
        self.required = [name for name in self.names if name not in self._defaults and name not in self.factories]

    def _declare(self) -> tuple[str, ...]:
        """Record the defaults and the settings that the class declares, and return the names of its fields."""
        if not dataclasses.is_dataclass(self.kind):
            return ()
        self.is_frozen = self.kind.__dataclass_params__.frozen  # type: ignore[union-attr]
        fields = dataclasses.fields(self.kind)
        for field in fields:
            if field.default_factory is not dataclasses.MISSING:
                self.factories[field.name] = field.default_factory
            elif field.default is not dataclasses.MISSING:
                self._defaults[field.name] = field.default
        return tuple(field.name for field in fields)

    def read(self, instance: Any) -> dict[str, Any]:
        """Return a new dict of the instance's fields."""
        fields: dict[str, Any] = self._attributes(instance).copy() if self._attributes else {}
        fields.pop("__orig_class__", None)  # `Box[int]()` sets it.
        if self._slots:
            for name, slot in self._slots.items():
                try:
                    fields[name] = slot.__get__(instance)
                except AttributeError:  # The slot is empty.
                    continue
        return fields

    def write(self, instance: Any, fields: dict[str, Any]) -> None:
        """Replace all fields of an instance."""
        if self._slots:
            fields = dict(fields)
            for name, slot in self._slots.items():
                slot.__set__(instance, fields.get(name))  # Also if it is to be empty: deleting an empty slot raises.
                is_missing = fields.pop(name, slot) is slot
                if is_missing:
                    slot.__delete__(instance)
        if self._attributes:
            attributes = self._attributes(instance)
            if attributes:
                attributes.clear()
            for name, value in fields.items():  # One by one, so that the instances of a class share their keys.
                attributes[name] = value

    def build(self, fields: dict[str, Any]) -> Any:
        """Return a new instance with these fields."""
        instance = object.__new__(self.kind)
        self.write(instance, fields)
        return instance

    def defaults(self, fields: dict[str, Any], skipped: Container[str] = (), accepts: Any = None) -> dict[str, Any]:
        """Return the default of each declared field that `fields` lacks, if it is the same on every replica.

        Args:
            fields: those of an instance.
            skipped: fields that get no default.
            accepts: says whether a factory may be called; by default `is_constant`.
        """
        found = {}
        for name in self.names:
            if name in fields or name in skipped:
                continue
            if name in self._defaults:
                found[name] = self._defaults[name]
            elif name in self.factories and (accepts or is_constant)(self.factories[name]):
                found[name] = self.factories[name]()
        return found

    def private_defaults(self, skipped: Container[str], accepts: Callable[[Any], bool]) -> dict[str, Any]:
        """Return the defaults of a model's private attributes.  The arguments are those of `defaults`."""
        found = {}
        for name, attribute in self.private.items():
            if name in skipped:
                continue
            if type(attribute.default).__name__ != "PydanticUndefinedType":
                found[name] = deepcopy(attribute.default)
            elif attribute.default_factory is not None and accepts(attribute.default_factory):
                found[name] = attribute.default_factory()
        return found

    def to_message(self, fields: dict[str, Any]) -> dict[str, Any]:
        """Move the attributes that are no declared fields under `EXTRA`, so that a receiver can check the others."""
        others = {name: fields.pop(name) for name in [*fields] if name not in self.names}
        return {**fields, EXTRA: others} if others else fields

    def from_message(self, fields: dict[str, Any]) -> dict[str, Any]:
        """Undo `to_message`."""
        fields.update(fields.pop(EXTRA, ()))
        return fields


def _members(kind: type) -> list[tuple[str, Any]]:
    """Return the names and members of a class and of its bases, its own first."""
    return [member for base in kind.__mro__ for member in vars(base).copy().items()]


class _NamedTupleShape(Shape):
    """The fields of a named tuple, which are its items."""

    def _declare(self) -> tuple[str, ...]:
        self.is_frozen = True
        self.is_whole = True
        self._defaults = self.kind._field_defaults
        return tuple(self.kind._fields)

    def read(self, instance: Any) -> dict[str, Any]:
        return dict(zip(self.names, instance, strict=True))

    def build(self, fields: dict[str, Any]) -> Any:
        return tuple.__new__(self.kind, [fields[name] for name in self.names])


class _CachingShape(Shape):
    """A frozen class whose instances may cache results.  A read fills a cache on one replica, so none is stored."""

    def __init__(self, kind: Any) -> None:
        self._caches = {name for name, member in _members(kind) if isinstance(member, cached_property)}
        super().__init__(kind)
        self.is_frozen = True
        self.is_whole = True

    def read(self, instance: Any) -> dict[str, Any]:
        fields = super().read(instance)
        return {
            name: None if name == CACHED_HASH else value for name, value in fields.items() if name not in self._caches
        }


class AttrsShape(_CachingShape):
    """The fields of a frozen class of attrs."""

    def _declare(self) -> tuple[str, ...]:
        for field in self.kind.__attrs_attrs__:
            is_factory = hasattr(field.default, "takes_self")
            if is_factory:
                if not field.default.takes_self:  # Otherwise it needs the instance, which does not exist yet.
                    self.factories[field.name] = field.default.factory
            elif not has_no_default(field):
                self._defaults[field.name] = field.default
        names = tuple(field.name for field in self.kind.__attrs_attrs__)
        generated = {name for name, slot in self._slots.items() if "__attrs_attrs__" in vars(slot.__objclass__)}
        self._caches |= generated - {*names, CACHED_HASH}  # attrs turns a cached property into a slot.
        return names

    def write(self, instance: Any, fields: dict[str, Any]) -> None:
        """Replace all fields.  A cached hash must exist, and None makes attrs compute it again."""
        super().write(instance, {**fields, CACHED_HASH: None} if caches_hash(self.kind) else fields)


class _TextShape(_CachingShape):
    """A subclass of str.  Its text is the field `VALUE`, beside any attributes."""

    def _declare(self) -> tuple[str, ...]:
        return (VALUE,)

    def read(self, instance: Any) -> dict[str, Any]:
        return {VALUE: str.__str__(instance), **super().read(instance)}

    def build(self, fields: dict[str, Any]) -> Any:
        instance = str.__new__(self.kind, str.__str__(fields[VALUE]))
        self.write(instance, {name: each for name, each in fields.items() if name != VALUE})
        return instance


class _ModelShape(Shape):
    """The fields of a pydantic model, with its extra fields, its private attributes, and which fields were set."""

    def _declare(self) -> tuple[str, ...]:
        self.is_frozen = bool(self.kind.model_config.get("frozen"))
        self.has_extra = self.kind.model_config.get("extra") == "allow"
        self.private = self.kind.__private_attributes__
        for name, field in self.kind.model_fields.items():
            if field.default_factory is not None:
                self.factories[name] = field.default_factory
            elif not field.is_required():
                self._defaults[name] = field  # `defaults` asks it for the value.
        return tuple(self.kind.model_fields)

    def read(self, instance: Any) -> dict[str, Any]:
        fields = dict(instance.__dict__)
        if unset := tuple(sorted(fields.keys() ^ instance.__pydantic_fields_set__)):
            fields[UNSET] = unset
        for key, held in ((EXTRA, instance.__pydantic_extra__), (PRIVATE, instance.__pydantic_private__)):
            if held is not None:
                fields[key] = held
        return fields

    def write(self, instance: Any, fields: dict[str, Any]) -> None:
        fields = dict(fields)
        unset = fields.pop(UNSET, ())
        extra = fields.pop(EXTRA, None)
        if extra is None and self.has_extra:
            extra = {}
        _set_attribute(instance, "__pydantic_extra__", extra)
        _set_attribute(instance, "__pydantic_private__", fields.pop(PRIVATE, None))
        _set_attribute(instance, "__pydantic_fields_set__", fields.keys() ^ unset)
        _set_attribute(instance, "__dict__", fields)

    def defaults(self, fields: dict[str, Any], skipped: Container[str] = (), accepts: Any = None) -> dict[str, Any]:
        found = super().defaults(fields, skipped, accepts)
        # `get_default` copies a mutable default, so that instances do not share it.
        found.update({name: found[name].get_default() for name in found if name in self._defaults})
        if not found:
            return found
        return {**found, UNSET: (*fields.get(UNSET, ()), *found)}  # A field that has its default was not set.

    def to_message(self, fields: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if name in self.names or name[0] == "~"}

    def from_message(self, fields: dict[str, Any]) -> dict[str, Any]:
        return fields


def without(fields: dict[str, Any], names: frozenset[str]) -> dict[str, Any]:
    """Return what `Shape.read` would return if the class lacked the fields `names`."""
    fields = {name: value for name, value in fields.items() if name not in names}
    if unset := tuple(each for each in fields.pop(UNSET, ()) if each not in names):
        fields[UNSET] = unset
    return fields


def rejoined(fields: dict[str, Any], whole: dict[str, Any], names: frozenset[str]) -> dict[str, Any]:
    """Undo `without`: return `fields` with `names` at the values and the positions that they have in `whole`."""
    names = names.intersection(whole)
    fields = without(fields, names)
    if unset := names.intersection(whole.get(UNSET, ())):
        fields[UNSET] = tuple(sorted(unset.union(fields.get(UNSET, ()))))
    return {name: value for name, value in whole.items() if name in names or name in fields} | fields


def needs_arguments(factory: Any) -> bool:
    """Return whether a default factory has a required parameter, to which pydantic passes the other fields."""
    code = getattr(factory, "__code__", None)
    return bool(code and not hasattr(factory, "__self__") and code.co_argcount > len(factory.__defaults__ or ()))


def is_constant(factory: Any) -> bool:
    """Return whether a default factory needs no argument, and can reach neither a clock nor a random source."""
    return not needs_arguments(factory) and _uses_only_constants(factory)


def _uses_only_constants(factory: Any) -> bool:
    if type(factory) is FunctionType:
        return set(factory.__code__.co_names) <= _DETERMINISTIC_NAMES and not factory.__closure__
    if not isinstance(factory, type):
        return False
    if is_value_class(factory) and not issubclass(factory, enum.Enum):
        return all(map(_uses_only_constants, shape_of(factory).factories.values()))
    return factory.__name__ in _DETERMINISTIC_NAMES


def shape_of(kind: type) -> Shape:
    """Return the shape of a declared class that is no Enum."""
    if kind not in _shapes:
        _shapes[kind] = _new_shape(kind)
    return _shapes[kind]


def _new_shape(kind: type) -> Shape:
    if is_model(kind):
        return _ModelShape(kind)
    if issubclass(kind, tuple):
        return _NamedTupleShape(kind)
    if is_frozen_attrs(kind):
        return AttrsShape(kind)
    if is_text(kind):
        return _TextShape(kind)
    return Shape(kind)
