"""Decodes results and messages that were kept since before an edit of their classes.

A value arrives as an instance of its class if that class can show it truly.  Otherwise a *stand-in* keeps the value:
a `SimpleNamespace` with the original fields, the name of an Enum's member, or the stored form of any other class.
"""

from __future__ import annotations

import enum
from contextlib import suppress
from copy import copy
from functools import cache
from types import SimpleNamespace
from typing import Any, Final

from raftplug.errors import InvalidTransition
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET, VALUE, AttrsShape, Shape, is_model, needs_arguments, shape_of
from raftplug.typed.types import Known, Types

_HASHING: Final = frozenset({"~set", "~frozenset", "~dict", "~counter", "~ordereddict", "~defaultdict"})
_CACHED_HASH: Final = "_attrs_cached_hash"


class _Tolerant(Types):
    """Types that give an object the fields that its class has gained, or else make a stand-in.

    Attributes:
        awaited: the classes and members that get no stand-in where this code lacks them; None stands for all.
        needs_hashes: whether an object whose class is unhashable gets a stand-in.
    """

    reads_kept_values = True
    needs_hashes = False
    awaited: Known | None

    def _is_awaited(self, name: str, member: object = None) -> bool:
        if self.awaited is None:
            return True
        return name in self.awaited and (type(member) is not str or member in self.awaited[name])

    def factory(self, name: str | None) -> Any:
        if name is None or self._is_awaited(name):
            return super().factory(name)
        with suppress(InvalidTransition):
            return super().factory(name)
        return None

    def _decode_tagged(self, tag: str, body: Any, known: Known | None) -> Any:
        try:
            return super()._decode_tagged(tag, body, known)
        except (InvalidTransition, LookupError, TypeError, ValueError) as error:
            if tag == "~enum" and not self._is_awaited(*body):
                return body[1]
            if tag not in _HASHING or type(error) is not TypeError or self.needs_hashes:
                raise
        # The class of a set's item or a dict's key has become unhashable.
        hashing = copy(self)
        hashing.needs_hashes = True
        return hashing._decode_tagged(tag, body, known)

    def _decode_object(self, name: str, plain: dict[str, Any], known: Known | None) -> Any:
        kind: Any = self.classes().get(name)
        has_class = kind is not None and not issubclass(kind, BaseException)
        if self._stored_as(name):
            with suppress(InvalidTransition, LookupError, TypeError, ValueError):
                if VALUE in plain or all(key.startswith("~") for key in plain):
                    return super()._decode_object(name, plain, known)
        elif not has_class and self._is_awaited(name):
            return super()._decode_object(name, plain, known)  # It raises, with advice.
        fields = {key: self.decode(value, known) for key, value in plain.items()}
        if has_class and not issubclass(kind, enum.Enum) and not (self.needs_hashes and kind.__hash__ is None):
            instance = _instance(declared_shape(kind), fields)
            if instance is not None:
                return instance
        return fields[VALUE] if VALUE in fields else _namespace(name)(**_attributes(fields))


@cache
def declared_shape(kind: type) -> Shape:
    """Return the shape of a class, with fields also for a mutable attrs class, which is stored as a plain one."""
    shape = shape_of(kind)
    return AttrsShape(kind) if hasattr(kind, "__attrs_attrs__") and not shape.names else shape


def _attributes(fields: dict[str, Any]) -> dict[str, Any]:
    """Return all that an object held, whichever kind of class it had."""
    attributes = {**fields, **(fields.get(EXTRA) or {}), **(fields.get(PRIVATE) or {})}
    return {name: value for name, value in attributes.items() if not name.startswith("~") and name != _CACHED_HASH}


def _instance(shape: Shape, fields: dict[str, Any]) -> Any:
    """Return an instance with these fields; None if it would show anything else in place of a stored value."""
    if (VALUE in fields) != (VALUE in shape.names):
        return None
    attributes = _attributes(fields)
    # A plain class has sent all of its attributes as extra ones.
    declared = [name for name in fields if not name.startswith("~")] or [*attributes]
    dropped = [name for name in declared if name in attributes and name not in shape.names]
    lacking = [name for name in shape.names if name not in attributes and name not in fields]
    if dropped and lacking:
        return None  # A field may have been renamed.
    if is_model(shape.kind):
        given = _model_fields(shape, fields)
    else:
        given = attributes | {name: fields[name] for name in shape.names if name in fields}
    try:
        given |= shape.defaults(given, (), _takes_no_arguments)
    except Exception:  # A factory that needs `logged`, which works only in a call.
        return None
    if issubclass(shape.kind, tuple) and any(name not in given for name in shape.names):
        return None
    instance = shape.build(given)
    shadowed = [name for name in dropped if hasattr(shape.kind, name)]  # As by a property that computes it now.
    return instance if all(_shows(instance, name, attributes[name]) for name in shadowed) else None


def _model_fields(shape: Shape, fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields for a pydantic model, which takes its declared ones also from among the extra ones."""
    extra = fields.get(EXTRA) or {}
    promoted = {name: value for name, value in extra.items() if name in shape.names}
    given = fields | promoted
    if promoted:
        given[EXTRA] = {name: value for name, value in extra.items() if name not in promoted} or None
        given[UNSET] = tuple(name for name in fields.get(UNSET, ()) if name not in promoted)
    if shape.private:
        private = {name: value for name, value in extra.items() if name in shape.private} | (fields.get(PRIVATE) or {})
        given[PRIVATE] = private | shape.private_defaults(private, _takes_no_arguments)
    return given


def _takes_no_arguments(factory: Any) -> bool:
    return not needs_arguments(factory)


def _shows(instance: Any, name: str, value: Any) -> bool:
    try:
        shown = getattr(instance, name)
        return shown is value or bool(shown == value)
    except Exception:
        return False


@cache
def _namespace(name: str) -> type:
    return type(name, (SimpleNamespace,), {"__hash__": lambda self: hash(name)})  # It may be in a set.


def tolerant(types: Types, *, substitutes: bool, awaited: Known | None = None) -> Types:
    """Return a copy of `types` for values that may be older than their classes.

    Args:
        types: the declared classes.
        substitutes: whether a class or an Enum's member that `types` lacks gets a stand-in; otherwise it is an error.
        awaited: the classes and members that are an error in any case, because a newer reader will have them.
    """
    types.classes()
    reader = object.__new__(_Tolerant)
    vars(reader).update(vars(types))
    reader.awaited = (awaited or {}) if substitutes else None
    return reader
