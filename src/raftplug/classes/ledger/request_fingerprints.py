"""Request fingerprints: tell the retry of a call from another call that has the same idempotency key.

A hash of the whole request would not do, because the retry may come from edited code.  An argument may have gained a
field, a parameter may have been renamed, or a default may have changed, and it is still the same call.  So a
fingerprint has many small hashes, and knows which values were only defaults:

    [[object's key, method], names of the positional parameters, {parameter: {slot: entry}}]

Each parameter has the *slot* "" for its value, in which objects of declared classes are reduced to their class names.
The fields of those objects have the slots "Class.field".  A slot's *entry* consists of a hash of all its values, a hash
of those that are no defaults, and a byte that says whether the caller has certainly given one.

Two calls are the same if each slot agrees in one of the two hashes.  A slot that only one of them has is ignored,
unless the caller has given a value for it.  Callers compute fingerprints, since only their code knows their defaults.

Fingerprints do not count against the quota, so a record keeps them only up to a limit.  Of a larger one, as of a call
with many hundreds of fields, it keeps a *summary*: one hash of all slots, and one of those with more than defaults.

On the wire and in errors, fingerprints are called "marks".  Records hold them, so what is hashed must never change.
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
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET, shape_of
from raftplug.typed.types import Types

Fingerprint = list[Any]
Call = tuple[str, list[Any], dict[str, Any]]
"""A method's name, the positional and the keyword arguments."""

MOST_BYTES: Final = 16 << 10
"""Of the fingerprint that a record keeps for one call."""
_HASH_BYTES: Final = 8
_EMPTY_HASH: Final = blake2b(digest_size=_HASH_BYTES)  # A copy is cheaper than a new one.
_UNORDERED: Final = frozenset({"~set", "~frozenset", "~dict", "~counter"})  # Tags of values whose order is irrelevant.
_HAS_EQUAL_FORMS: Final = frozenset({"~decimal", "~datetime"})  # Tags of values that can be written in several ways.
_MOST_DIGITS: Final = 1_000  # Of a Decimal that is compared by its value.
_MOST_METHODS: Final = 1_000  # Whose parameters are cached.
_PLAIN: Final = Types()

# In place of an encoded default.  No encoded value equals either.
_NO_DEFAULT: Final = b""
_FACTORY: Final = b"\xc1"  # A default that may differ each time.


class _Origin(IntEnum):
    """Where a value in a call comes from."""

    DEFAULT = 0
    UNKNOWN = 1  # It may be a default.  It is compared, unless the other call has no such slot.
    GIVEN = 2


_SlotValues = list[tuple[_Origin, list[Any]]]


# Computing fingerprints


def calls_in(request: Any, definition: Definition) -> list[tuple[str, Call | None]]:
    """Return the object's key and the call for each part of a transaction; the call of a deletion is None.

    A request that is no transaction has one part, with an empty key.
    """
    if type(request) is not dict or ATOMICALLY not in request:
        return [("", call_in(request, definition.writes, (CALL, TYPED)))]
    found: list[tuple[str, Call | None]] = []
    for part in request[ATOMICALLY]:
        if "call" in part:
            found.append((part["key"], call_in(part["call"], definition.writes, (CALL, TYPED))))
        else:
            found.append((part[DELETE], None))
    return found


def fingerprints_of(request: Any, definition: Definition) -> list[Fingerprint]:
    """Return the fingerprint of each call in a request."""
    fingerprints: list[Fingerprint] = []
    for key, call in calls_in(request, definition):
        if call is None:
            fingerprints.append([[key, None], [], {}])  # A deletion has no method and no parameters.
        else:
            fingerprints.append(_fingerprint(definition, key, *call))
    return fingerprints


def _fingerprint(definition: Definition, key: str, method: str, args: list[Any], kwargs: dict[str, Any]) -> Fingerprint:
    positional, defaults = _parameters(definition, method)
    given = dict(zip(positional, args, strict=False))
    if kwargs:
        # A keyword for `**kwargs` may have the name of a positional-only parameter.
        given.update({f"**{name}" if name in given else name: value for name, value in kwargs.items()})
    if rest := args[len(positional) :]:
        given["*"] = rest
    slots = {}
    for name in {**given, **defaults}:
        value = given[name] if name in given else codec.decode(defaults[name])
        slots[name] = _Slots(definition.types).entries(value, defaults.get(name))
    return [[key, method], positional, slots]


@lru_cache(maxsize=_MOST_METHODS)
def _parameters(definition: Definition, method: str) -> tuple[list[str], dict[str, bytes]]:
    """Return the names of a method's positional parameters, and its encoded defaults."""
    signature = definition.writes[method]
    positional = [
        name for name, parameter in signature.parameters.items() if parameter.kind <= Parameter.POSITIONAL_OR_KEYWORD
    ]
    return positional, _encoded_defaults(definition.types, _defaults_in(signature))


class _Slots:
    """Sorts the values in one argument into their slots."""

    def __init__(self, types: Types) -> None:
        self._types = types
        self._values: defaultdict[str, _SlotValues] = defaultdict(list)
        self._defaults: dict[str, dict[str, bytes]] = {}  # By class.

    def entries(self, argument: Any, default: bytes | None) -> dict[str, bytes]:
        """Return the entry of each slot, for an argument as plain data and the encoded default of its parameter."""
        argument = canonical(argument)
        origin = _Origin.DEFAULT if default and _encoded(argument) == default else _Origin.GIVEN
        self._values[""].append((origin, [self._outline(argument, [], origin)]))
        return {slot: _entry(values) for slot, values in self._values.items()}

    def _outline(self, plain: Any, path: list[Any], origin: _Origin) -> Any:
        """Return a value with its objects reduced to their class names, and put their fields into their slots."""
        match plain:
            case {"~object": [str(name), dict(fields)]} if len(plain) == 1:
                self._add_fields(name, fields, path, origin)
                return {"~object": name}
            case dict():
                return {key: self._outline(value, [*path, key], origin) for key, value in plain.items()}
            case list():
                return [self._outline(item, [*path, position], origin) for position, item in enumerate(plain)]
        return plain

    def _add_fields(self, name: str, fields: dict[str, Any], path: list[Any], outer: _Origin) -> None:
        """Put the fields of an object into their slots.  Its path tells it from other objects of its class."""
        if name not in self._defaults:
            self._defaults[name] = defaults_of(self._types, name)
        fields = {**fields, **(fields.get(EXTRA) or {}), **(fields.get(PRIVATE) or {})}
        unset = fields.pop(UNSET, {}).get("~tuple", ())
        for field in sorted(fields.keys() - {EXTRA, PRIVATE}):
            default = self._defaults[name].get(field, _NO_DEFAULT)
            if default and _encoded(fields[field]) == default:
                # A pydantic model tells a default from an equal value that was set.
                was_set = field not in unset and hasattr(self._types.declared(name), "model_fields_set")
                origin = _Origin.UNKNOWN if was_set else _Origin.DEFAULT
            elif default == _FACTORY:
                origin = _Origin.UNKNOWN
            else:
                origin = _Origin.GIVEN
            origin = min(origin, outer)  # All that is inside a default is a default too.
            outline = self._outline(fields[field], [*path, field], origin)
            self._values[f"{name}.{field}"].append((origin, [path, field in unset, outline]))


def _entry(values: _SlotValues) -> bytes:
    """Return a slot's entry: the hash of all values, that of those which are no defaults, and whether one was given."""
    everything = []
    non_defaults = []
    has_given = False
    for origin, value in values:
        everything.append(value)
        if origin is not _Origin.DEFAULT:
            non_defaults.append(value)
            has_given |= origin is _Origin.GIVEN
    first_hash = _hash(everything)
    second_hash = first_hash if len(non_defaults) == len(everything) else _hash(non_defaults)
    return first_hash + second_hash + has_given.to_bytes()


def defaults_of(types: Types, name: str) -> dict[str, bytes]:
    """Return the encoded default of each field of a class; those of a plain class are its constructor's."""
    kind = types.classes().get(name)
    if kind is None:
        return {}
    layout = shape_of(kind)
    defaults = layout.defaults({}) if layout.names else _defaults_in(signature_of(kind.__init__))
    return dict.fromkeys([*layout.factories, *layout.private], _FACTORY) | _encoded_defaults(types, defaults)


def _defaults_in(signature: Signature) -> dict[str, Any]:
    return {
        name: parameter.default
        for name, parameter in signature.parameters.items()
        if parameter.default is not parameter.empty
    }


def _encoded_defaults(types: Types, defaults: dict[str, Any]) -> dict[str, bytes]:
    encoded = {}
    for name, default in defaults.items():
        with suppress(InvalidTransition):  # A sentinel, which no caller can send.
            encoded[name] = _encoded(canonical(types.encode(default)))
    return encoded


# Keeping and comparing them


def bounded(fingerprint: Fingerprint) -> Fingerprint | bytes:
    """Return what a record keeps of a fingerprint: itself, or its summary if it is too large."""
    if len(core.encode(fingerprint)) <= MOST_BYTES:
        return fingerprint
    return _summary(fingerprint)


def _summary(fingerprint: Fingerprint) -> bytes:
    """Return one hash of all slots, and one of those that hold more than defaults."""
    only_defaults = _entry([])[_HASH_BYTES:]  # How the entry of a slot ends if all its values are defaults.
    everything = []
    non_defaults = []
    try:
        target, _, parameters = fingerprint
        entries = sorted((name, slot, entry) for name, slots in parameters.items() for slot, entry in slots.items())
        for name, slot, entry in entries:
            everything.append([name, slot, entry[:_HASH_BYTES]])
            if entry[_HASH_BYTES:] != only_defaults:
                non_defaults.append([name, slot, entry[_HASH_BYTES:]])
    except (AttributeError, LookupError, TypeError, ValueError):
        raise InvalidArgument("the marks of this call are malformed: leave them out, or use a proxy") from None
    return _hash([target, everything]) + _hash([target, non_defaults])


def is_same_call(kept: Fingerprint | bytes, sent: Fingerprint) -> bool:
    """Return whether a call has the method and the values of the one in a record, apart from defaults."""
    if isinstance(kept, bytes):
        return _agree(kept, _summary(sent))
    old_target, old_names, old = kept
    new_target, new_names, new = sent
    # A parameter counts as renamed if it has the position of another, and neither name occurs in both calls.
    renamed = {now: was for was, now in zip(old_names, new_names, strict=False) if was not in new and now not in old}
    new = {renamed.get(name, name): slots for name, slots in new.items()}
    if old_target != new_target:
        return False
    for name in {*old, *new}:
        old_slots = old.get(name, {})
        new_slots = new.get(name, {})
        for slot in {*old_slots, *new_slots}:
            if not _agree(old_slots.get(slot), new_slots.get(slot)):
                return False
    return True


def _agree(old: Any, new: Any) -> bool:
    """Return whether two entries of a slot, or two summaries, can belong to one call.  None is a missing slot."""
    if old is None or new is None:
        has_given = (old or new)[-1]  # The last byte of the entry that exists.
        return not has_given
    return bool(old[:_HASH_BYTES] == new[:_HASH_BYTES] or old[_HASH_BYTES:] == new[_HASH_BYTES:])


# One form for equal values


def canonical(plain: Any) -> Any:
    """Return plain data in a form that is the same for equal values.

    The fields of objects and the items of dicts and sets are sorted.  Equal numbers and equal instants get one form.
    """
    is_decimal_or_datetime = type(plain) is dict and len(plain) == 1 and not _HAS_EQUAL_FORMS.isdisjoint(plain)
    if type(plain) is float or is_decimal_or_datetime:
        with suppress(ArithmeticError, TypeError, ValueError):  # It is not finite, or the call will refuse it.
            return _canonical_scalar(plain)
    if type(plain) in (list, tuple):
        return [*map(canonical, plain)]
    if type(plain) is not dict:
        return plain
    if len(plain) == 1:
        (tag,) = plain
        if tag in _UNORDERED and type(plain[tag]) is list:
            # A set equals the frozenset with the same items.
            return {tag.replace("frozen", ""): sorted(map(canonical, plain[tag]), key=_encoded)}
    return {key: canonical(plain[key]) for key in sorted(plain, key=codec.encode)}


def _canonical_scalar(plain: Any) -> Any:
    """Return an instant in UTC, and a number as the first of int, float and fraction that holds it exactly."""
    value: Any = plain
    if type(plain) is not float:
        ((tag, body),) = plain.items()
        value = READERS[tag](body)
    if isinstance(value, datetime):
        if value.utcoffset() is not None:
            value = value.astimezone(UTC)
        return {"~datetime": value.isoformat()}
    if isinstance(value, Decimal) and max(abs(value.adjusted()), len(plain["~decimal"])) > _MOST_DIGITS:
        return plain  # The fraction of a number like 1e999999999 would take too long to compute.
    numerator, denominator = value.as_integer_ratio()
    if denominator == 1:
        return _PLAIN.encode(numerator)
    if float(value).as_integer_ratio() == (numerator, denominator):
        return float(value)
    return {"~ratio": f"{numerator:x}/{denominator:x}"}


def _encoded(plain: Any) -> bytes:
    try:
        return core.encode(plain)
    except InvalidTransition:  # A slot's lists may put a valid argument beyond the depth that the core accepts.
        return codec.encode(plain, codec.SNAPSHOT_DEPTH)


def _hash(plain: Any) -> bytes:
    state = _EMPTY_HASH.copy()
    state.update(_encoded(plain))
    return state.digest()
