"""`Capture`: writes the format of `snapshots.py` while calls go on.  Both cores run it."""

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

_POSITIONS: Final = {kind: position for position, kind in enumerate(TRACKED)}
_NATIVE: Final = frozenset({list, dict, bytearray, memoryview, msgpack.ExtType, msgpack.Timestamp})
_BATCH: Final = 15  # Values that are packed as one list, whose header of one byte is dropped.
_SHARDS: Final = 31


class _Boxed(NamedTuple):
    """Hides a value from msgpack, which would pack it without asking."""

    value: Any


@cython.cfunc
def _boxed(values: list[Any]) -> list[Any]:
    for value in values:
        if type(value) in _NATIVE:
            return [_Boxed(each) if type(each) in _NATIVE else each for each in values]
    return values


@cython.final
@cython.cclass
class Capture:
    """The state at one moment.  Calls go on while another thread takes its bytes: they `preserve` what they change.

    Args:
        subject: the machine's object.
        roots: dicts that hold the whole state; the capture keeps a copy.
        types, factories, constants: what has a name.
        check_key: raises for a value that cannot be a key.
        aside: fields that are written with their objects.
        is_small: whether the state has few objects.

    Attributes:
        is_overtaken: whether a call has begun since the moment.
        has_untracked: whether it has met an object whose changes nothing preserves.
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
    _constants: dict[int, str]
    _frozen: list[Any]
    _table: list[Any]
    _numbers: list[Any]
    _written: cython.longlong
    _preserved: dict[int, tuple[Tracked, Any]]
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
        self._types, self._factories, self._check_key = types, factories, check_key
        self._constants = {id(each): name for name, each in reversed(constants.items())} if constants else {}
        self._frozen = []
        self._table = [subject, *roots]
        # By id, in many dicts: growing or freeing a single one would hold the GIL for too long.
        self._numbers = [{}] if is_small else [{} for _ in range(_SHARDS)]
        for number, each in enumerate(self._table):
            self._number(each, number)
        self._written = 1
        self._preserved = {}
        self._lock = threading.Lock()
        self._attributes = vars(subject)  # A value in the state may be this dict itself.
        self._number(self._attributes, 1)
        for each in roots[0].values():
            if type(each) is TrackedList:  # `heapq` would change it without notice.
                self.preserve(each)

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
        if key not in self._preserved and (number is None or number >= self._written):
            with self._lock:
                self._preserved[key] = target, target._content_()

    def parts(self, header: bytes, done: Callable[[int], object]) -> Iterator[bytes]:
        """The bytes of the snapshot; `done` is called at their end, with the number of objects."""
        pack = msgpack.Packer(default=self._form, strict_types=True).pack
        part = bytearray(header)
        while self._written < len(self._table):  # It grows meanwhile.
            target = self._table[self._written]
            content = self._take_content(target)
            for batch in _batches(content) if 2 * len(content) >= _BATCH else (_whole(content),):
                part += pack(_boxed(batch))[1:]
                if len(part) >= PART_BYTES:
                    yield bytes(part)
                    part.clear()
            if self.has_untracked and isinstance(target, dict | set):
                for key in content:
                    self._check_key(key, types=self._types)
        done(len(self._table))
        if self.has_untracked and self.is_overtaken:
            raise InvalidTransition("untracked objects may have changed meanwhile; the next snapshot pauses the calls")
        for numbers in self._numbers:
            numbers.clear()
        yield bytes(part)

    @cython.cfunc
    def _take_content(self, target: Any) -> Any:
        """Return what to write of the next object."""
        with self._lock:
            kept = self._preserved.pop(id(target), None) if self._preserved else None
            content = kept[1] if kept else target._content_() if isinstance(target, Tracked) else _content(target)
            self._written += 1
        is_record = issubclass(type(target), Record)
        if is_record and target._rest_:
            content.update(target._rest_)
        if self._types.hidden:
            content = self._types.visible(content, target.__class__)
        if self._aside.names:
            content = self._aside.whole(target, content)
        if self.is_canonical and (target is self._table[1] or is_record):
            content = dict(sorted(content.items()))
        return content

    def _form(self, value: Any) -> Any:
        if isinstance(value, Tracked):
            return self._reference(value, value._tag_)
        value = value.value if type(value) is _Boxed else value
        if type(value) is tuple:
            return {"~tuple": _boxed(list(value))}
        kind, types = STANDS_FOR.get(type(value), type(value)), self._types
        if kind in SCALARS:
            if (kind is datetime or kind is time) and not reloads_zone(value):
                if is_parsed(value):
                    return {"~object": [PARSED, immutable_form(value, types)]}
                raise types.unsupported(value.tzinfo)
            return immutable_form(value, types)
        if types.stored_name(kind):
            return immutable_form(value, types)
        if kind is CarriedValue:
            is_object = value.tag == "~object"
            return {value.tag: [_boxed([*each]) if is_object and type(each) is tuple else each for each in value.parts]}
        if isinstance(value, frozenset):
            self._check_key(value, types=types)
            return immutable_form(value, types)
        if isinstance(value, enum.Enum):
            if isinstance(value, enum.Flag) or type(value).__members__.get(value.name) is value:
                return {"~enum": [self._name(value), member_name(value)]}
            self._check_key(value.value, types=types)  # `_missing_` made the member, and will again.
            return {"~enum": [self._name(value), None, value.value]}
        if kind in TRACKED or not shape_of(kind).is_frozen:
            self.has_untracked = True
            return self._reference(value, UNTRACKED)
        number = self._number(value, len(self._frozen))
        if number == len(self._frozen):
            self._frozen.append(value)
        fields, identity = types.visible(shape_of(kind).read(value), kind), self._constants.get(id(value), number)
        fields = self._aside.whole(value, fields)
        if self.is_canonical:
            fields, identity = dict(sorted(fields.items())), 0
        return {"~object": [self._name(value), list(fields), _boxed(list(fields.values())), identity]}

    def _name(self, value: Any) -> str:
        kind = value.__class__
        name: str | None = kind.__name__ if issubclass(kind, CarriedRecord) else self._types.name_of(kind)
        if name is None or not (shape_of(kind).is_whole or issubclass(kind, enum.Enum)):
            raise self._types.unsupported(value)
        return name

    @cython.cfunc
    def _reference(self, value: Any, tag: int | None) -> Any:
        number = self._number(value, len(self._table))
        if number < len(self._table):
            return {SEEN: number}
        self._table.append(value)
        position = _POSITIONS.get(STANDS_FOR.get(type(value), type(value)))
        if position is None:
            return {NEW: [self._name(value), tag]}
        option = None if type(value) is TrackedDict or type(value) is TrackedList else option_of(value)
        if option is None:
            return {NEW: [position, tag]}
        return {NEW: [position, tag, self._factories.name_of(option) if isinstance(value, defaultdict) else option]}


@cython.cfunc
def _whole(content: Any) -> list[Any]:
    """The only batch of a small object."""
    if type(content) is list:
        return [len(content), *content]
    values = [2 * len(content)]
    for pair in content.items():
        values += pair
    return values


def _batches(content: Any) -> Iterator[list[Any]]:
    """The number of an object's values, and these."""
    is_list = type(content) is list
    values = chain([len(content) * (1 if is_list else 2)], content if is_list else chain.from_iterable(content.items()))
    while batch := [*islice(values, _BATCH)]:
        yield batch


def _content(untracked: Any) -> Any:
    if isinstance(untracked, dict):
        return dict(untracked.items())
    kind = STANDS_FOR.get(type(untracked), type(untracked))
    return list(in_order(untracked)) if kind in TRACKED else shape_of(kind).read(untracked)


if not cython.compiled:
    core.use_compiled(globals())
