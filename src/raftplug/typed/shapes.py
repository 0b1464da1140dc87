"""`Shape`: reads and writes the fields of a declared class, without running its constructor or its validators."""

from __future__ import annotations

import builtins
import dataclasses
import enum
import re
import sys
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from copy import deepcopy
from functools import cached_property
from types import FunctionType, MemberDescriptorType
from typing import Any, Final, get_args, get_origin, get_type_hints

EXTRA: Final = "~extra"
"""Holds a model's extra fields; in a message also the attributes of a dataclass that are no fields."""
PRIVATE: Final = "~private"
VALUE: Final = "~value"
"""Holds the text of a subclass of str, or the form of a `StoredAs` class."""
_HASH: Final = "_attrs_cached_hash"
UNSET: Final = "~unset"  # The fields that were not set, and the extra ones that were.
_PYTHON_CLASS: Final = 1 << 9  # Py_TPFLAGS_HEAPTYPE
_CONSTANT: Final = frozenset(
    {"bool", "int", "float", "str", "bytes", "list", "tuple", "dict", "set", "frozenset", "Decimal", "timedelta"}
    | {"Counter", "OrderedDict", "defaultdict", "deque"}
)
_set: Final = object.__setattr__
_shapes: Final[dict[type, Shape]] = {}


def is_model(kind: type) -> bool:
    """Whether it is a pydantic model; pydantic is never imported."""
    return hasattr(kind, "model_fields") and hasattr(kind, "__pydantic_validator__")


def is_value_class(kind: type) -> bool:
    """Whether it is a dataclass, a pydantic model, a named tuple or an Enum."""
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_fields")
    return dataclasses.is_dataclass(kind) or is_model(kind) or is_named_tuple or issubclass(kind, enum.Enum)


def is_frozen_attrs(kind: type) -> bool:
    """Whether it is a frozen class of attrs, which is never imported."""
    is_frozen = hasattr(kind, "__attrs_attrs__") and getattr(kind.__setattr__, "__name__", "") == "_frozen_setattrs"
    return is_frozen and is_plain_class(kind) and not is_value_class(kind)


def is_mutable_attrs(kind: type) -> bool:
    """Whether it is a class of attrs that is not frozen.  Its instances are stored as those of a plain class are."""
    return hasattr(kind, "__attrs_attrs__") and is_plain_class(kind) and not has_fields(kind)


def unassigned_fields(kind: Any) -> set[str]:
    """Return the fields with `init=False` that the generated `__init__` may leave unassigned."""
    if dataclasses.is_dataclass(kind):  # It leaves a plain default in the class.
        fields = dataclasses.fields(kind)
        return {field.name for field in fields if not field.init and field.default_factory is dataclasses.MISSING}
    attributes = getattr(kind, "__attrs_attrs__", ())
    return {field.name for field in attributes if not field.init and type(field.default).__name__ == "_Nothing"}


def caches_of(kind: Any) -> list[str]:
    """Return the slots in which an attrs class caches its hash or a `cached_property`."""
    fields = {field.name for field in kind.__attrs_attrs__}
    generated = [base for base in kind.__mro__ if "__attrs_attrs__" in vars(base)]
    slots = {name for base in generated for name, member in vars(base).items() if type(member) is MemberDescriptorType}
    if _caches_hash(kind):
        slots.add(_HASH)
    return sorted(slots - fields)


def _caches_hash(kind: type) -> bool:
    return _HASH in getattr(getattr(kind.__hash__, "__code__", None), "co_names", ())


def replaces(kind: type, draft: type) -> bool:
    """Whether `dataclass(slots=True)` made `kind` in place of `draft`.

    The decorator copies the class, and some of the copy's methods still refer to the draft.  Nothing else does.
    """
    fields = vars(kind).get("__dataclass_fields__")
    is_copy = fields is not None and fields is vars(draft).get("__dataclass_fields__")
    return is_copy and "__slots__" in vars(kind) and "__slots__" not in vars(draft)


def is_text(kind: type) -> bool:
    """Whether it is a subclass of str, other than an Enum."""
    return issubclass(kind, str) and kind is not str and not is_value_class(kind)


def has_fields(kind: type) -> bool:
    """Whether it is a value class, a frozen class of attrs or a subclass of str."""
    return is_value_class(kind) or is_frozen_attrs(kind) or is_text(kind)


def is_plain_class(kind: type) -> bool:
    """Whether its instances are nothing but their attributes."""
    bases = kind.__mro__[:-1]
    return (
        bool(bases)
        and all(each.__flags__ & _PYTHON_CLASS for each in bases)
        and not any("__new__" in vars(each) for each in bases)
    )


def annotated(owner: Any) -> Iterator[type]:
    """The classes that the annotations of a class or a function name, as far as they can be resolved."""
    pending: list[Any] = []
    if isinstance(owner, type) and is_model(owner):
        pending += [each.annotation for each in owner.model_fields.values()]  # type: ignore[attr-defined]
    else:
        try:
            pending += get_type_hints(owner).values()
        except Exception:  # A name that only a type checker imports must not hide the others.
            with suppress(Exception):
                pending += get_type_hints(owner, localns=_lenient(owner)).values()
    while pending:
        each = pending.pop()
        pending += each if type(each) is list else get_args(each)
        each = get_origin(each) or each
        if isinstance(each, type):
            yield each


def _lenient(owner: Any) -> dict[str, Any]:
    """The names in the annotations of `owner`; one that its module lacks stands for `Any`."""
    known = {**vars(builtins), **vars(sys.modules[owner.__module__])}
    texts = [each for each in owner.__annotations__.values() if isinstance(each, str)]
    return {name: known.get(name, Any) for text in texts for name in re.findall(r"\w+", text)}


class Unannounced:
    """The first base of raftplug's subclasses of a user's class, whose `__init_subclass__` must not see them."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        pass


class Shape:
    """The fields of a dataclass, or of a plain class.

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
        self.is_frozen = self.has_extra = False
        self.is_whole = all(each.__flags__ & _PYTHON_CLASS for each in kind.__mro__[:-1])
        self.private: dict[str, Any] = {}
        self.factories: dict[str, Callable[[], Any]] = {}
        self._defaults: dict[str, Any] = {}
        members = [each for base in kind.__mro__ for each in vars(base).copy().values()]
        self._slots: dict[str, Any] = {}
        for each in members:
            if type(each) is MemberDescriptorType and each.__name__ != "_raftplug_machine":
                self._slots.setdefault(each.__name__, each)
        described = [vars(base).get("__dict__") for base in kind.__mro__]
        self._attributes = next((each.__get__ for each in described if each is not None), None)
        self.names = self._declare()
        self.required = [name for name in self.names if name not in self._defaults and name not in self.factories]

    def _declare(self) -> tuple[str, ...]:
        if not dataclasses.is_dataclass(self.kind):
            return ()
        self.is_frozen = self.kind.__dataclass_params__.frozen  # type: ignore[union-attr]
        fields = dataclasses.fields(self.kind)
        for each in fields:
            if each.default_factory is not dataclasses.MISSING:
                self.factories[each.name] = each.default_factory
            elif each.default is not dataclasses.MISSING:
                self._defaults[each.name] = each.default
        return tuple(each.name for each in fields)

    def read(self, instance: Any) -> dict[str, Any]:
        """A new dict of the instance's fields."""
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
                slot.__set__(instance, fields.get(name))
                if fields.pop(name, slot) is slot:
                    slot.__delete__(instance)
        if self._attributes:
            attributes = self._attributes(instance)
            if attributes:
                attributes.clear()
            for name, value in fields.items():  # One by one, so that the instances of a class share their keys.
                attributes[name] = value

    def build(self, fields: dict[str, Any]) -> Any:
        """A new instance with these fields."""
        instance = object.__new__(self.kind)
        self.write(instance, fields)
        return instance

    def defaults(self, fields: dict[str, Any], skipped: Container[str] = (), accepts: Any = None) -> dict[str, Any]:
        """The default of each declared field that `fields` lacks, if it is the same on every replica.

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
        """The defaults of a model's private attributes; the arguments are those of `defaults`."""
        found = {}
        for name, each in self.private.items():
            if name in skipped:
                continue
            if type(each.default).__name__ != "PydanticUndefinedType":
                found[name] = deepcopy(each.default)
            elif each.default_factory is not None and accepts(each.default_factory):
                found[name] = each.default_factory()
        return found

    def to_message(self, fields: dict[str, Any]) -> dict[str, Any]:
        """Set the attributes apart that are no declared fields, so that a receiver can check the others."""
        others = {name: fields.pop(name) for name in [*fields] if name not in self.names}
        return {**fields, EXTRA: others} if others else fields

    def from_message(self, fields: dict[str, Any]) -> dict[str, Any]:
        """The inverse of `to_message`."""
        fields.update(fields.pop(EXTRA, ()))
        return fields


class _NamedTuple(Shape):
    def _declare(self) -> tuple[str, ...]:
        self.is_frozen = self.is_whole = True
        self._defaults = self.kind._field_defaults
        return tuple(self.kind._fields)

    def read(self, instance: Any) -> dict[str, Any]:
        return dict(zip(self.names, instance, strict=True))

    def build(self, fields: dict[str, Any]) -> Any:
        return tuple.__new__(self.kind, [fields[name] for name in self.names])


class _Cached(Shape):
    """A frozen class whose instances may cache results.  A read fills a cache on one replica, so none is stored."""

    def __init__(self, kind: Any) -> None:
        members = [each for base in kind.__mro__ for each in vars(base).copy().items()]
        self._caches = {name for name, each in members if isinstance(each, cached_property)}
        super().__init__(kind)
        self.is_frozen = self.is_whole = True

    def read(self, instance: Any) -> dict[str, Any]:
        fields = super().read(instance)
        return {name: None if name == _HASH else each for name, each in fields.items() if name not in self._caches}


class AttrsShape(_Cached):
    """The fields of a frozen class of attrs."""

    def _declare(self) -> tuple[str, ...]:
        for each in self.kind.__attrs_attrs__:
            if hasattr(each.default, "takes_self"):
                if not each.default.takes_self:
                    self.factories[each.name] = each.default.factory
            elif type(each.default).__name__ != "_Nothing":
                self._defaults[each.name] = each.default
        names = tuple(each.name for each in self.kind.__attrs_attrs__)
        generated = {name for name, slot in self._slots.items() if "__attrs_attrs__" in vars(slot.__objclass__)}
        self._caches |= generated - {*names, _HASH}  # attrs turns a cached property into a slot.
        return names

    def write(self, instance: Any, fields: dict[str, Any]) -> None:
        super().write(instance, {**fields, _HASH: None} if _caches_hash(self.kind) else fields)


class _Text(_Cached):
    def _declare(self) -> tuple[str, ...]:
        return (VALUE,)

    def read(self, instance: Any) -> dict[str, Any]:
        return {VALUE: str.__str__(instance), **super().read(instance)}

    def build(self, fields: dict[str, Any]) -> Any:
        instance = str.__new__(self.kind, str.__str__(fields[VALUE]))
        self.write(instance, {name: each for name, each in fields.items() if name != VALUE})
        return instance


class _Model(Shape):
    def _declare(self) -> tuple[str, ...]:
        self.is_frozen = bool(self.kind.model_config.get("frozen"))
        self.has_extra, self.private = self.kind.model_config.get("extra") == "allow", self.kind.__private_attributes__
        for name, field in self.kind.model_fields.items():
            if field.default_factory is not None:
                self.factories[name] = field.default_factory
            elif not field.is_required():
                self._defaults[name] = field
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
        unset, extra = fields.pop(UNSET, ()), fields.pop(EXTRA, None)
        if extra is None and self.has_extra:
            extra = {}
        _set(instance, "__pydantic_extra__", extra)
        _set(instance, "__pydantic_private__", fields.pop(PRIVATE, None))
        _set(instance, "__pydantic_fields_set__", fields.keys() ^ unset)
        _set(instance, "__dict__", fields)

    def defaults(self, fields: dict[str, Any], skipped: Container[str] = (), accepts: Any = None) -> dict[str, Any]:
        found = super().defaults(fields, skipped, accepts)
        found.update({name: found[name].get_default() for name in found if name in self._defaults})  # Copies.
        return {**found, UNSET: (*fields.get(UNSET, ()), *found)} if found else found

    def to_message(self, fields: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if name in self.names or name[0] == "~"}

    def from_message(self, fields: dict[str, Any]) -> dict[str, Any]:
        return fields


def without(fields: dict[str, Any], names: frozenset[str]) -> dict[str, Any]:
    """What `Shape.read` would return if the class lacked these fields."""
    fields = {name: value for name, value in fields.items() if name not in names}
    if unset := tuple(each for each in fields.pop(UNSET, ()) if each not in names):
        fields[UNSET] = unset
    return fields


def rejoined(fields: dict[str, Any], whole: dict[str, Any], names: frozenset[str]) -> dict[str, Any]:
    """The inverse of `without`: these names get the values and the positions that they have in `whole`."""
    names = names.intersection(whole)
    fields = without(fields, names)
    if unset := names.intersection(whole.get(UNSET, ())):
        fields[UNSET] = tuple(sorted(unset.union(fields.get(UNSET, ()))))
    return {name: value for name, value in whole.items() if name in names or name in fields} | fields


def needs_arguments(factory: Any) -> bool:
    """Whether a default factory has a required parameter, to which pydantic passes the other fields."""
    code = getattr(factory, "__code__", None)
    return bool(code and not hasattr(factory, "__self__") and code.co_argcount > len(factory.__defaults__ or ()))


def is_constant(factory: Any) -> bool:
    """Whether a default factory needs no argument, and can reach neither a clock nor a random source."""
    return not needs_arguments(factory) and _uses_only_constants(factory)


def _uses_only_constants(factory: Any) -> bool:
    if type(factory) is FunctionType:
        return set(factory.__code__.co_names) <= _CONSTANT and not factory.__closure__
    if not isinstance(factory, type):
        return False
    if is_value_class(factory) and not issubclass(factory, enum.Enum):
        return all(map(_uses_only_constants, shape_of(factory).factories.values()))
    return factory.__name__ in _CONSTANT


def shape_of(kind: type) -> Shape:
    """The shape of a declared class that is no Enum."""
    if kind not in _shapes:
        other = AttrsShape if is_frozen_attrs(kind) else _Text if is_text(kind) else Shape
        _shapes[kind] = (_Model if is_model(kind) else _NamedTuple if issubclass(kind, tuple) else other)(kind)
    return _shapes[kind]
