"""Sets that iterate in the same order in every process.  The order of Python's own depends on PYTHONHASHSEED."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields, is_dataclass
from datetime import date
from operator import is_
from typing import Any, Final
from uuid import UUID

from raftplug.typed.shapes import is_frozen_attrs, is_model, shape_of
from raftplug.typed.stored import DUMPS, standard

_SORTABLE: Final = (int, str, bytes, UUID, date)
_OPERATIONS: Final = (
    *("copy", "union", "intersection", "difference", "symmetric_difference"),
    *(f"__{side}{name}__" for side in ("", "r") for name in ("or", "and", "sub", "xor")),
)


def in_order(items: Iterable[Any]) -> Iterable[Any]:
    """The items of any iterable; those of a built-in set sorted."""
    return _sorted(items) if type(items) in (set, frozenset) else items


def _sorted(items: Iterable[Any]) -> list[Any]:
    found = list(items)
    kinds = set(map(type, found))
    found.sort(key=None if len(kinds) == 1 and kinds.pop() in _SORTABLE else _key)
    return found


def _key(value: Any) -> tuple[str, str, list[Any]]:
    if isinstance(value, frozenset):
        return "frozenset", "", sorted(map(_key, value))
    if isinstance(value, tuple):
        return "tuple", "", list(map(_key, value))
    if is_dataclass(value):
        return type(value).__name__, "", [_key(getattr(value, each.name, None)) for each in fields(value)]
    text, parts = repr(value), _parts(value)
    differs = parts and (" at 0x" in text or "frozenset({" in text or "::ffff:" in text)  # Between processes.
    return type(value).__name__, "" if differs else text, list(map(_key, parts))


def _parts(value: Any) -> list[Any]:
    """What tells values apart whose `repr` does not, such as secrets."""
    kind: type = type(value)
    if kind in DUMPS or standard(kind):
        form = DUMPS[kind](value)
        return [*form.items()] if type(form) is dict else form if type(form) is list else [form]
    if is_model(kind) or is_frozen_attrs(kind):
        return [getattr(value, name, None) for name in shape_of(kind).names]
    return [str.__str__(value)] if kind is not str and isinstance(value, str) else []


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
        return set.pop(self)


class SortedFrozenSet(frozenset[Any]):
    """A frozenset that iterates in sorted order, as do the results of its operators."""

    __slots__ = ()

    def __iter__(self) -> Iterator[Any]:
        return iter(_sorted(frozenset.__iter__(self)))


HOLDS_SETS: Final = frozenset({tuple, frozenset, SortedFrozenSet})


def sorted_key(key: Any, depth: int = 100) -> Any:
    """An equal key whose frozensets iterate in sorted order, as they do after a snapshot."""
    kind = type(key)
    if kind not in HOLDS_SETS or not depth:
        return key
    old = key if kind is tuple else [*frozenset.__iter__(key)]
    if not HOLDS_SETS.isdisjoint(map(type, old)):
        new = [sorted_key(each, depth - 1) for each in old]
        if not all(map(is_, new, old)):
            return tuple(new) if kind is tuple else SortedFrozenSet(new)
    return SortedFrozenSet(key) if kind is frozenset else key


def _returning(kind: type, operation: Callable[..., Any]) -> Callable[..., Any]:
    def call(*operands: Any) -> Any:
        result = operation(*operands)
        return result if result is NotImplemented else kind(result)

    return call


for _kind, _base in ((SortedSet, set), (SortedFrozenSet, frozenset)):
    _kind.__name__ = _base.__name__
    for _name in _OPERATIONS:
        setattr(_kind, _name, _returning(_kind, getattr(_base, _name)))
