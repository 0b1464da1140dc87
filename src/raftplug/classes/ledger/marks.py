"""The *marks* of a call: what tells its repetition from another call, also after an edit of the class.

They are [[object's key, method], names of the positional parameters, {parameter: {slot: mark}}].  A parameter has one
slot for its own value, and one for each field of the declared classes in it.  A mark is a hash of all values in the
slot, a hash of those that are no defaults, and a byte that says whether the caller must have given one.

Callers compute them, since only their code knows which values are its defaults.

Marks do not count against the quota, so a receipt keeps them only up to a limit.  Of larger ones, as of a call with
many hundreds of fields, it keeps a *summary*: one hash of all slots, and one of those that hold more than defaults.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from enum import IntEnum
from functools import lru_cache
from hashlib import blake2b
from inspect import Parameter, Signature
from typing import Any, Final

from raftplug import codec, core
from raftplug._util.signatures import signature_of
from raftplug.classes.calls import ATOMICALLY, CALL, DELETE, TYPED, call_in
from raftplug.classes.definition import Definition
from raftplug.errors import InvalidArgument, InvalidTransition
from raftplug.typed.scalars import READERS
from raftplug.typed.shapes import EXTRA, PRIVATE, shape_of
from raftplug.typed.types import Types

Marks = list[Any]
Parts = tuple[str, list[Any], dict[str, Any]]

MOST_BYTES: Final = 16 << 10
"""Of the marks that a receipt keeps for one call."""
_HASH_BYTES: Final = 8
_UNORDERED: Final = frozenset({"~set", "~frozenset", "~dict", "~counter"})
_VARIED: Final = frozenset({"~decimal", "~datetime"})
_MOST_DIGITS: Final = 1_000
_MOST_METHODS: Final = 1_000
_PLAIN: Final = Types()
_NO_DEFAULT: Final = b""
_FACTORY: Final = b"\xc1"  # A default that differs each time.  No encoded value equals either.


class _Origin(IntEnum):
    DEFAULT = 0
    UNKNOWN = 1  # It may be a default: it counts, unless the other call has no such slot.
    GIVEN = 2


def calls_in(request: Any, definition: Definition) -> list[tuple[str, Parts | None]]:
    """Return the one call in a request, or the key and the call of each of several; that of a deletion is None."""
    if type(request) is not dict or ATOMICALLY not in request:
        return [("", call_in(request, definition.writes, (CALL, TYPED)))]
    return [
        (one["key"], call_in(one["call"], definition.writes, (CALL, TYPED))) if "call" in one else (one[DELETE], None)
        for one in request[ATOMICALLY]
    ]


def marks_of(request: Any, definition: Definition) -> list[Marks]:
    """Return the marks of each call in a request."""
    return [
        [[key, None], [], {}] if call is None else [[key, call[0]], *_marks(definition, *call)]
        for key, call in calls_in(request, definition)
    ]


def _marks(definition: Definition, name: str, args: list[Any], kwargs: dict[str, Any]) -> Marks:
    positional, defaults = _parameters(definition, name)
    values = dict(zip(positional, args, strict=False))
    if kwargs:
        values.update({f"**{key}" if key in values else key: each for key, each in kwargs.items()})
    if rest := args[len(positional) :]:
        values["*"] = rest
    types = definition.types
    slots = {
        key: _Slots(types).of(values[key] if key in values else codec.decode(defaults[key]), defaults.get(key))
        for key in {**values, **defaults}
    }
    return [positional, slots]


@lru_cache(maxsize=_MOST_METHODS)
def _parameters(definition: Definition, name: str) -> tuple[list[str], dict[str, bytes]]:
    """The names of a method's positional parameters, and its encoded defaults."""
    signature = definition.writes[name]
    positional = [key for key, each in signature.parameters.items() if each.kind <= Parameter.POSITIONAL_OR_KEYWORD]
    return positional, _encoded(definition.types, _defaults_in(signature))


def bounded(marks: Marks) -> Marks | bytes:
    """Return what a receipt keeps of one call's marks: themselves, or their summary if they are too large."""
    return marks if len(core.encode(marks)) <= MOST_BYTES else _summary(marks)


def _summary(marks: Marks) -> bytes:
    try:
        name, _, parameters = marks
        slots = sorted((key, slot, mark) for key, slots in parameters.items() for slot, mark in slots.items())
        every = [[key, slot, mark[:_HASH_BYTES]] for key, slot, mark in slots]
        only_defaults = _mark([])[_HASH_BYTES:]
        own = [[key, slot, mark[_HASH_BYTES:]] for key, slot, mark in slots if mark[_HASH_BYTES:] != only_defaults]
    except (AttributeError, LookupError, TypeError, ValueError):
        raise InvalidArgument("the marks of this call are malformed: leave them out, or use a proxy") from None
    return _hash([name, every]) + _hash([name, own])


def are_alike(first: Marks | bytes, again: Marks) -> bool:
    """Whether each slot has equal values in both calls, apart from defaults.  A renamed parameter has its position."""
    if isinstance(first, bytes):
        return _agree(first, _summary(again))
    (name, old_names, old), (other, new_names, new) = first, again
    renamed = {now: was for was, now in zip(old_names, new_names, strict=False) if was not in new and now not in old}
    new = {renamed.get(key, key): each for key, each in new.items()}
    pairs = [(old.get(key, {}), new.get(key, {})) for key in {*old, *new}]
    return name == other and all(_agree(one.get(slot), two.get(slot)) for one, two in pairs for slot in {*one, *two})


def _agree(one: Any, two: Any) -> bool:
    if one is None or two is None:
        return not (one or two)[-1]
    return bool(one[:_HASH_BYTES] == two[:_HASH_BYTES] or one[_HASH_BYTES:] == two[_HASH_BYTES:])


def _mark(values: list[tuple[_Origin, list[Any]]]) -> bytes:
    every, own, is_given = [], [], False
    for origin, each in values:
        every.append(each)
        if origin:
            own.append(each)
            is_given |= origin is _Origin.GIVEN
    whole = _hash(every)
    return whole + (whole if len(own) == len(every) else _hash(own)) + is_given.to_bytes()


class _Slots:
    """Sorts the values in one argument into their slots."""

    def __init__(self, types: Types) -> None:
        self._types = types
        self._values: defaultdict[str, list[tuple[_Origin, list[Any]]]] = defaultdict(list)
        self._defaults: dict[str, dict[str, bytes]] = {}

    def of(self, plain: Any, default: bytes | None) -> dict[str, bytes]:
        plain = ordered(plain)
        origin = _Origin.DEFAULT if default and _bytes(plain) == default else _Origin.GIVEN
        self._values[""].append((origin, [self._outline(plain, [], origin)]))
        return {slot: _mark(values) for slot, values in self._values.items()}

    def _outline(self, plain: Any, path: list[Any], origin: _Origin) -> Any:
        """Return a value with only the names of its objects, whose fields go to their slots."""
        match plain:
            case {"~object": [str(name), dict(fields)]} if len(plain) == 1:
                self._add_fields(name, fields, path, origin)
                return {"~object": name}
            case dict():
                return {key: self._outline(each, [*path, key], origin) for key, each in plain.items()}
            case list():
                return [self._outline(each, [*path, at], origin) for at, each in enumerate(plain)]
        return plain

    def _add_fields(self, name: str, fields: dict[str, Any], path: list[Any], outer: _Origin) -> None:
        if name not in self._defaults:
            self._defaults[name] = defaults_of(self._types, name)
        fields = {**fields, **(fields.get(EXTRA) or {}), **(fields.get(PRIVATE) or {})}
        unset = fields.pop("~unset", {}).get("~tuple", ())  # A pydantic model tells a default from an equal value.
        for key in sorted(fields.keys() - {EXTRA, PRIVATE}):
            default = self._defaults[name].get(key, _NO_DEFAULT)
            origin = _Origin.UNKNOWN if default == _FACTORY else _Origin.GIVEN
            if default and _bytes(fields[key]) == default:
                is_set = key not in unset and hasattr(self._types.declared(name), "model_fields_set")
                origin = _Origin.UNKNOWN if is_set else _Origin.DEFAULT
            origin = min(origin, outer)
            value = [path, key in unset, self._outline(fields[key], [*path, key], origin)]
            self._values[f"{name}.{key}"].append((origin, value))


def defaults_of(types: Types, name: str) -> dict[str, bytes]:
    """Return the encoded default of each field of a class; those of a plain class are its constructor's."""
    if (kind := types.classes().get(name)) is None:
        return {}
    shape = shape_of(kind)
    defaults = shape.defaults({}) if shape.names else _defaults_in(signature_of(kind.__init__))
    return dict.fromkeys([*shape.factories, *shape.private], _FACTORY) | _encoded(types, defaults)


def _defaults_in(signature: Signature) -> dict[str, Any]:
    return {key: each.default for key, each in signature.parameters.items() if each.default is not each.empty}


def _encoded(types: Types, defaults: dict[str, Any]) -> dict[str, bytes]:
    encoded = {}
    for key, each in defaults.items():
        with suppress(InvalidTransition):  # A sentinel, which no caller can send.
            encoded[key] = _bytes(ordered(types.encode(each)))
    return encoded


def ordered(plain: Any) -> Any:
    """Return plain data with the fields of objects, and the items of dicts and sets, in one order.

    Equal numbers and equal instants get one form.
    """
    if type(plain) is float or (type(plain) is dict and len(plain) == 1 and not _VARIED.isdisjoint(plain)):
        with suppress(ArithmeticError, TypeError, ValueError):  # It is not finite, or the call will refuse it.
            return _canonical(plain)
    if type(plain) is not dict:
        return [*map(ordered, plain)] if type(plain) in (list, tuple) else plain
    if len(plain) == 1 and (tag := next(iter(plain))) in _UNORDERED and type(plain[tag]) is list:
        return {tag.replace("frozen", ""): sorted(map(ordered, plain[tag]), key=_bytes)}
    return {key: ordered(plain[key]) for key in sorted(plain, key=codec.encode)}


def _canonical(plain: Any) -> Any:
    value = plain if type(plain) is float else next(READERS[tag](body) for tag, body in plain.items())
    if isinstance(value, datetime):
        return {"~datetime": (value if value.utcoffset() is None else value.astimezone(UTC)).isoformat()}
    if isinstance(value, Decimal) and max(abs(value.adjusted()), len(plain["~decimal"])) > _MOST_DIGITS:
        return plain
    whole, parts = value.as_integer_ratio()
    if parts == 1:
        return _PLAIN.encode(whole)
    return float(value) if float(value).as_integer_ratio() == (whole, parts) else {"~ratio": f"{whole:x}/{parts:x}"}


def _bytes(plain: Any) -> bytes:
    return codec.encode(plain, codec.SNAPSHOT_DEPTH)


def _hash(plain: Any) -> bytes:
    return blake2b(_bytes(plain), digest_size=_HASH_BYTES).digest()
