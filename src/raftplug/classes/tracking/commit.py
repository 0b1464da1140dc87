"""The end of a call: either undo its changes, or track its new values and compute the checksum of its changes.

The checksum is a sum over the places that were written, each with its last value.  So it does not depend on the order
of independent statements, nor on what a later version of the class adds before that version is in effect.

Its values are fixed, since stored records hold them.  A second sum, the *detail*, covers what they miss: the order of
the changes of one sequence, the classes of new objects, and which of the objects that entered by one path is meant.
"""

import enum
from collections import defaultdict
from collections.abc import Callable
from dataclasses import is_dataclass
from datetime import datetime, time
from functools import cache
from operator import is_
from types import BuiltinFunctionType
from typing import Any, Final
from zlib import crc32

import msgpack

from raftplug import codec, core
from raftplug._compat.earlier_types import earlier_types
from raftplug._util.foreign import short, type_name
from raftplug.classes.rules import LOCAL, Rules
from raftplug.classes.tracking import nested
from raftplug.classes.tracking.carried import CarriedValue
from raftplug.classes.tracking.collector import TURN, give_turn
from raftplug.classes.tracking.containers import TRACKED, Keyed, Spliced, TrackedDefaultDict, TrackedDeque, option_of
from raftplug.classes.tracking.current import GONE, MASK, Entry, Tracked
from raftplug.classes.tracking.records import Record, new_record, retire
from raftplug.core import _cy as cython
from raftplug.errors import InvalidTransition, UpgradePending
from raftplug.typed.scalars import SCALARS
from raftplug.typed.sets import in_order, sorted_key
from raftplug.typed.shapes import EXTRA, PRIVATE, is_frozen_attrs, shape_of
from raftplug.typed.stored import standard_name
from raftplug.typed.types import ATOMS, STANDS_FOR, Types, member_name

MACHINE_TAG: Final = 1
_DEPTH: Final = codec.DEPTH
_AS_THEY_ARE: Final = frozenset({*ATOMS, *SCALARS} - {datetime, time})

Admit = Callable[[list[Entry], dict[int, tuple[Any, Any]]], None]


def immutable_form(value: Any, types: Types) -> dict[str, Any]:
    """The tag and the parts of an immutable value that msgpack cannot pack, for its hook `default`."""
    kind = STANDS_FOR.get(type(value), type(value))
    if kind in SCALARS:
        tag, write, _ = SCALARS[kind]
        return {tag: write(value)}
    if kind is tuple:
        return {"~tuple": list(value)}
    if name := types.stored_name(kind):
        return {"~object": [name, codec.encode(types.encode_stored(value))]}
    if isinstance(value, frozenset):
        return {"~frozenset": list(in_order(value))}
    if isinstance(value, enum.Enum):
        return {"~enum": [types.name_of(kind), member_name(value)]}
    fields = types.visible(shape_of(kind).read(value), kind)
    return {"~object": [types.name_of(kind), list(fields), list(fields.values())]}


@cache
def _has_finalizer(kind: Any) -> bool:
    return hasattr(kind, "__del__")


@cache
def _has_built_in_base(kind: Any) -> bool:
    """Whether it is a dataclass whose instances cannot be made from their fields."""
    has_base = any(type(vars(each).get("__new__")) is BuiltinFunctionType for each in kind.__mro__[:-1])
    is_other = issubclass(kind, enum.Enum | Exception) or hasattr(kind, "_fields")
    return has_base and not is_other and is_dataclass(kind)


@cython.final
@cython.cclass
class Commit:
    """Ends the calls of one machine.

    Args:
        subject: the machine's object.
        types: the declared classes.
        accepts: says whether a `default_factory` can be stored.
        resets: returns the fields of a new record, given also its shape and its hidden ones, with those at defaults.

    Attributes:
        types: they say which fields are hidden.
        attributes: the `__dict__` of the machine's object.
        hidden_attributes: those of its keys that are hidden.
        count: of the objects that it has tracked.
        known: the classes that the present call may store outside hidden places, see `Types.known`; None allows all.
        detail: that of the last call.
        rules: those of the present entry.
        is_initial: whether the present values are those of `__init__`, which no entry could refuse.
        has_nested, holds_apart, has_called_apart: whether it has met a `Replicated` object, the last `attributes` in
            which one kept its machine, and whether a call has used such a machine.
    """

    types: Types = cython.declare(object, visibility="public")
    attributes: Any = cython.declare(object, visibility="public")
    hidden_attributes: frozenset[str] = cython.declare(object, visibility="public")
    count: int = cython.declare(cython.longlong, visibility="public")
    known: dict[str, list[str]] | None = cython.declare(object, visibility="public")
    detail: int = cython.declare(object, visibility="readonly")
    rules: Rules = cython.declare(object, visibility="public")
    is_initial: bool = cython.declare(cython.bint, visibility="public")
    has_nested: bool = cython.declare(cython.bint, visibility="readonly")
    holds_apart: Any = cython.declare(object, visibility="public")
    has_called_apart: bool = cython.declare(cython.bint, visibility="public")
    _subject: Any
    _accepts: Callable[[Any], bool]
    _resets: Callable[..., dict[str, Any]]
    _origin: cython.longlong
    _twins: dict[int, int]  # By tag, the number of new objects in this entry.
    _referred: cython.longlong  # The origins of the objects in the value that was packed last.
    _class_sums: dict[type, int]
    _details: dict[Any, int]
    _finalized: list[Any]  # Copied objects that have a `__del__`.
    _pack: Any
    _check_known: Any
    _copies: dict[int, tuple[Any, Any]]  # By the id of a new value: the value, and its tracked copy.
    _unfilled: list[tuple[Any, Any]]  # A tracked copy, and its ordinary content.
    _sums: set[int]
    _shrunk: list[Keyed]  # Containers from which keys were deleted.
    _steps: cython.longlong

    def __init__(
        self, subject: Any, types: Types, accepts: Callable[[Any], bool], resets: Callable[..., dict[str, Any]]
    ) -> None:
        self.attributes = self.holds_apart = self.known = None
        self.hidden_attributes = frozenset()
        self.count = self.detail = 0
        self.types, self.rules = types, LOCAL
        self.is_initial = self.has_nested = self.has_called_apart = False
        self._subject, self._accepts, self._resets = subject, accepts, resets
        self._origin = self._referred = self._steps = 0
        self._twins, self._class_sums, self._details, self._copies = {}, {}, {}, {}
        self._finalized, self._unfilled, self._shrunk, self._sums = [], [], [], set()
        self._pack = msgpack.Packer(default=self._form, strict_types=True).pack
        self._check_known = msgpack.Packer(default=self._known_form, strict_types=True).pack

    @cython.cfunc
    def _step(self) -> None:
        self._steps += 1
        if cython.compiled and not self._steps % TURN:
            give_turn()

    @cython.ccall
    def enter(self, origin: cython.longlong) -> None:
        """New objects come from the entry at this index; with 0, their tags do not tell."""
        self._origin = origin
        self._twins.clear()

    def substitute(self, pairs: dict[int, tuple[Any, Any]]) -> None:
        """At the end of the present call, store the second of each pair in place of the first; the key is its id."""
        self._copies.update(pairs)

    @cython.ccall
    def finish(self, log: list[Entry], admit: Admit | None = None) -> int:
        """Track the new values in a call's changes, and return the checksum.

        Args:
            log: the changes.
            admit: sees the finished state, the log, and the copies as for `substitute`; it raises to refuse them.

        Raises:
            InvalidTransition: a value cannot be stored; the caller rolls back.
        """
        try:
            if self.types.hidden or self.hidden_attributes:  # An object that both kinds of places hold is not hidden.
                self._take([entry for entry in log if not self._is_hidden(entry)], True)
                self._take([entry for entry in log if self._is_hidden(entry)], False)
            else:
                self._take(log, True)
            if self._copies and (len(log) > 1 or isinstance(log[0][0], Spliced)):
                self._redo_splices(log)
            if admit is not None:
                admit(log, self._copies)
            checksum = sum(self._sums) & MASK
            self.detail = sum(self._details.values()) if self._details else 0
            while self._finalized:
                retire(self._finalized.pop())
        except UnicodeEncodeError:
            raise InvalidTransition("a str with a lone surrogate cannot be stored: use bytes") from None
        finally:
            self._sums.clear()
            self._referred = 0
            if self._details:
                self._details = {}
            if self._copies:
                self._copies, self._unfilled, self._finalized = {}, [], []
        while self._shrunk:
            self._shrunk.pop().settle()
        return checksum

    def _is_hidden(self, entry: Entry) -> bool:
        target, place, _ = entry
        if target._tag_ is None:
            return True
        if target is self.attributes:
            return place in self.hidden_attributes
        return isinstance(target, Record) and place in self.types.hidden.get(target.__class__, ())

    @cython.cfunc
    def _take(self, log: list[Entry], counts: cython.bint) -> None:
        pack, sums, inserted = self._pack, self._sums, 0
        for target, place, old in log:
            self._step()
            tag, origin, sequence = target._tag_ if counts else None, 0, None
            if tag is not None and tag > MASK:
                tag, origin = tag & MASK, tag >> 32
            kind: Any = type(target)  # `isinstance` would call the `__class__` property of a record.
            if issubclass(kind, Keyed):
                if type(place) not in _AS_THEY_ARE:
                    self.check_key(place)
                value = target._get(place, GONE)
                if target._order is not None:
                    self._shrunk.append(target)
                if value is GONE:
                    change = [place]
                elif type(value) in _AS_THEY_ARE:
                    change = [place, value]
                elif value is old and isinstance(value, Tracked):
                    continue  # As by `self.items += [item]`.
                else:
                    change = [place, self._track(value, self._tag(tag, place), _DEPTH)]
                    target._put(place, change[1])
                if old is GONE:
                    inserted += 1
                    change.append(inserted)  # The order of the keys is a part of the state.
            elif issubclass(kind, Spliced):
                (start, items), sequence = place, -id(target)
                change = [start, len(old), *self._track_items(items, tag, start)]
            else:
                fields = target._content_()
                if place in fields and fields[place] is old.get(place) and isinstance(fields[place], Tracked):
                    continue
                tracked = self._track_fields(fields, tag, target.__class__, _DEPTH)
                if tracked is not fields:
                    target._fill_(tracked)
                change = [place, tracked[place]] if place in tracked else [place]
            data = pack(change)
            if tag is not None:
                if self.known is not None:
                    self._check_known(change)
                sums.add(crc := crc32(data, tag))
                if sequence:
                    before = self._details.get(sequence, tag ^ origin)
                    self._details[sequence] = crc32(data, (31 * before + self._referred) & MASK)
                elif origin or self._referred:
                    detail = crc * (origin + (self._referred << 28))
                    self._details[detail] = detail
            self._referred = 0
        if self._unfilled:
            self._fill()

    @cython.cfunc
    def _redo_splices(self, log: list[Entry]) -> None:
        """Put tracked copies into the sequences.  Later splices have moved the items, so all are repeated."""
        splices = [entry for entry in log if issubclass(type(entry[0]), Spliced)]
        for target, place, old in reversed(splices):
            target._undo_(place, old)
        for target, (start, items), old in splices:
            target.replace(start, len(old), [self._copies.get(id(each), (0, each))[1] for each in items])

    @cython.cfunc
    def _tag(self, tag: int | None, key: Any) -> int | None:
        return None if tag is None else crc32(key.encode() if type(key) is str else self._pack(key), tag)

    @cython.cfunc
    def _with_origin(self, tag: int | None) -> int | None:
        if tag is None or not self._origin:
            return tag
        number = self._twins[tag] = self._twins.get(tag, 0) + 1
        return tag | ((self._origin + number * 0x9E3779B) & 0xFFFFFFF) << 32

    @cython.cfunc
    def _track_items(self, items: Any, tag: int | None, start: int) -> Any:
        if _AS_THEY_ARE.issuperset(map(type, items)):
            return items
        numbered = enumerate(items, start + 1)
        return [self._track(each, tag and (31 * tag + number) & MASK, _DEPTH) for number, each in numbered]

    @cython.cfunc
    def _track_fields(self, fields: Any, tag: int | None, kind: Any, depth: int) -> Any:
        """Return `fields` itself if no value needs a tracked copy, else a new dict."""
        if _AS_THEY_ARE.issuperset(map(type, fields.values())):
            return fields
        hidden, copies = self.types.hidden.get(kind, ()), {}
        for key, value in fields.items():
            if type(value) not in _AS_THEY_ARE and not (isinstance(value, Tracked) and self._keeps(value)):
                copies[key] = self._track(value, None if key in hidden else self._tag(tag, key), depth)
        return {**fields, **copies} if copies else fields

    @cython.cfunc
    def _keeps(self, value: Tracked) -> bool:
        """Whether the state holds this object itself: a `Replicated` one may become a record."""
        if value._tag_ != MACHINE_TAG or type(value) in STANDS_FOR or value is self._subject:
            return True
        self.has_nested = True
        return not (nested.nests(self.rules, self.is_initial) and self.types.name_of(type(value)))

    @cython.cfunc
    def _track(self, value: Any, tag: int | None, depth: int) -> Any:
        """Return what the state holds in place of a value.  A mutable copy is filled later, which permits cycles."""
        kind: Any = type(value)
        self._step()
        if kind in _AS_THEY_ARE or (isinstance(value, Tracked) and self._keeps(value)):
            return value
        known = self._copies.get(id(value))
        if known is not None:
            return known[1]
        kind = STANDS_FOR.get(kind, kind)
        if kind in TRACKED:
            option = None if kind is list or kind is dict else option_of(value)
            if kind is defaultdict and option is not None and not self._accepts(option):
                raise InvalidTransition(
                    f"a defaultdict of {short(option)} cannot be stored: use a class such as int or list, or create it "
                    "in __init__ as an attribute"
                )
            made = TRACKED[kind].empty(self._with_origin(tag), option)
            self._unfilled.append((made, value))
        elif _has_built_in_base(kind) and self.rules.checks_bases and not self.types.stored_name(kind):
            raise InvalidTransition(
                f"{type_name(value)} cannot be stored, since it is a dataclass that derives from a built-in type: keep "
                "its items in a field instead"
            )
        elif self.rules.accepted(self.types, self.is_initial)._is_record(kind) or (
            self.is_initial and earlier_types(self.types)._is_record(kind)  # All releases make one initial state.
        ):
            made = new_record(kind, self._with_origin(tag))
            self._unfilled.append((made, self._fields_of(value, kind)))
        else:
            made = self._immutable(value, kind, tag, depth - 1)
        if kind not in TRACKED and made is not value and _has_finalizer(kind):
            self._finalized.append(value)
        self._copies[id(value)] = value, made
        return made

    @cython.cfunc
    def _fields_of(self, value: Any, kind: Any) -> Any:
        """The fields to store of a new record."""
        if kind in self.types.hidden and self.rules.has_shapes and not self.is_initial:
            return self._resets(value, shape_of(kind), self.types.hidden[kind])
        return shape_of(kind).read(value)

    @cython.cfunc
    def _immutable(self, value: Any, kind: Any, tag: int | None, depth: int) -> Any:
        if depth <= 0:
            raise InvalidTransition("tuples or frozen objects are nested too deep to be stored")
        if kind is tuple:
            if _AS_THEY_ARE.issuperset(map(type, value)) and self.rules.keeps_frozen:
                return value
            items = [self._track(each, self._tag(tag, number), depth) for number, each in enumerate(value)]
            return value if all(map(is_, items, value)) and self.rules.keeps_frozen else tuple(items)
        if kind is frozenset:
            for each in value:
                self.check_key(each, depth)
            return sorted_key(value)
        types = self.rules.accepted(self.types, self.is_initial)
        if kind is datetime or kind is time:
            types._check_time(value)
            return value
        if types.stored_name(kind):
            types.check_stored(value)
            return value
        if types.name_of(kind) is None or issubclass(kind, Exception):
            raise types.unsupported(value)
        if issubclass(kind, enum.Enum):
            return value
        shape = shape_of(kind)
        fields = shape.read(value)
        tracked = self._track_fields(self._fields_of(value, kind) if self.types.hidden else fields, tag, kind, depth)
        has_more = not shape.is_whole or (kind.__dictoffset__ and issubclass(kind, tuple) and vars(value))
        is_kept = self.rules.keeps_frozen and not has_more and all(map(is_, tracked.values(), fields.values()))
        return value if is_kept else shape.build(tracked)

    def check_key(self, key: Any, depth: int = _DEPTH, types: Types | None = None) -> None:
        """A key must not change, and must mean the same after a snapshot."""
        kind: Any = type(key)
        if kind in _AS_THEY_ARE or kind is CarriedValue:
            return
        types = types or self.rules.accepted(self.types, self.is_initial)
        if types.stored_name(kind):
            if kind.__eq__ is object.__eq__:
                raise InvalidTransition(f"{type_name(key)} has no __eq__, and cannot be a key or in a set")
            types.check_stored(key)
            return
        if kind is tuple or isinstance(key, frozenset):
            parts = key
        elif kind is datetime or kind is time:
            types._check_time(key)
            return
        elif isinstance(key, enum.Enum):
            if not types.name_of(kind):
                self._immutable(key, kind, None, depth)
            return
        elif types.name_of(kind) and shape_of(kind).is_frozen and not types._is_record(kind):
            fields = shape_of(kind).read(key)
            if self.rules.explains_keys and (EXTRA in fields or PRIVATE in fields):
                raise InvalidTransition(
                    f"{type_name(key)} cannot be a key or in a set, since pydantic keeps extra fields and private "
                    "attributes in a mutable dict: use one of its fields as the key"
                )
            parts = fields.values()
        elif isinstance(key, Record) and is_frozen_attrs(key.__class__) and self.rules.keeps_frozen:
            raise InvalidTransition(
                f"this {type_name(key)} was stored as a plain object, since Types lists it: use a copy.copy as the key"
            )
        elif isinstance(key, Tracked | list | dict | set) or types.name_of(kind) is not None:
            raise InvalidTransition(f"{type_name(key)} is mutable, and cannot be a key or in a set: use its id")
        else:
            raise types.unsupported(key)
        if depth <= 0:
            raise InvalidTransition("a key is nested too deep to be stored")
        for each in parts:
            self.check_key(each, depth - 1, types)

    @cython.cfunc
    def _fill(self) -> None:
        for made, content in self._unfilled:  # It grows meanwhile.
            self._step()
            tag = made._tag_ and made._tag_ & MASK
            if isinstance(made, Record):
                kind = made.__class__
                content = self._track_fields(content, tag, kind, _DEPTH)
                form: Any = dict(sorted(self.types.visible(content, kind).items()))
            elif isinstance(made, Spliced):
                content = form = self._track_items(content if type(content) is list else list(content), tag, 0)
            else:
                if not _AS_THEY_ARE.issuperset(map(type, content)):
                    for key in content:
                        self.check_key(key)
                    if any(sorted_key(key) is not key for key in content):
                        keys = map(sorted_key, in_order(content))
                        content = (
                            list(keys) if isinstance(made, set) else dict(zip(keys, content.values(), strict=True))
                        )
                if isinstance(made, set):
                    content = form = list(in_order(content))
                else:
                    fields = content if type(content) is dict else {**content}
                    content = form = self._track_fields(fields, tag, None, _DEPTH)
            made._fill_(content)
            data = self._pack(form)
            if tag is not None:
                if self.known is not None:
                    self._check_known(form)
                self._sums.add(crc := crc32(data, tag ^ MASK))
                self._details[-id(made)] = crc * (self._class_sum(made) + made._tag_ + self._referred)
            self._referred = 0
        self.count += len(self._unfilled)
        self._unfilled = []

    @cython.cfunc
    def _class_sum(self, made: Any) -> int:
        kind = type(made)
        if kind not in self._class_sums:
            self._class_sums[kind] = crc32((self.types.name_of(STANDS_FOR[kind]) or kind.__name__).encode())
        if kind is TrackedDeque or kind is TrackedDefaultDict:
            option = made.maxlen if kind is TrackedDeque else self.types.factory_name(made.default_factory)
            return crc32(str(option).encode(), self._class_sums[kind])
        return self._class_sums[kind]

    def _known_form(self, value: Any) -> Any:
        """Refuse a value that a member with the earlier class could not load."""
        name, known = self.types.name_of(value.__class__), self.known or {}
        name = name or (None if standard_name(value.__class__) else self.types.stored_name(value.__class__))
        aliases = (
            [key for key, each in type(value).__members__.items() if each is value]
            if isinstance(value, enum.Enum)
            else []
        )
        if name is not None and (name not in known or (aliases and set(aliases).isdisjoint(known[name]))):
            raise UpgradePending(
                f"this {name} can be stored once every member runs the class's new version: the call needs version "
                f"{type(self._subject).version} of {type_name(self._subject)}"
            )
        return None if isinstance(value, Tracked) else immutable_form(value, self.types)

    def _form(self, value: Any) -> Any:
        if isinstance(value, Tracked):
            tag = value._tag_
            if tag == MACHINE_TAG and value is not self._subject and type(value) not in STANDS_FOR:
                if self.rules.refuses_nested and not self.is_initial:
                    raise nested.refusal(value, self.rules)
                self.holds_apart = self.attributes
            if self._referred or (tag and tag > MASK):
                self._referred = (1_000_003 * self._referred + ((tag or 0) >> 32)) & MASK
            return {0: tag and tag & MASK}
        return immutable_form(value, self.types)


if not cython.compiled:
    core.use_compiled(globals())
