"""Determines which kind of class a user has declared: a dataclass, a pydantic model, an attrs class, and so on.

The kind determines how instances are stored (shapes.py).  Neither pydantic nor attrs is a dependency, so their classes
are recognized by the attributes that those libraries add.

A *value class* is a dataclass, a pydantic model, a named tuple or an Enum.  A *plain class* is one whose instances keep
all their state in attributes.
"""

from __future__ import annotations

import dataclasses
import enum
from types import MemberDescriptorType
from typing import Any, Final

CACHED_HASH: Final = "_attrs_cached_hash"
"""The attribute in which an attrs class with `cache_hash=True` caches an instance's hash."""
_HEAP_TYPE: Final = 1 << 9  # Py_TPFLAGS_HEAPTYPE: classes written in Python have it, and `list` or `dict` do not.


def is_model(kind: type) -> bool:
    """Return whether `kind` is a pydantic model."""
    return hasattr(kind, "model_fields") and hasattr(kind, "__pydantic_validator__")


def is_value_class(kind: type) -> bool:
    """Return whether `kind` is a dataclass, a pydantic model, a named tuple or an Enum."""
    if not kind.__flags__ & _HEAP_TYPE and not issubclass(kind, tuple):
        return False  # A shortcut for classes such as `datetime`, since a failing `hasattr` is slow.
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_fields")
    return dataclasses.is_dataclass(kind) or is_model(kind) or is_named_tuple or issubclass(kind, enum.Enum)


def is_frozen_attrs(kind: type) -> bool:
    """Return whether `kind` is a frozen attrs class."""
    is_frozen = hasattr(kind, "__attrs_attrs__") and getattr(kind.__setattr__, "__name__", "") == "_frozen_setattrs"
    return is_frozen and is_plain_class(kind) and not is_value_class(kind)


def is_mutable_attrs(kind: type) -> bool:
    """Return whether `kind` is an attrs class that is not frozen.  Such a class is stored like a plain class."""
    return hasattr(kind, "__attrs_attrs__") and is_plain_class(kind) and not has_fields(kind)


def is_text(kind: type) -> bool:
    """Return whether `kind` is a subclass of str, other than an Enum."""
    return issubclass(kind, str) and kind is not str and not is_value_class(kind)


def has_fields(kind: type) -> bool:
    """Return whether `kind` is a dataclass, pydantic model, named tuple, Enum, frozen attrs class or str subclass."""
    return is_value_class(kind) or is_frozen_attrs(kind) or is_text(kind)


def is_plain_class(kind: type) -> bool:
    """Return whether instances of `kind` keep all their state in attributes, so `object.__new__` can create one."""
    bases = kind.__mro__[:-1]
    return bool(bases) and not has_built_in_base(kind) and not any("__new__" in vars(base) for base in bases)


def has_built_in_base(kind: type) -> bool:
    """Return whether `kind` is or extends a built-in class other than `object`, and so has data outside attributes."""
    return not all(base.__flags__ & _HEAP_TYPE for base in kind.__mro__[:-1])


def has_no_default(attrs_field: Any) -> bool:
    """Return whether an attrs field has no default, that is, whether its default is `attrs.NOTHING`."""
    return type(attrs_field.default).__name__ == "_Nothing"


def unassigned_fields(kind: Any) -> set[str]:
    """Return the fields with `init=False` that the generated `__init__` may leave unassigned."""
    # A dataclass's `__init__` does not assign a simple default to such a field; the default stays a class attribute.
    if dataclasses.is_dataclass(kind):
        fields = dataclasses.fields(kind)
        return {field.name for field in fields if not field.init and field.default_factory is dataclasses.MISSING}
    attributes = getattr(kind, "__attrs_attrs__", ())
    return {field.name for field in attributes if not field.init and has_no_default(field)}


def caches_of(kind: Any) -> list[str]:
    """Return the slots in which an attrs class caches its hash or a `cached_property`."""
    fields = {field.name for field in kind.__attrs_attrs__}
    generated = [base for base in kind.__mro__ if "__attrs_attrs__" in vars(base)]
    slots = {name for base in generated for name, member in vars(base).items() if type(member) is MemberDescriptorType}
    if caches_hash(kind):
        slots.add(CACHED_HASH)
    return sorted(slots - fields)


def caches_hash(kind: type) -> bool:
    """Return whether attrs has generated a `__hash__` that caches its result in the instance."""
    code = getattr(kind.__hash__, "__code__", None)
    return CACHED_HASH in getattr(code, "co_names", ())


def replaces(kind: type, draft: type) -> bool:
    """Return whether `kind` is the copy of `draft` that `dataclass(slots=True)` has created to replace it.

    The original class survives only because some of the copy's methods still refer to it.
    """
    fields = vars(kind).get("__dataclass_fields__")
    is_copy = fields is not None and fields is vars(draft).get("__dataclass_fields__")
    return is_copy and "__slots__" in vars(kind) and "__slots__" not in vars(draft)
