"""Tells which kind of class a user has declared: a dataclass, a pydantic model, a class of attrs, and so on.

The kind decides how an instance is stored (shapes.py).  Neither pydantic nor attrs is a dependency, so their classes
are recognized by the attributes that these libraries give them.

A *value class* is a dataclass, a pydantic model, a named tuple or an Enum.  A *plain class* is one whose instances are
nothing but their attributes.
"""

from __future__ import annotations

import dataclasses
import enum
from types import MemberDescriptorType
from typing import Any, Final

CACHED_HASH: Final = "_attrs_cached_hash"
"""The attribute in which a class of attrs with `cache_hash=True` keeps the hash of an instance."""
_HEAP_TYPE: Final = 1 << 9  # Py_TPFLAGS_HEAPTYPE: classes written in Python have it, and `list` or `dict` do not.


def is_model(kind: type) -> bool:
    """Return whether it is a pydantic model."""
    return hasattr(kind, "model_fields") and hasattr(kind, "__pydantic_validator__")


def is_value_class(kind: type) -> bool:
    """Return whether it is a dataclass, a pydantic model, a named tuple or an Enum."""
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_fields")
    return dataclasses.is_dataclass(kind) or is_model(kind) or is_named_tuple or issubclass(kind, enum.Enum)


def is_frozen_attrs(kind: type) -> bool:
    """Return whether it is a frozen class of attrs."""
    is_frozen = hasattr(kind, "__attrs_attrs__") and getattr(kind.__setattr__, "__name__", "") == "_frozen_setattrs"
    return is_frozen and is_plain_class(kind) and not is_value_class(kind)


def is_mutable_attrs(kind: type) -> bool:
    """Return whether it is a class of attrs that is not frozen.  It is stored as a plain class is."""
    return hasattr(kind, "__attrs_attrs__") and is_plain_class(kind) and not has_fields(kind)


def is_text(kind: type) -> bool:
    """Return whether it is a subclass of str, other than an Enum."""
    return issubclass(kind, str) and kind is not str and not is_value_class(kind)


def has_fields(kind: type) -> bool:
    """Return whether it is a value class, a frozen class of attrs or a subclass of str."""
    return is_value_class(kind) or is_frozen_attrs(kind) or is_text(kind)


def is_plain_class(kind: type) -> bool:
    """Return whether its instances are nothing but their attributes, so that `object.__new__` can make one."""
    bases = kind.__mro__[:-1]
    return bool(bases) and not has_built_in_base(kind) and not any("__new__" in vars(base) for base in bases)


def has_built_in_base(kind: type) -> bool:
    """Return whether it is or extends a built-in class other than `object`, whose content is in no attribute."""
    return not all(base.__flags__ & _HEAP_TYPE for base in kind.__mro__[:-1])


def has_no_default(attrs_field: Any) -> bool:
    """Return whether the default of a field of attrs is `attrs.NOTHING`."""
    return type(attrs_field.default).__name__ == "_Nothing"


def unassigned_fields(kind: Any) -> set[str]:
    """Return the fields with `init=False` that the generated `__init__` may leave unassigned."""
    if dataclasses.is_dataclass(kind):  # It leaves a plain default in the class.
        fields = dataclasses.fields(kind)
        return {field.name for field in fields if not field.init and field.default_factory is dataclasses.MISSING}
    attributes = getattr(kind, "__attrs_attrs__", ())
    return {field.name for field in attributes if not field.init and has_no_default(field)}


def caches_of(kind: Any) -> list[str]:
    """Return the slots in which a class of attrs caches its hash or a `cached_property`."""
    fields = {field.name for field in kind.__attrs_attrs__}
    generated = [base for base in kind.__mro__ if "__attrs_attrs__" in vars(base)]
    slots = {name for base in generated for name, member in vars(base).items() if type(member) is MemberDescriptorType}
    if caches_hash(kind):
        slots.add(CACHED_HASH)
    return sorted(slots - fields)


def caches_hash(kind: type) -> bool:
    """Return whether attrs has generated a `__hash__` that keeps its result in the instance."""
    code = getattr(kind.__hash__, "__code__", None)
    return CACHED_HASH in getattr(code, "co_names", ())


def replaces(kind: type, draft: type) -> bool:
    """Return whether `dataclass(slots=True)` made `kind` in place of `draft`.

    The decorator copies the class, and some of the copy's methods still refer to the draft.  Nothing else does.
    """
    fields = vars(kind).get("__dataclass_fields__")
    is_copy = fields is not None and fields is vars(draft).get("__dataclass_fields__")
    return is_copy and "__slots__" in vars(kind) and "__slots__" not in vars(draft)
