"""Decodes results and messages that were kept since before an edit of their classes.

The result of an idempotent call, or a message in the outbox, may be read long after it was encoded.  By then its class
may have other fields, or be gone.  The call has taken effect, so the reader must get the value rather than an error.

A value arrives as an instance of its class if that instance would show what was stored.  Otherwise a *stand-in* keeps
the value: a `SimpleNamespace` with the original fields, the name of an Enum's member, or the stored form of any other
class.

In encoded data, tags and keys that begin with "~" are the codec's own; other keys are names of fields.
"""

from __future__ import annotations

import enum
from contextlib import suppress
from copy import copy
from functools import cache
from types import SimpleNamespace
from typing import Any, Final

from raftplug.errors import InvalidTransition
from raftplug.typed.kinds import CACHED_HASH, is_model, unassigned_fields
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET, VALUE, AttrsShape, Shape, needs_arguments, shape_of
from raftplug.typed.types import Known, Types

_HASHED_CONTAINERS: Final = frozenset({"~set", "~frozenset", "~dict", "~counter", "~ordereddict", "~defaultdict"})


class _TolerantTypes(Types):
    """Types that give an object the fields that its class has gained, or else make a stand-in.

    Attributes:
        awaited: the classes and members that get no stand-in where this code lacks them; None stands for all.
        needs_hashes: whether an object whose class is unhashable gets a stand-in.
        reads_kept_values: tells exceptions.py that the fields of an exception may be older than its class too.
    """

    reads_kept_values = True
    needs_hashes = False
    awaited: Known | None

    def _is_awaited(self, name: str, member: object = None) -> bool:
        """Return whether it is an error that this code lacks a class, or a member of that Enum."""
        if self.awaited is None:
            return True
        return name in self.awaited and (type(member) is not str or member in self.awaited[name])

    def factory(self, name: str | None) -> Any:
        """Return the factory of a `defaultdict`; None if it is gone, so that the items still arrive."""
        if name is None or self._is_awaited(name):
            return super().factory(name)
        with suppress(InvalidTransition):
            return super().factory(name)
        return None

    def _decode_tagged(self, tag: str, body: Any, known: Known | None) -> Any:
        """Decode as usual; failing that, use stand-ins for an Enum's lost member or for unhashable keys."""
        try:
            return super()._decode_tagged(tag, body, known)
        except (InvalidTransition, LookupError, TypeError, ValueError) as error:
            if tag == "~enum" and not self._is_awaited(*body):
                _, member_name = body
                return member_name
            may_be_unhashable = tag in _HASHED_CONTAINERS and type(error) is TypeError
            if not may_be_unhashable or self.needs_hashes:
                raise
        # The class of a set's item or a dict's key has become unhashable.  Try again with stand-ins, which have a hash.
        hashing = copy(self)
        hashing.needs_hashes = True
        return hashing._decode_tagged(tag, body, known)

    def _decode_object(self, name: str, plain: dict[str, Any], known: Known | None) -> Any:
        """Return an instance of the class of that name if it can show the stored fields, and else a stand-in."""
        kind: Any = self.classes().get(name)
        has_class = kind is not None and not issubclass(kind, BaseException)
        if self._stored_as(name):
            # The class is stored as one value, not by its fields.  That decoder fits only data that was stored so too.
            with suppress(InvalidTransition, LookupError, TypeError, ValueError):
                if VALUE in plain or all(key.startswith("~") for key in plain):
                    return super()._decode_object(name, plain, known)
        elif not has_class and self._is_awaited(name):
            return super()._decode_object(name, plain, known)  # It raises, with advice.
        fields = {key: self.decode(value, known) for key, value in plain.items()}
        if has_class and self._may_instantiate(kind):
            instance = _faithful_instance(declared_shape(kind), fields)
            if instance is not None:
                return instance
        if VALUE in fields:
            return fields[VALUE]
        return _stand_in_class(name)(**_attributes(fields))

    def _may_instantiate(self, kind: Any) -> bool:
        """Return whether a class can take stored fields here: an Enum has only its members, and a key needs a hash."""
        lacks_hash = self.needs_hashes and kind.__hash__ is None
        return not issubclass(kind, enum.Enum) and not lacks_hash


@cache
def declared_shape(kind: type) -> Shape:
    """Return the layout of a class, with fields also for a mutable attrs class, which is stored as a plain one."""
    shape = shape_of(kind)
    return AttrsShape(kind) if hasattr(kind, "__attrs_attrs__") and not shape.names else shape


def _attributes(fields: dict[str, Any]) -> dict[str, Any]:
    """Return all that an object held, whichever kind of class it had."""
    attributes = {**fields, **(fields.get(EXTRA) or {}), **(fields.get(PRIVATE) or {})}
    return {name: value for name, value in attributes.items() if not name.startswith("~") and name != CACHED_HASH}


def _faithful_instance(shape: Shape, fields: dict[str, Any]) -> Any:
    """Return an instance with these fields; None if it would show anything else in place of a stored value."""
    if (VALUE in fields) != (VALUE in shape.names):
        return None  # One is stored as a single value, and the other by its fields.
    attributes = _attributes(fields)
    # A plain class has sent all of its attributes as extra ones.
    declared = [name for name in fields if not name.startswith("~")] or [*attributes]
    dropped = [name for name in declared if name in attributes and name not in shape.names]
    lacking = [name for name in shape.names if name not in attributes and name not in fields]
    if not any(name in fields for name in dropped):
        # These may always have been extra attributes.  Then a field that `__init__` leaves out shows no edit.
        lacking = [name for name in lacking if name not in unassigned_fields(shape.kind)]
    if dropped and lacking:
        return None  # A field may have been renamed, and would show its default instead of the stored value.
    if is_model(shape.kind):
        given = _model_fields(shape, fields)
    else:
        given = attributes | {name: fields[name] for name in shape.names if name in fields}
    try:
        given |= shape.defaults(given, accepts=_takes_no_arguments)
    except Exception:  # A factory that needs `logged`, which works only in a call.
        return None
    if issubclass(shape.kind, tuple) and any(name not in given for name in shape.names):
        return None  # A named tuple cannot lack a field.
    # A property may have replaced a dropped field, and compute another value than the stored one.
    for name in dropped:
        if hasattr(shape.kind, name) and not _uses_stored_value(shape, given, name, attributes[name]):
            return None
    return shape.build(given)


def _uses_stored_value(shape: Shape, fields: dict[str, Any], name: str, stored: Any) -> bool:
    """Return whether a member of the class shows the stored attribute of its name, as it is or in another form."""
    instance = shape.build(fields)
    if _shows(instance, name, stored):
        return True
    # A descriptor may store cents under its own name, and show euros.  Then another stored value changes the result.
    try:
        shown = getattr(instance, name)
    except Exception:
        return False
    is_stable = _shows(instance, name, shown)
    return is_stable and not _shows(shape.build(fields | {name: object()}), name, shown)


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
    """Return whether reading an attribute gives this value."""
    try:
        shown = getattr(instance, name)
        return shown is value or bool(shown == value)
    except Exception:
        return False


@cache
def _stand_in_class(name: str) -> type:
    """Return a `SimpleNamespace` with the name of the stored class.  It has a hash, since it may be in a set."""
    return type(name, (SimpleNamespace,), {"__hash__": lambda self: hash(name)})


def tolerant(types: Types, *, substitutes: bool, awaited: Known | None = None) -> Types:
    """Return a copy of `types` for values that may be older than their classes.

    Args:
        types: the declared classes.
        substitutes: whether a class or an Enum's member that `types` lacks gets a stand-in; otherwise it is an error.
        awaited: the classes and members that are an error in any case, because a newer reader will have them.
    """
    types.classes()  # This completes the tables that the copy shares.
    reader = object.__new__(_TolerantTypes)
    vars(reader).update(vars(types))
    reader.awaited = (awaited or {}) if substitutes else None
    return reader
