"""Sets that iterate in the same order in every process.

The order of built-in sets depends on PYTHONHASHSEED and on memory addresses.  Replicas would therefore encode the same
set differently, and code that loops over a set would compute different results.  So sets are sorted when encoded
(`in_order`), and a state machine receives `SortedSet` and `SortedFrozenSet`, which sort on each iteration.

`_sort_key` defines the order.  It does not have to be meaningful, but it must work for items of mixed classes.  It must
never change, because logged outcomes depend on it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields, is_dataclass
from datetime import date
from enum import Enum
from functools import cache
from operator import is_
from typing import Any, Final
from uuid import UUID

from raftplug.typed.kinds import has_fields, is_frozen_attrs, is_model
from raftplug.typed.shapes import shape_of
from raftplug.typed.stored import DUMPS, standard

_SORTABLE: Final = (int, str, bytes, UUID, date)  # A set with items of just one of these classes sorts naturally.
_UNSTABLE_IN_REPR: Final = (
    " at 0x",  # A memory address.
    "frozenset({",  # Items in the order of their hashes.
    "::ffff:",  # An IPv4-mapped address, which Python versions write differently.
)
_OPERATIONS: Final = (
    *("copy", "union", "intersection", "difference", "symmetric_difference"),
    *("__or__", "__and__", "__sub__", "__xor__", "__ror__", "__rand__", "__rsub__", "__rxor__"),
)
"""The methods that return a new set.  As inherited from `set`, they would return a built-in set even for a subclass."""


def in_order(items: Iterable[Any]) -> Iterable[Any]:
    """Return the items of a built-in set in sorted order.  Return any other iterable unchanged."""
    return _sorted(items) if type(items) in (set, frozenset) else items


def _sorted(items: Iterable[Any]) -> list[Any]:
    ordered = list(items)
    kinds = set(map(type, ordered))
    has_natural_order = len(kinds) == 1 and kinds.pop() in _SORTABLE
    ordered.sort(key=None if has_natural_order else _sort_key)
    return ordered


def _sort_key(value: Any) -> tuple[str, str, list[Any]]:
    """Return a sort key that is comparable across classes: the value's class name, `repr`, and its parts' keys."""
    if isinstance(value, frozenset):
        return "frozenset", "", sorted(map(_sort_key, value))
    if isinstance(value, tuple):
        return "tuple", "", list(map(_sort_key, value))
    if is_dataclass(value):
        return type(value).__name__, "", [_sort_key(getattr(value, field.name, None)) for field in fields(value)]
    text = repr(value)
    parts = _parts(value)
    if parts and any(unstable in text for unstable in _UNSTABLE_IN_REPR):
        text = ""
    return type(value).__name__, text, list(map(_sort_key, parts))


def _parts(value: Any) -> list[Any]:
    """Return an object's contents, for ordering values whose `repr` does not distinguish them, such as secrets."""
    kind: type = type(value)
    if kind in DUMPS or standard(kind):  # `standard` adds the class to `DUMPS`.
        form = DUMPS[kind](value)
        if type(form) is dict:
            return [*form.items()]
        return form if type(form) is list else [form]
    if is_model(kind) or is_frozen_attrs(kind):
        return [getattr(value, name, None) for name in shape_of(kind).names]
    if kind is not str and isinstance(value, str):
        return [str.__str__(value)]
    return []


class SortedSet(set[Any]):
    """A set that iterates in sorted order, as do the results of its operators."""

    __slots__ = ()

    def __iter__(self) -> Iterator[Any]:
        return iter(_sorted(set.__iter__(self)))

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"

    def pop(self) -> Any:
        """Remove and return the first item."""
        for item in self:
            self.remove(item)
            return item
        return set.pop(self)  # The set is empty, so this raises the usual KeyError.


class SortedFrozenSet(frozenset[Any]):
    """A frozenset that iterates in sorted order, as do the results of its operators."""

    __slots__ = ()

    def __iter__(self) -> Iterator[Any]:
        return iter(_sorted(frozenset.__iter__(self)))


HOLDS_SETS: Final = frozenset({tuple, frozenset, SortedFrozenSet})
"""The classes of dict keys and set items that may be or contain a frozenset, and that `sorted_key` may convert."""
_FLAT: Final = frozenset({*_SORTABLE, float, bool, type(None)})


def may_hold_sets(key: Any) -> bool:
    """A quick test for whether `sorted_key` may have to convert a dict key or set item."""
    kind: type = type(key)
    if kind is tuple:
        return not _FLAT.issuperset(map(type, key))
    return kind in HOLDS_SETS or _is_frozen_class(kind)


def sorted_key(key: Any, in_fields: bool = False, depth: int = 100) -> Any:
    """Return an equal dict key or set item in which each frozenset is replaced by a `SortedFrozenSet`.

    A replica that loads the key from a snapshot gets `SortedFrozenSet`s, so a replica that executed the call must have
    them too.  A key that needs no change is returned unchanged, as is anything nested deeper than `depth`.
    With `in_fields`, the fields of frozen objects are converted too.
    """
    kind: type = type(key)
    if in_fields and depth and _is_frozen_class(kind):
        stored = shape_of(kind).read(key)
        if _FLAT.issuperset(map(type, stored.values())):
            return key
        changed = {name: sorted_key(value, in_fields, depth - 1) for name, value in stored.items()}
        if all(map(is_, changed.values(), stored.values())):
            return key
        copy = shape_of(kind).build(changed)
        return copy if copy == key else key  # A class with `eq=False` compares by identity.
    if kind not in HOLDS_SETS or not depth:
        return key
    items = key if kind is tuple else [*frozenset.__iter__(key)]
    if in_fields or not HOLDS_SETS.isdisjoint(map(type, items)):
        converted = [sorted_key(item, in_fields, depth - 1) for item in items]
        if not all(map(is_, converted, items)):
            return tuple(converted) if kind is tuple else SortedFrozenSet(converted)
    return SortedFrozenSet(key) if kind is frozenset else key


@cache
def _is_frozen_class(kind: type) -> bool:
    return has_fields(kind) and not issubclass(kind, Enum) and shape_of(kind).is_frozen and shape_of(kind).is_whole


def _returning(kind: type, operation: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that converts the result of `operation` to `kind`."""

    def call(*operands: Any) -> Any:
        result = operation(*operands)
        return result if result is NotImplemented else kind(result)

    return call


for _kind, _base in ((SortedSet, set), (SortedFrozenSet, frozenset)):
    _kind.__name__ = _base.__name__  # So that error messages and `repr` show the familiar built-in name.
    for _name in _OPERATIONS:
        setattr(_kind, _name, _returning(_kind, getattr(_base, _name)))
