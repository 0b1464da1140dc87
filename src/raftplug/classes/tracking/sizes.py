"""`Size`: the bytes that an object's state counts for, updated in time proportional to what a call adds and removes.

The size is a function of the present state alone, so no snapshot holds it, and it cannot drift.  A mutable object
counts once, as long as its reference count is positive; an immutable value counts wherever it occurs, as in a snapshot.

Reference counts miss unreachable cycles.  A search for them advances with the calls, and until it ends, the
total may be too high.  Replicas differ in its progress, so it is finished before the total decides anything.
"""

from collections.abc import Collection, Iterable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import count, islice
from numbers import Number
from typing import Any, Final
from uuid import UUID

from raftplug import codec, core
from raftplug.classes.tracking.collector import TURN, give_turn
from raftplug.classes.tracking.containers import Container, Keyed, Spliced, TrackedDict
from raftplug.classes.tracking.current import GONE, Entry
from raftplug.classes.tracking.records import Record
from raftplug.core import _cy as cython
from raftplug.typed.shapes import shape_of
from raftplug.typed.types import Types

UNLIMITED: Final = 1 << 64
_VALUE_BYTES: Final = 8  # Equal for all numbers: counting up is no growth, and the keys 1 and 1.0 are the same.
_OBJECT_BYTES: Final = 24
_COARSE: Final = -64  # Rounds the length of other numbers down, for the same reasons.
_WORD: Final = 1 << 64
_FIXED: Final[dict[type, int]] = {
    **dict.fromkeys((type(None), bool, float), 0),
    **dict.fromkeys((UUID, datetime, date, time, timedelta), _OBJECT_BYTES),
}
_MUTABLE: Final = (Container, Record)
_VALUES_PER_STEP: Final = 32
_STEPS_PER_OBJECT: Final = 4  # A new object pays for the steps that would find it as garbage.
_STEPS_PER_CALL: Final = 0.125
_FEWEST_STEPS: Final = 16
_MOST_STEPS: Final = 2_000  # Of those that earlier calls paid for.
_set: Final = object.__setattr__
_zeros: Final = count(1 << 32, 1 << 32)


@cython.final
@cython.cclass
class Size:
    """Measures a state, and follows its calls.  An earlier `Size` of the same objects becomes invalid.

    Args:
        roots: the tracked dicts that hold the state, first the attributes.
        types: the declared classes; their hidden fields do not count.
        hidden: attributes that do not count.

    Attributes:
        total: the size after `settle`; otherwise at least the size.
        spent: values that were given to `hold`, and that the next admitted call releases as if it had removed them.
    """

    total: int = cython.declare(object, visibility="public")
    spent: list[Any] = cython.declare(object, visibility="public")
    _attributes: Any
    _types: Types
    _hidden: Any
    _zero: int
    _one: int
    _suspects: dict[int, Any]
    _search: Iterator[bool] | None
    _touched: set[int] | None
    _credit: cython.double
    _turn: cython.longlong

    def __init__(self, roots: list[Any], types: Types, hidden: Collection[str] = frozenset()) -> None:
        self._types, self._attributes, self._hidden = types, roots[0], hidden
        self._zero = next(_zeros)  # The counts in `_refs_` start here, so those of an earlier Size need no reset.
        self._one = self._zero + 1
        self._suspects = {}  # By id, the objects that have lost a reference, but not their last.
        self._search = None
        self._touched = None  # The objects whose counts have changed during the search.
        self.spent, self._turn = [], TURN
        self.total, self._credit = 0, 0.0
        self.hold(roots)

    @cython.ccall
    def admit(self, log: list[Entry], copies: dict[int, tuple[Any, Any]], room: int) -> bool:
        """Count a finished call, unless it grows the state beyond `room`: then return False for a rollback."""
        before = self.total
        if len(log) == 1 and type(log[0][0]) is TrackedDict and not self.spent:  # A short cut for the commonest call.
            target, place, was = log[0]
            value = target.get(place, GONE)
            kind = type(value)
            if kind is type(was) and target._refs_ > self._zero and not (self._suspects or self._search):
                if kind is int and abs(value) < _WORD > abs(was):
                    return True
                is_text = kind is bytes or (kind is str and value.isascii() and was.isascii())
                if is_text and (total := before + len(value) - len(was)) <= room:
                    self.total = total
                    return True
        credit = self._credit
        new, old = self._difference(log, copies)
        if self.spent:
            old += self.spent
        if new:
            self.hold(new)
        if old:
            self.release(old)
        if self.total > room and self.total > before:
            if self._suspects or self._search:
                self.hold(old)
                unsettled = self.total  # Compiled code would read the attribute only after the call.
                before -= unsettled - self.settle()  # The garbage of earlier calls.
                self.release(old)
            if self.settle() > max(room, before):
                self.hold(old)
                self.release(new)
                for _, made in copies.values():
                    if isinstance(made, _MUTABLE):
                        self._drop(made)
                self._suspects.clear()  # The state is as before the call, and has no garbage.
                return False
        if self.spent:
            self.spent = []
        if self._suspects or self._search:
            self._credit += _STEPS_PER_CALL
            if self._credit >= _FEWEST_STEPS:
                self._credit = self._advance(int(self._credit - max(0, credit - _MOST_STEPS)))
        return True

    @cython.cfunc
    def _difference(self, log: list[Entry], copies: dict[int, tuple[Any, Any]]) -> tuple[Any, Any]:
        """The values that a call has put into counted objects, and those that it has taken out."""
        new: list[Any] = []
        old: list[Any] = []
        seen: set[Any] | None = set() if len(log) > 1 else None
        for target, place, was in log:
            if target._refs_ <= self._zero:
                continue
            if issubclass(kind := type(target), Keyed):
                if seen is not None:
                    if (key := (id(target), place)) in seen:
                        continue
                    seen.add(key)
                value = target._get(place, GONE)
                if value is was or (type(value) is type(was) is int and abs(value) < _WORD > abs(was)):
                    continue
                if was is GONE:
                    new += (place, value) if isinstance(target, dict) else (place,)
                elif value is GONE:
                    old += (place, was) if isinstance(target, dict) else (place,)
                else:
                    new.append(value)
                    old.append(was)
            elif issubclass(kind, Spliced):
                new += _stored(place[1], copies) if copies else place[1]
                old += _stored(was, copies) if copies and was else was
            elif seen is None or id(target) not in seen:
                if seen is not None:
                    seen.add(id(target))
                fields = target._content_()
                if fields.keys() != was.keys():
                    new += (*fields, *fields.values())
                    old += (*was, *was.values())
                    continue
                for name, value in fields.items():
                    had = was[name]
                    if value is not had and not (type(value) is type(had) is int and abs(value) < _WORD > abs(had)):
                        new.append(value)
                        old.append(had)
        return new, old

    @cython.ccall
    def hold(self, values: list[Any]) -> None:
        """Count one more occurrence of these values."""
        objects: list[Any] = []
        size = self._weigh(values, objects)
        while objects:
            each = objects.pop()
            if self._touched is not None:
                self._touched.add(id(each))
            if each._refs_ > self._zero:
                _set(each, "_refs_", each._refs_ + 1)
            else:
                _set(each, "_refs_", self._one)
                size += _OBJECT_BYTES + self._weigh(self._values(each), objects)
                self._credit += _STEPS_PER_OBJECT
        self._credit += size >> 8
        self.total += size

    @cython.ccall
    def release(self, values: list[Any]) -> None:
        """Count one occurrence less."""
        objects: list[Any] = []
        size = self._weigh(values, objects)
        while objects:
            each = objects.pop()
            if self._touched is not None:
                self._touched.add(id(each))
            if each._refs_ > self._one:
                _set(each, "_refs_", each._refs_ - 1)
                self._suspects[id(each)] = each
            elif each._refs_ == self._one:
                _set(each, "_refs_", 0)
                self._suspects.pop(id(each), None)
                size += _OBJECT_BYTES + self._weigh(self._values(each), objects)
        self.total -= size

    @cython.cfunc
    def _values(self, target: Any) -> list[Any]:
        if issubclass(type(target), Record):
            target = self._types.visible(target._content_(), target.__class__)
        elif self._hidden and target is self._attributes:
            target = {name: each for name, each in target.items() if name not in self._hidden}
        return [*target, *target.values()] if isinstance(target, dict) else [*target]

    @cython.cfunc
    def _weigh(self, values: list[Any], objects: list[Any]) -> int:
        """Return the bytes of these values, without the mutable objects in them, which are appended to `objects`."""
        size: cython.longlong = _VALUE_BYTES * len(values)
        for each in values:
            if cython.compiled:
                self._turn -= 1
                if not self._turn:
                    self._turn = TURN
                    give_turn()
            kind = type(each)
            if kind is str:
                size += len(each) if each.isascii() else len(each.encode(errors="replace"))
            elif kind is int:
                if abs(each) >= _WORD:
                    size += each.bit_length() >> 2
            elif kind in _FIXED:
                size += _FIXED[kind]
            elif issubclass(kind, _MUTABLE):
                objects.append(each)
            elif kind is bytes:
                size += len(each)
            elif kind is tuple:
                size += self._weigh([*each], objects)
            else:
                size += self._weigh_other(each, objects)
        return size

    def _weigh_other(self, value: Any, objects: list[Any]) -> int:
        """Equal keys weigh the same, whatever their classes, since a call may delete one by the other."""
        if isinstance(value, str):
            return len(str.encode(value, errors="replace"))
        if self._types.stored_name(type(value)):
            size = len(codec.encode(self._types.encode_stored(value)))
            return size & _COARSE if isinstance(value, Number) else size
        if isinstance(value, (tuple, frozenset)):
            return self._weigh([*value], objects)
        if isinstance(value, Decimal):
            return len(str(value)) & _COARSE
        if isinstance(value, Enum) or not shape_of(type(value)).is_frozen:
            return 0
        fields = self._types.visible(shape_of(type(value)).read(value), type(value))
        return _OBJECT_BYTES + self._weigh([*fields, *fields.values()], objects)

    @cython.ccall
    def settle(self) -> int:
        """Finish the search for cycles, and return the exact size."""
        while self._suspects or self._search:
            self._advance(_MOST_STEPS)
        return self.total

    def _advance(self, steps: int) -> int:
        """Search for at most so many steps, and return how many are left."""
        while steps and (self._suspects or self._search):
            self._search = self._search or self._collect()
            steps -= sum(islice(self._search, steps))
            if steps:
                self._search = None
        return steps

    def _collect(self) -> Iterator[bool]:
        """Trial deletion: among the objects that the suspects reach, drop those that no reference from outside reaches.

        Calls go on between the steps.  They cannot reach garbage, so an object whose count they change is kept.
        """
        pending, self._suspects = [*self._suspects.values()], {}
        touched = self._touched = set()
        found: dict[int, tuple[Any, list[Any]]] = {}  # By id: an object, and those to which it refers.
        inner: dict[int, int] = {}
        live = {*map(id, self._attributes.values())}  # A reference back to a large collection ends the search.
        while pending:
            each = pending.pop()
            if id(each) in found or id(each) in live or each._refs_ <= self._zero:
                continue
            values, (_, children) = self._values(each), found.setdefault(id(each), (each, []))
            for start in range(0, len(values) + 1, _VALUES_PER_STEP):
                known = len(children)
                self._weigh(values[start : start + _VALUES_PER_STEP], children)
                for child in children[known:]:
                    inner[id(child)] = inner.get(id(child), 0) + 1
                    pending.append(child)
                yield True
        if inner:
            for key, (each, _) in found.items():
                if key in touched or each._refs_ - self._zero != inner.get(key):
                    pending.append(each)
                yield True
        else:
            found.clear()
        self._touched = None
        while pending:
            if (kept := found.pop(id(pending.pop()), None)) is not None:
                pending += kept[1]
                yield True
        for each, _ in found.values():
            self._drop(each)
            yield True

    def _drop(self, garbage: Any) -> None:
        if garbage._refs_ > self._zero:
            _set(garbage, "_refs_", 0)
            self.total -= _OBJECT_BYTES
            self.release(self._values(garbage))


def _stored(items: Iterable[Any], copies: dict[int, tuple[Any, Any]]) -> list[Any]:
    return [copies[id(each)][1] if id(each) in copies else each for each in items]


if not cython.compiled:
    core.use_compiled(globals())
