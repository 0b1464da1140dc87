"""Tracked dicts, lists, deques and sets.  Every change is one of two primitives: put a key, or splice a sequence."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from operator import index, is_
from typing import Any, ClassVar, Final

from raftplug.classes.tracking.current import GONE, Entry, Tracked, changing, may_change
from raftplug.classes.tracking.records import new_record
from raftplug.typed.sets import HOLDS_SETS, SortedSet, in_order, sorted_key
from raftplug.typed.shapes import has_fields, shape_of
from raftplug.typed.types import ATOMS, STANDS_FOR, Types

_SMALL: Final = 64
_KEYED_SLOTS: Final = ("_tag_", "_refs_", "_order")


class Container(Tracked):
    """Copies of a tracked container, and instances of its class, are ordinary containers."""

    __slots__ = ()
    plain: ClassVar[Any]

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        return cls.plain(*args, **kwargs)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._copy().__reduce_ex__(protocol)

    def _copy(self) -> Any:
        return self.plain(self._content_())

    @classmethod
    def empty(cls, tag: int | None, option: Any = None) -> Any:
        """A new tracked container; `option` is its `default_factory` or `maxlen`."""
        made = cls.plain.__new__(cls)
        made._tag_, made._refs_ = tag, 0
        return made


class Keyed(Container):
    """A dict or a set.

    Python cannot put a deleted key back in its place.  So from its first deletion on, a container lists its keys in the
    order of their insertion, and `restore_order` moves those that followed the key behind it again.
    """

    __slots__ = ()
    _order: list[Any] | None
    _get: Any
    _put: Any
    _drop: Any
    _drop_last: Any

    @classmethod
    def empty(cls, tag: int | None, option: Any = None) -> Any:
        made = cls.plain.__new__(cls)
        made._tag_, made._refs_, made._order = tag, 0, None
        return made

    def _store(self, key: Any, value: Any) -> None:
        log, old = changing(self), self._get(key, GONE)
        if old is GONE and type(key) in HOLDS_SETS:
            key = sorted_key(key)
        self._put(key, value)
        log.append((self, key, old))
        if old is GONE and self._order is not None:
            self._order.append(key)

    def _remove(self: Any, key: Any, is_last: bool = False) -> Any:
        log, old = changing(self), self._get(key, GONE)
        if old is GONE:
            raise KeyError(key)
        if self._order is None:
            self._order = list(self)
        self._drop_last() if is_last else self._drop(key)  # The first leaves no gap that a search must skip.
        log.append((self, key, old))
        return old

    def _undo_(self, key: Any, old: Any) -> None:
        if old is not GONE:
            self._put(key, old)
            return
        self._drop(key)
        if self._order is not None:
            self._order.pop()

    def restore_order(self: Any, keys: set[Any]) -> None:
        """After a rollback, move these keys, which were deleted, back to their places."""
        keys, moved = {key for key in keys if key in self}, dict[Any, None]()
        for key in reversed(self._order):
            if not keys:
                break
            if key in self:
                moved.setdefault(key)
                keys.discard(key)
        for key in reversed(moved):
            value = self._get(key)
            self._drop(key)
            self._put(key, value)

    def settle(self: Any) -> None:
        """A call that deleted keys has ended."""
        if self._order is not None and (len(self) <= _SMALL or len(self._order) > 2 * len(self)):
            self._order = None

    def clear(self: Any) -> None:
        changing(self)
        for key in list(self):
            self._remove(key)


def roll_back(log: list[Entry]) -> None:
    """Undo the changes of a call."""
    deleted: dict[int, tuple[Keyed, set[Any]]] = {}
    for target, place, old in reversed(log):
        if old is not GONE and isinstance(target, Keyed) and target._get(place, GONE) is GONE:
            deleted.setdefault(id(target), (target, set()))[1].add(place)
        target._undo_(place, old)
    for target, keys in deleted.values():
        target.restore_order(keys)
        target.settle()


class _Mapping(Keyed):
    __slots__ = ()
    _get, _put, _drop, _drop_last = dict.get, dict.__setitem__, dict.__delitem__, dict.popitem
    __setitem__ = Keyed._store
    _content_: Any = dict.copy
    _fill_: Any = dict.update

    def __delitem__(self, key: Any) -> None:
        self._remove(key)

    def __ior__(self, other: Any) -> Any:
        self.update(other)
        return self

    def pop(self: Any, key: Any, default: Any = GONE) -> Any:
        return self._remove(key) if default is GONE or key in self else default

    def popitem(self: Any) -> tuple[Any, Any]:
        if not self:
            raise KeyError("popitem(): dictionary is empty")
        key = next(reversed(self))
        return key, self._remove(key, True)

    def setdefault(self: Any, key: Any, default: Any = None) -> Any:
        if key not in self:
            self._store(key, default)
        return self._get(key)

    def update(self, other: Any = (), /, **more: Any) -> None:
        for key, value in dict(in_order(other), **more).items():
            self._store(key, value)


class TrackedDict(_Mapping, dict[Any, Any]):
    __slots__ = _KEYED_SLOTS
    plain = dict


class TrackedDefaultDict(_Mapping, defaultdict[Any, Any]):
    __slots__ = _KEYED_SLOTS
    plain = defaultdict

    @classmethod
    def empty(cls, tag: int | None, option: Any = None) -> Any:
        made = super().empty(tag)
        object.__setattr__(made, "default_factory", option)
        return made

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "default_factory":
            raise AttributeError("the default_factory of a replicated defaultdict cannot change")
        object.__setattr__(self, name, value)

    def __missing__(self, key: Any) -> Any:
        if self.default_factory is None:
            raise KeyError(key)
        value = self.default_factory()
        if not may_change():
            return tracked_copy(value)  # A read gets the default, and stores nothing.
        self._store(key, value)
        return value

    def _copy(self) -> Any:
        return defaultdict(self.default_factory, self)


class TrackedCounter(_Mapping, Counter[Any]):
    __slots__ = _KEYED_SLOTS
    plain = Counter
    __ior__ = Counter.__ior__

    def __delitem__(self, key: Any) -> None:
        if key in self:
            self._remove(key)

    def update(self, other: Any = None, /, **more: Any) -> None:
        for key, count in Counter(in_order(other), **more).items():
            self._store(key, count + self[key])


class TrackedOrderedDict(_Mapping, OrderedDict[Any, Any]):
    __slots__ = _KEYED_SLOTS
    plain = OrderedDict
    _put, _drop = OrderedDict.__setitem__, OrderedDict.__delitem__

    def _content_(self) -> Any:
        return dict(self.items())

    def _fill_(self, content: Any) -> None:
        for key, value in content.items():
            self._put(key, value)

    def popitem(self, last: bool = True) -> tuple[Any, Any]:
        if not self:
            raise KeyError("dictionary is empty")
        key = next(reversed(self) if last else iter(self))
        return key, self._remove(key)

    def move_to_end(self, key: Any, last: bool = True) -> None:
        for each in [key] if last else [key, *(other for other in self if other != key)]:
            self._store(each, self._remove(each))


class TrackedSet(Keyed, SortedSet):
    """Iterates in the order of insertion."""

    __slots__ = (*_KEYED_SLOTS, "_items")
    plain = set
    _items: dict[Any, None]

    @classmethod
    def empty(cls, tag: int | None, option: Any = None) -> Any:
        made = super().empty(tag)
        made._items = {}
        return made

    def __iter__(self) -> Iterator[Any]:
        return iter(self._items)

    def _get(self, key: Any, default: Any = None) -> Any:
        return self._items.get(key, default)

    def _put(self, key: Any, _: None) -> None:
        self._items[key] = None
        set.add(self, key)

    def _drop(self, key: Any) -> None:
        del self._items[key]
        set.remove(self, key)

    def _drop_last(self) -> None:
        set.remove(self, self._items.popitem()[0])

    def _content_(self) -> Any:
        if len(self) != len(self._items):  # As after `set.add(self, key)`.
            return [*filter(self.__contains__, self._items), *in_order(set.difference(self, self._items))]
        return list(self._items)

    def _fill_(self, content: Any) -> None:
        self._items.update(dict.fromkeys(content))
        set.update(self, content)

    def _copy(self) -> Any:
        return SortedSet(self)

    def add(self, key: Any) -> None:
        self._store(key, None)

    def remove(self, key: Any) -> None:
        self._remove(frozenset(key) if isinstance(key, set) else key)

    def discard(self, key: Any) -> None:
        if key in self:
            self.remove(key)

    def pop(self) -> Any:
        for key in reversed(self._items):
            self._remove(key, True)
            return key
        raise KeyError("pop from an empty set")

    def update(self, *others: Iterable[Any]) -> None:
        for key in [key for other in others for key in in_order(other)]:
            self._store(key, None)

    def difference_update(self, *others: Iterable[Any]) -> None:
        for key in [key for other in others for key in in_order(other)]:
            self.discard(key)

    def intersection_update(self, *others: Iterable[Any]) -> None:
        self.difference_update(self - self.intersection(*others))

    def symmetric_difference_update(self, other: Iterable[Any]) -> None:
        for key in dict.fromkeys(in_order(other)):
            self._remove(key) if key in self else self._store(key, None)


def _in_place(update: Callable[[TrackedSet, Any], None]) -> Callable[[TrackedSet, Any], Any]:
    def operate(self: TrackedSet, other: Any) -> Any:
        if not isinstance(other, set | frozenset):
            return NotImplemented
        update(self, other)
        return self

    return operate


for _operator, _name in (
    ("or", ""),
    ("sub", "difference_"),
    ("and", "intersection_"),
    ("xor", "symmetric_difference_"),
):
    setattr(TrackedSet, f"__i{_operator}__", _in_place(getattr(TrackedSet, f"{_name}update")))


class Spliced(Container):
    """A list or a deque.  The place of a change is its position and the new items."""

    __slots__ = ()

    def replace(self, start: int, count: int, items: list[Any]) -> list[Any]:
        """Replace `count` items from `start` on, without a log; returns them."""
        raise NotImplementedError

    def _splice(self, start: int, count: int, items: list[Any]) -> list[Any]:
        log, old = changing(self), self.replace(start, count, items)
        log.append((self, (start, items), old))
        return old

    def _undo_(self, place: tuple[int, list[Any]], old: list[Any]) -> None:
        self.replace(place[0], len(place[1]), old)

    def _content_(self: Any) -> Any:
        return list(self)

    def _fill_(self, content: Any) -> None:
        self.plain.extend(self, content)

    def _position(self: Any, at: Any, what: str = "assignment") -> int:
        at, size = index(at), len(self)
        if not -size <= at < size:
            raise IndexError(f"{type(self).__name__} {what} index out of range")
        return index(at % size)

    def _whole(self: Any, name: str, *args: Any, **kwargs: Any) -> None:
        """Apply a method that may move every item to a copy."""
        changed = self._copy()
        getattr(changed, name)(*args, **kwargs)
        self._splice(0, len(self), list(changed))

    def __setitem__(self, at: Any, value: Any) -> None:
        self._splice(self._position(at), 1, [value])

    def __delitem__(self, at: Any) -> None:
        self._splice(self._position(at), 1, [])

    def __iadd__(self, items: Iterable[Any]) -> Any:
        self.extend(items)
        return self

    def __imul__(self, times: int) -> Any:
        self._whole("__imul__", times)
        return self

    def append(self: Any, value: Any) -> None:
        self._splice(len(self), 0, [value])

    def extend(self, items: Iterable[Any]) -> None:
        for value in list(in_order(items)):
            self.append(value)

    def insert(self: Any, at: Any, value: Any) -> None:
        self._splice(slice(index(at), None).indices(len(self))[0], 0, [value])

    def remove(self: Any, value: Any) -> None:
        self._splice(self.index(value), 1, [])

    def clear(self: Any) -> None:
        self._splice(0, len(self), [])

    def reverse(self) -> None:
        self._whole("reverse")


class TrackedList(Spliced, list[Any]):  # type: ignore[misc]
    __slots__ = ("_refs_", "_tag_")
    plain = list

    def replace(self, start: int, count: int, items: list[Any]) -> list[Any]:
        span = slice(start, start + count)
        old = self[span]
        list.__setitem__(self, span, items)
        return old

    def append(self, value: Any) -> None:
        changing(self).append((self, (len(self), [value]), []))
        list.append(self, value)

    def __setitem__(self, at: Any, value: Any) -> None:
        if type(at) is not slice:
            self._splice(self._position(at), 1, [value])
        elif at.step in (None, 1):
            items = list(in_order(value))
            start, end, _ = at.indices(len(self))
            self._splice(start, max(0, end - start), items)
        else:
            self._whole("__setitem__", at, value)

    def __delitem__(self, at: Any) -> None:
        if type(at) is not slice:
            self._splice(self._position(at), 1, [])
        elif at.step in (None, 1):
            self[at] = []
        else:
            self._whole("__delitem__", at)

    def pop(self, at: Any = -1) -> Any:
        if not self:
            raise IndexError("pop from empty list")
        return self._splice(self._position(at, "pop"), 1, [])[0]

    def sort(self, *, key: Any = None, reverse: bool = False) -> None:
        self._whole("sort", key=key, reverse=reverse)


class TrackedDeque(Spliced, deque[Any]):  # type: ignore[misc]
    __slots__ = ("_refs_", "_tag_")
    plain = deque

    @classmethod
    def empty(cls, tag: int | None, option: Any = None) -> Any:
        made = super().empty(tag)
        deque.__init__(made, (), option)
        return made

    def replace(self, start: int, count: int, items: list[Any]) -> list[Any]:
        deque.rotate(self, -start)
        old = [deque.popleft(self) for _ in range(count)]
        deque.extendleft(self, reversed(items))
        deque.rotate(self, start)
        return old

    def _copy(self) -> Any:
        return deque(self, self.maxlen)

    def _push(self, value: Any, left: bool) -> None:
        if self.maxlen != 0:
            if len(self) == self.maxlen:
                del self[-1 if left else 0]
            self._splice(0 if left else len(self), 0, [value])

    def append(self, value: Any) -> None:
        self._push(value, False)

    def appendleft(self, value: Any) -> None:
        self._push(value, True)

    def extendleft(self, items: Iterable[Any]) -> None:
        for value in list(in_order(items)):
            self._push(value, True)

    def insert(self, at: Any, value: Any) -> None:
        if len(self) == self.maxlen:
            raise IndexError("deque already at its maximum size")
        super().insert(at, value)

    def pop(self) -> Any:  # type: ignore[override]
        return self._take(len(self) - 1)

    def popleft(self) -> Any:
        return self._take(0)

    def _take(self, at: int) -> Any:
        if not self:
            raise IndexError("pop from an empty deque")
        return self._splice(at, 1, [])[0]

    def rotate(self, steps: Any = 1) -> None:
        size = len(self)
        count = index(steps) % size if size else 0
        if count <= size // 2:
            self._splice(0, 0, self._splice(size - count, count, []))
        else:
            self._splice(count, 0, self._splice(0, size - count, []))


TRACKED: Final[dict[type, type[Container]]] = {
    kind.plain: kind
    for kind in (
        *(TrackedDict, TrackedDefaultDict, TrackedCounter, TrackedOrderedDict),
        *(TrackedSet, TrackedList, TrackedDeque),
    )
}
"""By the class of an ordinary container."""
for _plain, _kind in TRACKED.items():
    _kind.__name__ = _plain.__name__  # For `repr`, and for Python's own error messages.
    STANDS_FOR[_kind] = _plain


def option_of(container: Any) -> Any:
    """The argument `option` of `Container.empty` for a container like this one."""
    if isinstance(container, defaultdict):
        return container.default_factory
    return container.maxlen if isinstance(container, deque) else None


def tracked_copy(value: Any, tag: int | None = None, types: Types | None = None) -> Any:
    """A tracked copy of a default value, outside a call; `types` has the plain classes that it may hold."""
    copies: dict[int, tuple[Any, Any]] = {}

    def copy(value: Any) -> Any:
        kind = type(value)
        if id(value) in copies:
            return copies[id(value)][1]
        if kind in TRACKED:
            made, content = TRACKED[kind].empty(tag, option_of(value)), value
        elif kind is tuple or kind is frozenset:
            return tuple(map(copy, value)) if kind is tuple else sorted_key(value)
        elif issubclass(kind, Enum | Tracked) or not (has_fields(kind) or (types and types.name_of(kind))):
            return value
        elif (shape := shape_of(kind)).is_frozen:
            content = shape.read(value)
            fields = {key: copy(each) for key, each in content.items()}
            return value if all(map(is_, fields.values(), content.values())) else shape.build(fields)
        else:
            made, content = new_record(kind, tag), shape.read(value)
        copies[id(value)] = value, made
        if isinstance(content, dict):
            made._fill_({key: copy(each) for key, each in content.items()})
        else:
            made._fill_([copy(each) for each in in_order(content)])
        return made

    return value if type(value) in ATOMS or type(value) is int else copy(value)
