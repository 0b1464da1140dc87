"""The snapshot of a `Replicated` object: a flat table of its tracked objects, in the order in which they are reached.

The stream is a sequence of msgpack values.  First comes a header, as bytes.  Then, for each object, the number of its
values and these: keys and values in turn, or items.  A map is no dict: {NEW: [class, tag, option]} is the next object
of the table, {SEEN: number} an earlier one, and any other an immutable value.  So shared objects and cycles need no
recursion.  Object 0 is the machine's own, and has no content.

A frozen object is written wherever it occurs, with its number or its name as a constant, and is loaded as one object.
An object that entered the state past the tracking, as through `heapq`, has the tag UNTRACKED and is loaded as an
ordinary one, so that later calls have the same effects on it.  Any value that would not load fails the snapshot.
"""

from __future__ import annotations

import enum
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from copy import copy
from datetime import datetime, time
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple, Protocol

import msgpack

from raftplug import codec
from raftplug._compat.class_rules import restore_fields
from raftplug.classes.evolution.aside import Aside
from raftplug.classes.names import Factories
from raftplug.classes.tracking.carried import CarriedRecord, CarriedValue, carried_class, reached
from raftplug.classes.tracking.commit import immutable_form
from raftplug.classes.tracking.containers import TRACKED, TrackedDict, TrackedList, option_of
from raftplug.classes.tracking.current import Tracked
from raftplug.classes.tracking.records import Record, new_record
from raftplug.classes.tracking.sharing import counterparts
from raftplug.errors import InvalidTransition, MalformedMessage
from raftplug.typed.scalars import READERS, SCALARS, as_parsed, is_parsed, reloads_zone
from raftplug.typed.sets import SortedFrozenSet, in_order
from raftplug.typed.shapes import Shape, shape_of
from raftplug.typed.types import STANDS_FOR, Types, Undeclared, member_name, member_of

FORMAT: Final = 1
_SEEN, _NEW = 0, 1
_CLASSES: Final = tuple(TRACKED.values())  # A snapshot has their positions: only append.
_POSITIONS: Final = {kind: position for position, kind in enumerate(TRACKED)}
_PARSED: Final = "pydantic.TzInfo"  # In place of a class: the time that follows has such a zone.
_UNTRACKED: Final = -1
AS_STORED: Final = -2
"""In place of a tag: each object gets its own."""
_NATIVE: Final = frozenset({list, dict, bytearray, memoryview, msgpack.ExtType, msgpack.Timestamp})
_PART_BYTES: Final = 16 << 10
_BATCH: Final = 15  # Values that are packed as one list, whose header of one byte is dropped.
_SHARDS: Final = 31
_FEW: Final = 128
_AT_ONCE: Final = 4_096  # Values that are loaded without giving other threads a turn.


class _Boxed(NamedTuple):
    """Hides a value from msgpack, which would pack it without asking."""

    value: Any


def _boxed(values: list[Any]) -> list[Any]:
    if _NATIVE.isdisjoint(map(type, values)):
        return values
    return [_Boxed(each) if type(each) in _NATIVE else each for each in values]


def packed_header(header: dict[str, Any]) -> bytes:
    """The beginning of a snapshot."""
    packed: bytes = msgpack.packb(codec.encode({"format": FORMAT, **header}))
    return packed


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

    def __init__(
        self,
        subject: Tracked,
        roots: list[dict[Any, Any]],
        types: Types,
        factories: Factories,
        constants: dict[str, Any],
        check_key: Callable[..., None],
        aside: Aside,
        is_small: bool,
    ) -> None:
        self._aside = aside
        self.is_overtaken = self.has_untracked = self.is_canonical = False
        self._types, self._factories, self._check_key = types, factories, partial(check_key, types=types)
        self._constants = {id(each): name for name, each in reversed(constants.items())}
        self._frozen: list[Any] = []
        self._table: list[Any] = [subject, *roots]
        # By id, in many dicts: growing or freeing a single one would hold the GIL for too long.
        self._numbers: list[dict[int, int]] = [{}] * _SHARDS if is_small else [{} for _ in range(_SHARDS)]
        for number, each in enumerate(self._table):
            self._numbers[id(each) % _SHARDS][id(each)] = number
        self._written = 1
        self._preserved: dict[int, tuple[Tracked, Any]] = {}
        self._lock = threading.Lock()
        self._attributes = vars(subject)  # A value in the state may be this dict itself.
        self._numbers[id(self._attributes) % _SHARDS][id(self._attributes)] = 1
        for each in roots[0].values():
            if type(each) is TrackedList:  # `heapq` would change it without notice.
                self.preserve(each)

    def preserve(self, target: Tracked) -> None:
        """Keep the content of an object that is about to change, unless it is kept or written already."""
        key = id(target)
        number = self._numbers[key % _SHARDS].get(key)
        if key not in self._preserved and (number is None or number >= self._written):
            with self._lock:
                self._preserved[key] = target, target._content_()

    def parts(self, header: bytes, done: Callable[[int], object]) -> Iterator[bytes]:
        """The bytes of the snapshot; `done` is called at their end, with the number of objects."""
        pack = msgpack.Packer(default=self._form, strict_types=True).pack
        part = bytearray(header)
        for target in islice(self._table, 1, None):  # It grows meanwhile.
            with self._lock:
                kept = self._preserved.pop(id(target), None)
                content = kept[1] if kept else target._content_() if isinstance(target, Tracked) else _content(target)
                self._written += 1
            if isinstance(target, Record) and target._rest_:
                content.update(target._rest_)
            if self._types.hidden:
                content = self._types.visible(content, target.__class__)
            if self._aside.names:
                content = self._aside.whole(target, content)
            if self.is_canonical and (target is self._table[1] or isinstance(target, Record)):
                content = dict(sorted(content.items()))
            keys = content
            count = len(content)
            if type(content) is not list:
                count, content = 2 * count, chain.from_iterable(content.items())
            values = iter(content)
            batch = [count, *islice(values, _BATCH - 1)]
            while batch:
                part += pack(_boxed(batch))[1:]
                if len(part) >= _PART_BYTES:
                    yield bytes(part)
                    part.clear()
                batch = [*islice(values, _BATCH)] if len(batch) == _BATCH else []
            if self.has_untracked and isinstance(target, dict | set):
                for key in keys:
                    self._check_key(key)
        done(len(self._table))
        if self.has_untracked and self.is_overtaken:
            raise InvalidTransition("untracked objects may have changed meanwhile; the next snapshot pauses the calls")
        for numbers in filter(None, self._numbers):
            numbers.clear()
        yield bytes(part)

    def _form(self, value: Any) -> Any:
        if isinstance(value, Tracked):
            return self._reference(value, value._tag_)
        value = value.value if type(value) is _Boxed else value
        kind, types = STANDS_FOR.get(type(value), type(value)), self._types
        if kind in SCALARS:
            if (kind is datetime or kind is time) and not reloads_zone(value):
                if is_parsed(value):
                    return {"~object": [_PARSED, immutable_form(value, types)]}
                raise types.unsupported(value.tzinfo)
            return immutable_form(value, types)
        if types.stored_name(kind):
            return immutable_form(value, types)
        if kind is CarriedValue:
            is_object = value.tag == "~object"
            return {value.tag: [_boxed([*each]) if is_object and type(each) is tuple else each for each in value.parts]}
        if kind is tuple:
            return {"~tuple": _boxed(list(value))}
        if isinstance(value, frozenset):
            self._check_key(value)
            return immutable_form(value, types)
        if isinstance(value, enum.Enum):
            if isinstance(value, enum.Flag) or type(value).__members__.get(value.name) is value:
                return {"~enum": [self._name(value), member_name(value)]}
            self._check_key(value.value)  # `_missing_` made the member, and will again.
            return {"~enum": [self._name(value), None, value.value]}
        if kind in TRACKED or not shape_of(kind).is_frozen:
            self.has_untracked = True
            return self._reference(value, _UNTRACKED)
        number = self._numbers[id(value) % _SHARDS].setdefault(id(value), len(self._frozen))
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

    def _reference(self, value: Any, tag: int | None) -> Any:
        key = id(value)
        number = self._numbers[key % _SHARDS].setdefault(key, len(self._table))
        if number < len(self._table):
            return {_SEEN: number}
        self._table.append(value)
        position = _POSITIONS.get(STANDS_FOR.get(type(value), type(value)))
        if position is None:
            return {_NEW: [self._name(value), tag]}
        option = option_of(value)
        if option is None:
            return {_NEW: [position, tag]}
        return {_NEW: [position, tag, self._factories.name_of(option) if isinstance(value, defaultdict) else option]}


def _content(untracked: Any) -> Any:
    if isinstance(untracked, dict):
        return dict(untracked.items())
    kind = STANDS_FOR.get(type(untracked), type(untracked))
    return list(in_order(untracked)) if kind in TRACKED else shape_of(kind).read(untracked)


class Completer(Protocol):
    """Gives the objects of a load the fields that they lack."""

    def completed(self, shape: Shape, fields: dict[str, Any], record: Record | None = None) -> dict[str, Any]:
        """Add to the fields of a record, or of a frozen object."""

    def loaded(self) -> None:
        """All objects are filled."""


class Loader:
    """Reads a snapshot.

    Args:
        pieces: its bytes.
        types, factories, constants: as for `Capture`.
        version: the class's.

    Attributes:
        header: what `packed_header` was given.
        extend: adds to the stored fields of an object; it gets the name of its class, and the record if it is one.
        aside: the stored fields that the objects do not get.
        completers: add to the other fields.
        refusals: by class, what its first object raises.
        shared: by number, the objects of a state that the last `part` holds in place of its own.
        keeps_rest: whether snapshots keep the stored fields for which a record has no slot.

    Raises:
        MalformedMessage: it is not the snapshot of a `Replicated` class.
    """

    def __init__(
        self, pieces: Iterator[bytes], types: Types, factories: Factories, constants: dict[str, Any], version: int
    ) -> None:
        self._types, self._factories, self._constants = types, factories, constants
        self.extend: Callable[[str, dict[str, Any], Record | None], None] | None = None
        self.aside, self.completers = Aside({}), list[Completer]()
        self.refusals: Mapping[type, Exception] = {}
        self._built: dict[int | str, Any] = {}
        self._table: list[Any] = []
        self.shared: dict[int, Any] = {}
        self._tag: int | None = AS_STORED
        self._carried: list[tuple[Any, str]] = []  # Each stand-in, and what this code lacks for it.
        self._names: dict[str, str] = {}
        self._open(pieces)
        try:
            self.header = codec.decode(next(self._values))
            is_known = self.header["format"] == FORMAT
        except (TypeError, ValueError, LookupError, StopIteration, MalformedMessage, InvalidTransition):
            is_known = False
        if not is_known:
            raise MalformedMessage("the snapshot is not that of a Replicated class of this release")
        restore_fields(self.header["interface"], types)
        self.keeps_rest = self._may_be_rollback = self.header["version"] == version

    def _open(self, pieces: Iterator[bytes]) -> None:
        self._pieces, self._piece = pieces, b""
        self._values = msgpack.Unpacker(
            self, object_hook=self._value, strict_map_key=False, read_size=4 * _PART_BYTES, max_buffer_size=0
        )

    def read(self, count: int) -> bytes:
        """The source of the unpacker."""
        while not self._piece:
            piece = next(self._pieces, None)
            if piece is None:
                return b""
            self._piece = piece
        data, self._piece = self._piece[:count], self._piece[count:]
        return data

    def load(self, subject: Tracked, roots: list[TrackedDict], grown: Callable[[int], object]) -> int:
        """Fill the empty roots, and return the number of objects; `grown` is told the number on the way."""
        self._fill(subject, roots, grown)
        self.finish()
        return len(self._table)

    def finish(self) -> None:
        """Tell the `completers` that all objects are filled."""
        for each in self.completers:
            each.loaded()

    def _fill(self, subject: Tracked, roots: list[TrackedDict], grown: Callable[[int], object]) -> None:
        self._table += [subject, *roots]
        for target in islice(self._table, 1, None):  # It grows meanwhile.
            left = total = self._values.unpack()
            if isinstance(target, Record):
                self._fill_record(target, self._pairs(left))
                continue
            if not isinstance(target, Tracked):
                self._fill_untracked(target, left)
                continue
            while left:
                count = min(left, _AT_ONCE)
                target._fill_(self._pairs(count) if isinstance(target, dict) else self._items(count))
                left -= count
                if left:
                    grown(len(self._table))
            if self.aside.names:
                self._check_size(target, total // 2 if isinstance(target, dict) else total)

    def load_next(self, body: bytes, subject: Tracked, roots: list[TrackedDict]) -> bool:
        """Load what follows the same header in another snapshot.  Return whether this code has all of its classes."""
        self._piece, self._built, self._table, self._carried = body, {}, [], []
        self.load(subject, roots, int)
        return not self._carried

    def nested(self, is_whole: bool = False) -> Loader:
        """Return a loader for `part`, also during a load.  It extends no object; with `is_whole` it changes none."""
        other = copy(self)
        other.extend = None
        if is_whole:
            other.aside, other.completers = Aside({}), []
        other._open(iter(()))
        return other

    def part(
        self, body: bytes, subject: Tracked, tag: int | None = AS_STORED, state: dict[str, Any] | None = None
    ) -> list[TrackedDict]:
        """Load the body of a snapshot into new roots; `finish` must follow, unless the outer load is under way.

        Args:
            body, subject: as for `load_next`.
            tag: replaces that of each new object.
            state: attributes whose objects take the place of those that the body has at the same paths.
        """
        shared = {}
        if state is not None:
            pairs = counterparts(self.part(body, subject)[0], state)
            shared = {number: pairs[id(each)][1] for number, each in enumerate(self._table) if id(each) in pairs}
        roots = [TrackedDict.empty(None), TrackedDict.empty(None)]
        self._piece, self._built, self._table, self._tag, self.shared = body, {}, [], tag, shared
        self._fill(subject, roots, int)
        return roots

    def close(self) -> None:
        """Free the unpacker's buffer, which a cycle would keep."""
        del self._values

    def _check_size(self, made: Any, size: int) -> Any:
        if self.aside.names and len(made) < size:
            raise InvalidTransition("stored keys differ only in a new field: deploy its version, without migrate")
        return made

    def check_carried(self, used: list[Any]) -> None:
        """Raise Undeclared if the values that this code uses hold one whose class it lacks."""
        found = reached(used, ()) if self._carried else {}
        for value, text in self._carried:
            if id(value) in found:
                raise Undeclared(text)

    def _carry(self, value: Any, text: str) -> Any:
        self._carried.append((value, text))
        return value

    def _fill_record(self, record: Record, fields: dict[str, Any]) -> None:
        shape = record._shape_
        if self.extend is not None:
            self.extend(self._types.name_of(shape.kind) or shape.kind.__name__, fields, record)
        self.aside.keep(record, fields)
        record._fill_(fields := self._completed(shape, fields, record))
        if not shape.kind.__dictoffset__ and self.keeps_rest:
            rest = {name: each for name, each in fields.items() if not hasattr(shape.kind, name)}
            object.__setattr__(record, "_rest_", rest or None)

    def _completed(self, shape: Shape, stored: dict[str, Any], record: Record | None = None) -> dict[str, Any]:
        if shape.kind in self.refusals:
            raise self.refusals[shape.kind]
        fields = self.aside.shown(shape.kind, stored)
        for each in self.completers:
            fields = each.completed(shape, fields, record)
        return fields

    def _fill_untracked(self, target: Any, count: int) -> None:
        if isinstance(target, dict):
            for key, each in self._pairs(count).items():
                target[key] = each
        elif isinstance(target, set):
            target.update(self._items(count))
        elif type(target) in TRACKED:
            target.extend(self._items(count))
        else:
            shape, fields = shape_of(type(target)), self._pairs(count)
            if self.extend is not None:
                self.extend(self._types.name_of(shape.kind) or "", fields, None)
            self.aside.keep(target, fields)
            shape.write(target, self._completed(shape, fields))

    def _items(self, count: int) -> list[Any]:
        items = list(islice(self._values, count))
        if len(items) < count:
            raise MalformedMessage("the snapshot ends within an object")
        return items

    def _pairs(self, count: int) -> dict[Any, Any]:
        items = self._items(count)
        keys = items[::2]
        if count <= _FEW:  # Probably field names, of which one copy suffices.
            keys = [self._names.setdefault(key, key) if type(key) is str else key for key in keys]
            if len(self._names) > _AT_ONCE:
                self._names.clear()
        return dict(zip(keys, items[1::2], strict=True))

    def _value(self, form: dict[Any, Any]) -> Any:
        if len(form) != 1:  # Release 0.3.0 wrote an untracked dict as a map.
            return form
        ((tag, body),) = form.items()
        if tag == _SEEN:
            return self.shared[body] if body in self.shared else self._table[body]
        if tag == _NEW:
            if self._tag != AS_STORED and body[1] != _UNTRACKED:
                body[1] = self._tag
            self._table.append(self._empty(*body))
            return self.shared.get(len(self._table) - 1, self._table[-1]) if self.shared else self._table[-1]
        if tag in READERS:
            return READERS[tag](body)
        if tag == "~tuple":
            return tuple(body)
        if tag == "~frozenset":
            return self._check_size(SortedFrozenSet(body), len(body))
        if tag not in ("~enum", "~object"):
            return form
        if self.extend is not None and tag == "~object" and len(body) > 2 and (*body[3:], None)[0] not in self._built:
            self.extend(body[0], fields := dict(zip(body[1], body[2], strict=True)), None)
            body[1:3] = [*fields], [*fields.values()]
        try:
            if tag == "~object" and len(body) == 2:
                return as_parsed(body[1]) if body[0] == _PARSED else self._types.decode(codec.decode(body[1]))
            kind = self._types.declared(body[0])
        except Undeclared as error:
            parts = tuple(tuple(each) if type(each) is list else each for each in body[:3])
            return self._carry(CarriedValue(tag, parts), str(error))
        if tag == "~enum":
            try:
                return member_of(kind, body[1]) if len(body) == 2 else kind(body[2])
            except (KeyError, ValueError):
                text = f"the state holds {body[0]}.{body[1]}: keep that name in the Enum, or as an alias"
                return self._carry(CarriedValue(tag, tuple(body)), text)
        fields = dict(zip(body[1], body[2], strict=True))
        if len(body) == 3:
            return self._frozen(kind, fields, None)
        if body[3] not in self._built:
            self._built[body[3]] = self._frozen(kind, fields, self._constants.get(body[3]))
            if type(body[3]) is str:  # Code that lacks the constant must pass its name on.
                self._constants.setdefault(body[3], self._built[body[3]])
        return self._built[body[3]]

    def _frozen(self, kind: type, stored: dict[str, Any], constant: Any) -> Any:
        shape = shape_of(kind)
        if not shape.is_frozen:
            raise InvalidTransition(f"the state holds frozen instances of {kind.__name__}: it must stay frozen")
        fields = self._completed(shape, stored.copy())
        is_constant = type(constant) is kind and _with_types(shape.read(constant)) == _with_types(fields)
        # A constant stands for values that later calls store too, so it cannot have stored ones of its own.
        made = constant if is_constant and not self.aside.has_provisional(kind, stored) else shape.build(fields)
        self.aside.keep(made, stored)
        return made

    def _empty(self, kind: int | str, tag: int | None, option: Any = None) -> Any:
        if type(kind) is str:
            try:
                declared = self._types.declared(kind)
            except Undeclared as error:
                return self._carry(new_record(carried_class(kind), tag), str(error))
            return object.__new__(declared) if tag == _UNTRACKED else new_record(declared, tag)
        assert type(kind) is int
        option = self._factories.named(option, self._may_be_rollback) if type(option) is str else option
        made = _CLASSES[kind].empty(tag, option)
        return made._copy() if tag == _UNTRACKED else made


def _with_types(fields: dict[str, Any]) -> dict[str, Any]:
    return {
        name: (type(each), str(each) if type(each) in SCALARS.keys() - {int} else each) for name, each in fields.items()
    }
