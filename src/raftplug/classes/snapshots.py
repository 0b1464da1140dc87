"""The snapshot of a `Replicated` object: a flat table of its tracked objects, in the order in which they are reached.

The stream is a sequence of msgpack values.  First comes a header, as bytes.  Then, for each object, the number of its
values and these: keys and values in turn, or items.  A map is no dict: {NEW: [class, tag, option]} is the next object
of the table, {SEEN: number} an earlier one, and any other an immutable value.  So shared objects and cycles need no
recursion.  Object 0 is the machine's own, and has no content.

A frozen object is written wherever it occurs, with its number or its name as a constant, and is loaded as one object.
An object that entered the state past the tracking, as through `heapq`, has the tag UNTRACKED and is loaded as an
ordinary one, so that later calls have the same effects on it.  Any value that would not load fails the snapshot.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, Protocol

import msgpack

from raftplug import codec, core
from raftplug._compat.class_rules import restore_fields
from raftplug.classes.evolution.aside import Aside
from raftplug.classes.names import Factories
from raftplug.classes.tracking.carried import CarriedValue, carried_class, reached
from raftplug.classes.tracking.collector import TURN, give_turn
from raftplug.classes.tracking.containers import TRACKED, TrackedDict
from raftplug.classes.tracking.current import Tracked
from raftplug.classes.tracking.records import Record, new_record
from raftplug.classes.tracking.sharing import counterparts
from raftplug.core import _cy as cython
from raftplug.errors import InvalidTransition, MalformedMessage
from raftplug.typed.scalars import READERS, SCALARS, as_parsed
from raftplug.typed.sets import SortedFrozenSet
from raftplug.typed.shapes import Shape, shape_of
from raftplug.typed.types import Types, Undeclared, member_of

FORMAT: Final = 1
SEEN, NEW = 0, 1
_CLASSES: Final = tuple(TRACKED.values())  # A snapshot has their positions: only append.
PARSED: Final = "pydantic.TzInfo"  # In place of a class: the time that follows has such a zone.
UNTRACKED: Final = -1
AS_STORED: Final = -2
"""In place of a tag: each object gets its own."""
PART_BYTES: Final = 16 << 10
_CUT_OFF: Final = "the snapshot ends within an object"
_FEW: Final = 128


def packed_header(header: dict[str, Any]) -> bytes:
    """The beginning of a snapshot."""
    packed: bytes = msgpack.packb(codec.encode({"format": FORMAT, **header}))
    return packed


class Completer(Protocol):
    """Gives the objects of a load the fields that they lack."""

    def completed(self, shape: Shape, fields: dict[str, Any], record: Record | None = None) -> dict[str, Any]:
        """Add to the fields of a record, or of a frozen object."""

    def loaded(self) -> None:
        """All objects are filled."""


@cython.final
@cython.cclass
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

    header: Any = cython.declare(object, visibility="readonly")
    extend: Callable[[str, dict[str, Any], Record | None], None] | None = cython.declare(object, visibility="public")
    aside: Aside = cython.declare(object, visibility="public")
    completers: list[Completer] = cython.declare(list, visibility="public")
    refusals: Mapping[type, Exception] = cython.declare(object, visibility="public")
    shared: dict[int, Any] = cython.declare(dict, visibility="readonly")
    keeps_rest: bool = cython.declare(cython.bint, visibility="public")
    _may_be_rollback: cython.bint
    _types: Types
    _factories: Factories
    _constants: dict[str, Any]
    _built: dict[int | str, Any]
    _table: list[Any]
    _tag: Any
    _carried: list[tuple[Any, str]]  # Each stand-in, and what this code lacks for it.
    _names: dict[str, str]
    _pieces: Iterator[bytes]
    _piece: Any
    _values: Any

    def __init__(
        self, pieces: Iterator[bytes], types: Types, factories: Factories, constants: dict[str, Any], version: Any
    ) -> None:
        self._begin(pieces, types, factories, constants)
        try:
            self.header = codec.decode(next(self._values))
            is_known = self.header["format"] == FORMAT
        except (TypeError, ValueError, LookupError, StopIteration, MalformedMessage, InvalidTransition):
            is_known = False
        if not is_known:
            raise MalformedMessage("the snapshot is not that of a Replicated class of this release")
        restore_fields(self.header["interface"], types)
        self.keeps_rest = self._may_be_rollback = self.header["version"] == version

    @cython.cfunc
    def _begin(self, pieces: Iterator[bytes], types: Types, factories: Factories, constants: dict[str, Any]) -> None:
        self._types, self._factories, self._constants = types, factories, constants
        self.extend, self.aside, self.completers, self.refusals, self.shared = None, Aside({}), [], {}, {}
        self._built, self._table, self._tag, self._carried, self._names = {}, [], AS_STORED, [], {}
        self._pieces, self._piece = pieces, b""
        self._values = msgpack.Unpacker(
            self, object_hook=self._value, strict_map_key=False, read_size=4 * PART_BYTES, max_buffer_size=0
        )

    def read(self, count: int) -> Any:
        """The source of the unpacker."""
        while not self._piece:
            piece = next(self._pieces, None)
            if piece is None:
                return b""
            self._piece = piece
        data, self._piece = self._piece[:count], self._piece[count:]
        return data

    @cython.ccall
    def load(self, subject: Tracked, roots: list[TrackedDict], grown: Callable[[int], object]) -> int:
        """Fill the empty roots, and return the number of objects; `grown` is told the number on the way."""
        self._fill(subject, roots, grown)
        self.finish()
        return len(self._table)

    @cython.ccall
    def finish(self) -> None:
        """Tell the `completers` that all objects are filled."""
        for each in self.completers:
            each.loaded()

    @cython.cfunc
    def _fill(self, subject: Tracked, roots: list[Any], grown: Callable[[int], object]) -> None:
        self._table += [subject, *roots]
        number: cython.longlong = 1
        while number < len(self._table):  # It grows meanwhile.
            target, number = self._table[number], number + 1
            if cython.compiled and not number & 63:
                give_turn()
            left = total = self._values.unpack()
            if issubclass(type(target), Record):
                self._fill_record(target, self._pairs(left))
                continue
            if not isinstance(target, Tracked):
                self._fill_untracked(target, left)
                continue
            while left:
                count = left if left < TURN else TURN
                target._fill_(self._pairs(count) if isinstance(target, dict) else self._items(count))
                left -= count
                if left:
                    grown(len(self._table))
            if total > 1:
                self._check_size(target, total // 2 if isinstance(target, dict) else total)

    @cython.ccall
    def load_next(self, body: bytes, subject: Tracked, roots: list[TrackedDict]) -> cython.bint:
        """Load what follows the same header in another snapshot.  Return whether this code has all of its classes."""
        self._piece, self._built, self._table, self._carried = body, {}, [], []
        self.load(subject, roots, int)
        return not self._carried

    def nested(self, is_whole: bool = False) -> "Loader":
        """Return a loader for `part`, also during a load.  It extends no object; with `is_whole` it changes none."""
        other: Loader = Loader.__new__(Loader)
        other._begin(iter(()), self._types, self._factories, self._constants)
        other.header, other.refusals, other._carried = self.header, self.refusals, self._carried
        other.keeps_rest, other._may_be_rollback = self.keeps_rest, self._may_be_rollback
        if not is_whole:
            other.aside, other.completers = self.aside, self.completers
        return other

    def part(self, body: bytes, subject: Tracked, tag: int | None = AS_STORED, state: Any = None) -> list[TrackedDict]:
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
        self._values = None

    @cython.cfunc
    def _check_size(self, made: Any, size: int) -> Any:
        """Return a container that was given `size` entries.  It has fewer if this code finds some keys equal."""
        if len(made) >= size:
            return made
        if self.aside.names:
            raise InvalidTransition("stored keys differ only in a new field: deploy its version, without migrate")
        raise InvalidTransition(
            "stored keys of a dict or set are equal for this code, so entries would be lost: keep their Enum members "
            "or compared fields as they were for this version, raise the version, and merge the entries in migrate"
        )

    def check_carried(self, used: list[Any]) -> None:
        """Raise Undeclared if the values that this code uses hold one whose class it lacks."""
        found = reached(used, ()) if self._carried else {}
        for value, text in self._carried:
            if id(value) in found:
                raise Undeclared(text)

    @cython.cfunc
    def _carry(self, value: Any, text: str) -> Any:
        self._carried.append((value, text))
        return value

    @cython.cfunc
    def _fill_record(self, record: Record, fields: dict[str, Any]) -> None:
        shape = record._shape_
        if self.extend is not None:
            self.extend(self._types.name_of(shape.kind) or shape.kind.__name__, fields, record)
        self.aside.keep(record, fields)
        record._fill_(fields := self._completed(shape, fields, record))
        if not shape.kind.__dictoffset__ and self.keeps_rest:
            rest = {name: each for name, each in fields.items() if not hasattr(shape.kind, name)}
            object.__setattr__(record, "_rest_", rest or None)

    def _completed(self, shape: Shape, stored: dict[str, Any], record: Record | None = None) -> Any:
        if shape.kind in self.refusals:
            raise self.refusals[shape.kind]
        fields = self.aside.shown(shape.kind, stored)
        for each in self.completers:
            fields = each.completed(shape, fields, record)
        return fields

    @cython.cfunc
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

    @cython.cfunc
    def _items(self, count: int) -> list[Any]:
        items = list(islice(self._values, count))
        if len(items) < count:
            raise MalformedMessage(_CUT_OFF)
        return items

    @cython.cfunc
    def _pairs(self, count: Any) -> dict[Any, Any]:
        if count > _FEW:
            items = self._items(count)
            return dict(zip(items[::2], items[1::2], strict=True))
        left: cython.longlong = count
        pairs, names, take = {}, self._names, self._values.unpack
        try:
            while left > 0:
                left -= 2
                key = take()  # Probably a field's name, of which one copy suffices.
                pairs[names.setdefault(key, key) if type(key) is str else key] = take()
        except msgpack.OutOfData:
            raise MalformedMessage(_CUT_OFF) from None
        if len(names) > TURN:
            names.clear()
        return pairs

    def _value(self, form: dict[Any, Any]) -> Any:
        if len(form) != 1:  # Release 0.3.0 wrote an untracked dict as a map.
            return form
        ((tag, body),) = form.items()
        if tag == SEEN:
            return self.shared[body] if body in self.shared else self._table[body]
        if tag == NEW:
            if self._tag != AS_STORED and body[1] != UNTRACKED:
                body[1] = self._tag
            self._table.append(self._empty(body[0], body[1], body[2] if len(body) > 2 else None))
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
                return as_parsed(body[1]) if body[0] == PARSED else self._types.decode(codec.decode(body[1]))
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

    @cython.cfunc
    def _frozen(self, kind: Any, stored: dict[str, Any], constant: Any) -> Any:
        shape = shape_of(kind)
        if not shape.is_frozen:
            raise InvalidTransition(f"the state holds frozen instances of {kind.__name__}: it must stay frozen")
        fields = self._completed(shape, stored.copy())
        is_constant = type(constant) is kind and _with_types(shape.read(constant)) == _with_types(fields)
        # A constant stands for values that later calls store too, so it cannot have stored ones of its own.
        made = constant if is_constant and not self.aside.has_provisional(kind, stored) else shape.build(fields)
        self.aside.keep(made, stored)
        return made

    @cython.cfunc
    def _empty(self, kind: Any, tag: Any, option: Any) -> Any:
        if type(kind) is str:
            try:
                declared = self._types.declared(kind)
            except Undeclared as error:
                return self._carry(new_record(carried_class(kind), tag), str(error))
            if issubclass(declared, tuple):
                raise InvalidTransition(f"the state holds mutable instances of {kind}: it must stay a mutable class")
            return object.__new__(declared) if tag == UNTRACKED else new_record(declared, tag)
        assert type(kind) is int
        option = self._factories.named(option, self._may_be_rollback) if type(option) is str else option
        made = _CLASSES[kind].empty(tag, option)
        return made._copy() if tag == UNTRACKED else made


def _with_types(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: (type(each), str(each) if type(each) in SCALARS.keys() - {int} else each) for name, each in fields.items()
    }


if not cython.compiled:
    core.use_compiled(globals())
