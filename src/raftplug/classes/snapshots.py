"""The snapshot of a `Replicated` object: a flat table of its tracked objects, in the order in which they are reached.

The stream is a sequence of msgpack values.  First comes a header, as bytes.  Then, for each object, the number of its
values and these: keys and values in turn, or items.  A map is no dict: {NEW: [class, tag, option]} is the next object
of the table, {SEEN: number} an earlier one, and any other an immutable value.  So shared objects and cycles need no
recursion.  Object 0 is the machine's own, and has no content.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any, Final
from zlib import crc32

import msgpack

from raftplug import codec
from raftplug.classes.commit import immutable_form
from raftplug.classes.containers import TRACKED, Container, TrackedDict, option_of, tracked_copy
from raftplug.classes.current import Tracked
from raftplug.classes.records import Record, new_record
from raftplug.errors import InvalidTransition, MalformedMessage
from raftplug.typed.scalars import READERS
from raftplug.typed.sets import SortedFrozenSet
from raftplug.typed.shapes import Shape, shape_of
from raftplug.typed.types import Types, member_of

FORMAT: Final = 1
_SEEN, _NEW = 0, 1
_CLASSES: Final = tuple(TRACKED.values())  # A snapshot has their positions: only append.
_POSITIONS: Final = {kind: position for position, kind in enumerate(_CLASSES)}
_PART_BYTES: Final = 16 << 10
_BATCH: Final = 15  # Values that are packed as one list, whose header of one byte is dropped.
_SHARDS: Final = 31
_FEW: Final = 128
_AT_ONCE: Final = 4_096  # Values that are loaded without giving other threads a turn.


class Capture:
    """The state at one moment.  Calls go on while another thread takes its bytes: they `preserve` what they change.

    Args:
        subject: the machine's object.
        roots: dicts that hold the whole state; the capture keeps a copy.
        types, factory_name: as for `Commit`.
    """

    def __init__(
        self,
        subject: Tracked,
        roots: list[dict[Any, Any]],
        types: Types,
        factory_name: Callable[[Any], str | None],
    ) -> None:
        self._types, self._factory_name = types, factory_name
        self._table: list[Any] = [subject, *roots]
        # By id, in many dicts: growing or freeing a single one would hold the GIL for too long.
        self._numbers: list[dict[int, int]] = [{} for _ in range(_SHARDS)]
        for number, each in enumerate(self._table):
            self._numbers[id(each) % _SHARDS][id(each)] = number
        self._written = 1
        self._preserved: dict[int, tuple[Tracked, Any]] = {}
        self._lock = threading.Lock()

    def preserve(self, target: Tracked) -> None:
        """Keep the content of an object that is about to change, unless it is kept or written already."""
        key = id(target)
        number = self._numbers[key % _SHARDS].get(key)
        if key not in self._preserved and (number is None or number >= self._written):
            with self._lock:
                self._preserved[key] = target, target._content_()

    def parts(self, header: dict[str, Any], done: Callable[[int], None]) -> Iterator[bytes]:
        """The bytes of the snapshot; `done` is called at their end, with the number of objects."""
        pack = msgpack.Packer(default=self._form, strict_types=True).pack
        part = bytearray(pack(codec.encode({"format": FORMAT, **header})))
        for target in islice(self._table, 1, None):  # It grows meanwhile.
            with self._lock:
                kept = self._preserved.pop(id(target), None)
                content = kept[1] if kept else target if type(target) is dict else target._content_()
                self._written += 1
            if self._types.hidden and isinstance(target, Record):
                content = self._types.visible(content, target.__class__)
            count = len(content)
            if type(content) is not list:
                count, content = 2 * count, chain.from_iterable(content.items())
            values = iter(content)
            batch = [count, *islice(values, _BATCH - 1)]
            while batch:
                part += pack(batch)[1:]
                if len(part) >= _PART_BYTES:
                    yield bytes(part)
                    part.clear()
                batch = [*islice(values, _BATCH)] if len(batch) == _BATCH else []
        done(len(self._table))
        for numbers in self._numbers:
            numbers.clear()
        yield bytes(part)

    def _form(self, value: Any) -> Any:
        if not isinstance(value, Tracked):
            return immutable_form(value, self._types)
        key = id(value)
        number = self._numbers[key % _SHARDS].setdefault(key, len(self._table))
        if number < len(self._table):
            return {_SEEN: number}
        self._table.append(value)
        if not isinstance(value, Container):
            return {_NEW: [self._types.name_of(value.__class__), value._tag_]}
        option = option_of(value)
        if option is None:
            return {_NEW: [_POSITIONS[type(value)], value._tag_]}
        stored = self._factory_name(option) if isinstance(value, defaultdict) else option
        return {_NEW: [_POSITIONS[type(value)], value._tag_, stored]}


class Loader:
    """Reads a snapshot.

    Args:
        pieces: its bytes.
        types: the declared classes.
        factory: the inverse of `factory_name`.

    Attributes:
        header: what `Capture.parts` was given.
        has_newer_class: whether fields that the snapshot lacks are hidden; they get their defaults in any case.

    Raises:
        MalformedMessage: it is not the snapshot of a `Replicated` class.
    """

    def __init__(self, pieces: Iterator[bytes], types: Types, factory: Callable[[str], Any]) -> None:
        self._pieces, self._piece = pieces, b""
        self._types, self._factory = types, factory
        self._table: list[Any] = []
        self._names: dict[str, str] = {}
        self._values = msgpack.Unpacker(
            self, object_hook=self._value, strict_map_key=False, read_size=4 * _PART_BYTES, max_buffer_size=0
        )
        try:
            self.header = codec.decode(next(self._values))
            is_known = self.header["format"] == FORMAT
        except (TypeError, ValueError, LookupError, StopIteration, MalformedMessage, InvalidTransition):
            is_known = False
        if not is_known:
            raise MalformedMessage("the snapshot is not that of a Replicated class of this release")
        self.has_newer_class = False

    def read(self, count: int) -> bytes:
        """The source of the unpacker."""
        while not self._piece:
            piece = next(self._pieces, None)
            if piece is None:
                return b""
            self._piece = piece
        data, self._piece = self._piece[:count], self._piece[count:]
        return data

    def load(self, subject: Tracked, roots: list[TrackedDict], grown: Callable[[int], None]) -> int:
        """Fill the empty roots, and return the number of objects; `grown` is told the number on the way."""
        self._table += [subject, *roots]
        for target in islice(self._table, 1, None):  # It grows meanwhile.
            left = self._values.unpack()
            if isinstance(target, Record):
                target._fill_(self._completed(target._shape_, self._pairs(left), target._tag_))
                continue
            while left:
                count = min(left, _AT_ONCE)
                target._fill_(self._pairs(count) if isinstance(target, dict) else self._items(count))
                left -= count
                if left:
                    grown(len(self._table))
        return len(self._table)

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

    def _completed(self, shape: Shape, fields: dict[str, Any], tag: int | None) -> dict[str, Any]:
        for name, value in shape.defaults(fields).items():
            fields[name] = tracked_copy(value, None if self.has_newer_class else crc32(name.encode(), tag or 0))
        return fields

    def _value(self, form: dict[Any, Any]) -> Any:
        ((tag, body),) = form.items()
        if tag == _SEEN:
            return self._table[body]
        if tag == _NEW:
            self._table.append(self._empty(*body))
            return self._table[-1]
        if tag in READERS:
            return READERS[tag](body)
        if tag == "~tuple":
            return tuple(body)
        if tag == "~frozenset":
            return SortedFrozenSet(body)
        kind = self._types.declared(body[0])
        if tag == "~enum":
            try:
                return member_of(kind, body[1])
            except (KeyError, ValueError):
                raise InvalidTransition(
                    f"the state holds {body[0]}.{body[1]}: keep that name in the Enum, or as an alias"
                ) from None
        return self._frozen(kind, dict(zip(body[1], body[2], strict=True)))

    def _frozen(self, kind: type, fields: dict[str, Any]) -> Any:
        shape = shape_of(kind)
        if not shape.is_frozen:
            raise InvalidTransition(f"the state holds frozen instances of {kind.__name__}: it must stay frozen")
        return shape.build(self._completed(shape, fields, 0))

    def _empty(self, kind: int | str, tag: int | None, option: Any = None) -> Tracked:
        if type(kind) is str:
            return new_record(self._types.declared(kind), tag)
        assert type(kind) is int
        made: Tracked = _CLASSES[kind].empty(tag, self._factory(option) if type(option) is str else option)
        return made
