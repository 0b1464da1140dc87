"""`Capture`: writes a snapshot of a `Replicated` object while calls go on.  snapshots.py describes the format.

Writing a large state takes seconds, and copying it first would stop the calls for about as long.  So a capture copies
on write.  Another thread walks the objects and writes them one by one.  Meanwhile each call tells the capture before it
changes an object (`preserve`), and if that object is not written yet, the capture keeps a shallow copy of it.

That fails for an *untracked* object: one that entered the state past the tracking, as through `heapq`.  Nothing tells
of its changes.  A capture that meets one is valid only if no call has begun, and `State.capture` then pauses the calls.
"""

import enum
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from datetime import datetime, time
from itertools import chain, islice
from typing import Any, Final, NamedTuple

import msgpack

from raftplug import core
from raftplug.classes.evolution.aside import Aside
from raftplug.classes.names import Factories
from raftplug.classes.tracking.carried import CarriedRecord, CarriedValue
from raftplug.classes.tracking.containers import TRACKED, TrackedDict, TrackedList, option_of
from raftplug.classes.tracking.current import Tracked
from raftplug.classes.tracking.records import Record
from raftplug.core import _cy as cython
from raftplug.errors import InvalidTransition
from raftplug.typed.scalars import SCALARS, is_parsed, reloads_zone
from raftplug.typed.sets import in_order
from raftplug.typed.shapes import shape_of
from raftplug.typed.types import STANDS_FOR, Types, member_name

if not cython.compiled:
    from raftplug.classes.snapshots import NEW, PARSED, PART_BYTES, SEEN, UNTRACKED
    from raftplug.classes.tracking.commit import immutable_form

_POSITIONS: Final = {kind: position for position, kind in enumerate(TRACKED)}  # How a snapshot names containers.
_NATIVE: Final = frozenset({list, dict, bytearray, memoryview, msgpack.ExtType, msgpack.Timestamp})
"""The types that msgpack would pack by itself, although `_form` must see them."""
_BATCH: Final = 15
"""So many values are packed by one call of msgpack, as a list.  Up to 15, its header is one byte, which is dropped."""
_SHARDS: Final = 31


class _Boxed(NamedTuple):
    """Hides a `_NATIVE` value from msgpack, which then passes it to `Capture._form`."""

    value: Any


@cython.cfunc
def _boxed(values: list[Any]) -> list[Any]:
    """Return the values with the `_NATIVE` ones boxed.  Those are rare, so it usually copies nothing."""
    for value in values:
        if type(value) in _NATIVE:
            return [_Boxed(item) if type(item) in _NATIVE else item for item in values]
    return values


@cython.final
@cython.cclass
class Capture:
    """The state at one moment.  One thread takes its `parts`, while the machine's thread calls `preserve`.

    Args:
        subject: the user's object.
        roots: a copy of its attributes, and its timers.
        types, factories, constants: give names to classes, to the factories of defaultdicts, and to frozen constants.
        check_key: raises for a value that cannot be a key.
        aside: stored fields that this code does not see.  They are written with their objects.
        is_small: whether the state has few objects.

    Attributes:
        is_overtaken: whether a call has begun since that moment.
        has_untracked: whether it has met an untracked object.
        is_canonical: set it for bytes that are only compared.  They lack what equal states may differ in: the order of
            attributes and fields, and which frozen objects are the same.
    """

    is_overtaken: bool = cython.declare(cython.bint, visibility="public")
    has_untracked: bool = cython.declare(cython.bint, visibility="public")
    is_canonical: bool = cython.declare(cython.bint, visibility="public")
    __weakref__: object
    _aside: Aside
    _types: Types
    _factories: Factories
    _check_key: Callable[..., None]
    _constants: dict[int, str]  # Their names, by id.
    _frozen: list[Any]  # The frozen objects that were met.  Holding them keeps their ids from being reused.
    _table: list[Any]  # The mutable objects that were met.  An object's position is its number in the snapshot.
    _numbers: list[Any]  # Dicts with the positions in those two lists, by id.
    _written: cython.longlong  # The number of the next object to write.
    _preserved: dict[int, tuple[Tracked, Any]]  # By id: an object that has changed, and its earlier content.
    _lock: Any
    _attributes: Any

    def __init__(
        self,
        subject: Tracked,
        roots: list[Any],
        types: Types,
        factories: Factories,
        constants: dict[str, Any],
        check_key: Callable[..., None],
        aside: Aside,
        is_small: bool,
    ) -> None:
        self._aside = aside
        self.is_overtaken = self.has_untracked = self.is_canonical = False
        self._types = types
        self._factories = factories
        self._check_key = check_key
        # In reverse, so that a constant with several names gets the first.
        self._constants = {id(value): name for name, value in reversed(constants.items())} if constants else {}
        self._frozen = []
        self._table = [subject, *roots]
        # Many dicts, since growing or freeing a single one would hold the GIL for too long.
        self._numbers = [{}] if is_small else [{} for _ in range(_SHARDS)]
        for number, known in enumerate(self._table):
            self._number(known, number)
        self._written = 1  # Object 0, the user's own, has no content.
        self._preserved = {}
        self._lock = threading.Lock()
        self._attributes = vars(subject)  # A value in the state may be this dict itself.
        self._number(self._attributes, 1)
        for value in roots[0].values():
            if type(value) is TrackedList:  # `heapq` would change it without notice, so copy it now.
                self.preserve(value)

    @cython.cfunc
    def _number(self, value: Any, new: Any) -> Any:
        """Return the number of an object, which is `new` if it has none yet."""
        key = id(value)
        shard: dict[int, Any] = self._numbers[key % len(self._numbers)]
        return shard.setdefault(key, new)

    def preserve(self, target: Tracked) -> None:
        """Keep the content of an object that is about to change, unless it is kept or written already."""
        key = id(target)
        number = self._numbers[key % len(self._numbers)].get(key)
        is_unwritten = number is None or number >= self._written
        if is_unwritten and key not in self._preserved:
            with self._lock:  # The writer may be copying this object right now.
                self._preserved[key] = target, target._content_()

    def parts(self, header: bytes, done: Callable[[int], object]) -> Iterator[bytes]:
        """Yield the bytes of the snapshot.  At their end, call `done` with the number of objects.

        Raises:
            InvalidTransition: a value could not be loaded again, or an untracked object may have changed.
        """
        pack = msgpack.Packer(default=self._form, strict_types=True).pack
        part = bytearray(header)
        while self._written < len(self._table):  # It grows meanwhile.
            target = self._table[self._written]
            content = self._take_content(target)
            batches = _batches(content) if 2 * len(content) >= _BATCH else (_whole(content),)
            for batch in batches:
                part += pack(_boxed(batch))[1:]
                if len(part) >= PART_BYTES:
                    yield bytes(part)
                    part.clear()
            if self.has_untracked and isinstance(target, dict | set):
                for key in content:  # No call has checked the keys that entered past the tracking.
                    self._check_key(key, types=self._types)
        done(len(self._table))
        if self.has_untracked and self.is_overtaken:
            raise InvalidTransition("untracked objects may have changed meanwhile; the next snapshot pauses the calls")
        for numbers in self._numbers:  # One by one, for the same reason as there are many.
            numbers.clear()
        yield bytes(part)

    @cython.cfunc
    def _take_content(self, target: Any) -> Any:
        """Return the items or the fields that the next object had at the capture's moment."""
        with self._lock:
            preserved = self._preserved.pop(id(target), None) if self._preserved else None
            if preserved:
                _, content = preserved
            elif isinstance(target, Tracked):
                content = target._content_()
            else:
                content = _untracked_content(target)
            self._written += 1
        is_record = issubclass(type(target), Record)
        if is_record and target._rest_:  # Stored fields for which this code's class has no slot.
            content.update(target._rest_)
        if self._types.hidden:
            content = self._types.visible(content, target.__class__)
        if self._aside.names:
            content = self._aside.whole(target, content)
        if self.is_canonical and (is_record or target is self._table[1]):  # Object 1 has the attributes.
            content = dict(sorted(content.items()))
        return content

    def _form(self, value: Any) -> Any:
        """Return the map that stands for a value in the snapshot.  msgpack calls this for all but plain scalars."""
        if isinstance(value, Tracked):
            return self._reference(value, value._tag_)
        if type(value) is _Boxed:
            value = value.value
        if type(value) is tuple:
            return {"~tuple": _boxed(list(value))}
        types = self._types
        kind = STANDS_FOR.get(type(value), type(value))
        if kind in SCALARS:
            if (kind is datetime or kind is time) and not reloads_zone(value):
                # A zone that cannot be loaded by its name would fail the load.  Only that of pydantic has a form.
                if is_parsed(value):
                    return {"~object": [PARSED, immutable_form(value, types)]}
                raise types.unsupported(value.tzinfo)
            return immutable_form(value, types)
        if types.stored_name(kind):
            return immutable_form(value, types)
        if kind is CarriedValue:
            return _carried_form(value)
        if isinstance(value, frozenset):
            self._check_key(value, types=types)
            return immutable_form(value, types)
        if isinstance(value, enum.Enum):
            return self._enum_form(value)
        if kind in TRACKED or not shape_of(kind).is_frozen:
            self.has_untracked = True
            return self._reference(value, UNTRACKED)
        return self._frozen_form(value, kind)

    @cython.cfunc
    def _enum_form(self, member: Any) -> Any:
        if isinstance(member, enum.Flag) or type(member).__members__.get(member.name) is member:
            return {"~enum": [self._name(member), member_name(member)]}
        # The Enum's `_missing_` has made this member from a value, and will again.
        self._check_key(member.value, types=self._types)
        return {"~enum": [self._name(member), None, member.value]}

    @cython.cfunc
    def _frozen_form(self, value: Any, kind: Any) -> Any:
        """Return the fields of a frozen object, and an identity by which all its occurrences load as one object."""
        number = self._number(value, len(self._frozen))
        if number == len(self._frozen):
            self._frozen.append(value)
        identity = self._constants.get(id(value), number)
        fields = self._types.visible(shape_of(kind).read(value), kind)
        fields = self._aside.whole(value, fields)
        if self.is_canonical:
            fields = dict(sorted(fields.items()))
            identity = 0
        return {"~object": [self._name(value), list(fields), _boxed(list(fields.values())), identity]}

    def _name(self, value: Any) -> str:
        """Return the declared name of an object's class.  Raise if a load could not rebuild the object."""
        kind = value.__class__
        name: str | None = kind.__name__ if issubclass(kind, CarriedRecord) else self._types.name_of(kind)
        if name is None or not (shape_of(kind).is_whole or issubclass(kind, enum.Enum)):
            raise self._types.unsupported(value)
        return name

    @cython.cfunc
    def _reference(self, value: Any, tag: int | None) -> Any:
        """Return the map for a mutable object.  One that is met for the first time joins the table, to be written."""
        number = self._number(value, len(self._table))
        if number < len(self._table):
            return {SEEN: number}
        self._table.append(value)
        position = _POSITIONS.get(STANDS_FOR.get(type(value), type(value)))
        if position is None:  # It is a record, not a container.
            return {NEW: [self._name(value), tag]}
        # The option is a deque's `maxlen`, or a defaultdict's factory.
        option = None if type(value) is TrackedDict or type(value) is TrackedList else option_of(value)
        if option is None:
            return {NEW: [position, tag]}
        if isinstance(value, defaultdict):
            option = self._factories.name_of(option)
        return {NEW: [position, tag, option]}


def _carried_form(value: Any) -> Any:
    """Return the map from which the stand-in for a value of an unknown class was loaded."""
    if value.tag != "~object":
        return {value.tag: list(value.parts)}
    return {value.tag: [_boxed([*part]) if type(part) is tuple else part for part in value.parts]}


@cython.cfunc
def _whole(content: Any) -> list[Any]:
    """Return the only batch of a small object: the number of its values, and these."""
    if type(content) is list:
        return [len(content), *content]
    values = [2 * len(content)]
    for pair in content.items():
        values += pair
    return values


def _batches(content: Any) -> Iterator[list[Any]]:
    """Yield the number of an object's values, and these, in batches."""
    if type(content) is list:
        values = chain([len(content)], content)
    else:
        values = chain([2 * len(content)], chain.from_iterable(content.items()))
    while batch := [*islice(values, _BATCH)]:
        yield batch


def _untracked_content(target: Any) -> Any:
    """Return a shallow copy of an ordinary object: a dict of its items or fields, or a list."""
    if isinstance(target, dict):
        return dict(target.items())
    kind = STANDS_FOR.get(type(target), type(target))
    if kind in TRACKED:
        return list(in_order(target))
    return shape_of(kind).read(target)


if not cython.compiled:
    core.use_compiled(globals())
