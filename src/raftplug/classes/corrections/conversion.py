"""Converts JSON to the type expected at a `Place`: a spot in the state, with its annotation and stored values.

JSON has fewer types than Python: "1.50" may be a str or a Decimal, and an array may be a list, a tuple or a set.  So
the type is inferred from the value's *place*: its annotation and the values stored there (expectations.py).  If that is
not possible, the value is rejected, since a wrong type would make some later call fail.  Only a tag, such as
{"~str": "1.50"}, overrides the type of a stored value, and nothing overrides an annotation.

If a part's JSON equals that of the stored part, the stored part is kept.  So details that JSON omits, such as a time
zone's name, survive the correction of a nearby value.  Errors name the place but never the value, which may be secret.
"""

from __future__ import annotations

import enum
import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import datetime, time
from decimal import Decimal
from itertools import cycle
from types import NoneType
from typing import Any, Final, Literal, is_typeddict

from raftplug.classes.corrections import validation
from raftplug.classes.corrections.alignment import aligned
from raftplug.classes.corrections.expectations import Choice, Place, choices_of, class_of, sample
from raftplug.classes.corrections.scalars import SCALARS
from raftplug.classes.stored.json_forms import HIDDEN, plain_to_json
from raftplug.errors import InvalidArgument, InvalidTransition
from raftplug.inspection.foreign import SECRET, short
from raftplug.machine.failures import stops_call
from raftplug.typed.annotations import UNKNOWN, annotations_of
from raftplug.typed.kinds import is_model, is_text
from raftplug.typed.shapes import EXTRA, PRIVATE, VALUE, shape_of
from raftplug.typed.stored import standard
from raftplug.typed.types import FACTORIES, TAGS, Types

DEEPEST: Final = 32
"""The maximum JSON nesting depth.  Deeper JSON could overflow the stack during conversion and stop the replica."""

_SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_MAPPINGS: Final = (dict, defaultdict, Counter, OrderedDict)
# Tags whose content is JSON in the format that `show` prints.  All other tags use the format of `Types.encode`.
_PLAIN_TAGS: Final[dict[str, type]] = {
    "~none": NoneType,
    **{f"~{kind.__name__}": kind for kind in (str, int, float, bool, bytes, list, tuple, set, frozenset, dict)},
}


class Mismatch(InvalidArgument):
    """The JSON value itself has the wrong type, as opposed to containing a wrong nested value."""

    def __init__(self, path: str, expected: str) -> None:
        super().__init__(path, expected)  # Copying calls the constructor with `args`.
        self.path = path
        self.expected = expected

    def __str__(self) -> str:
        return f"{self.path} must be {self.expected}"


class NoForm(InvalidArgument):
    """The expected class is not one whose instances can be stored."""


def parse(text: str) -> Any:
    """Parse JSON, with fractions as exact Decimals.  Raise ValueError if it is invalid or has a duplicate key."""
    try:
        return json.loads(text, parse_float=Decimal, object_pairs_hook=_without_repetitions)
    except ArithmeticError:
        raise ValueError("a number is out of range") from None


def is_deeper(data: Any, levels: int) -> bool:
    """Return whether JSON is nested more than `levels` levels deep."""
    if type(data) not in (dict, list):
        return False
    parts = data.values() if type(data) is dict else data
    return levels == 0 or any(is_deeper(part, levels - 1) for part in parts)


def _without_repetitions(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    mapping = dict(pairs)
    if len(mapping) < len(pairs):
        repeated = next(name for name, count in Counter(name for name, _ in pairs).items() if count > 1)
        raise ValueError(f"{short(repeated)} is given twice")
    return mapping


def _canonical(data: Any) -> str:
    """Return a canonical string for comparing JSON values.  Unlike `==`, it distinguishes 1, 1.0 and true."""
    return json.dumps(data, sort_keys=True, default=float)


def _expects_only(kind: type, place: Place) -> bool:
    """Return whether a place's annotation and its stored values all have this class, and there is one of either."""
    kinds = {*map(type, place.examples())}
    return kinds <= {kind} if place.annotation is kind else place.annotation is UNKNOWN and kinds == {kind}


class Converter:
    """Converts the JSON in a correction to typed Python values.

    Args:
        types: the classes that the object may store.
        uses_annotations: False if this code's annotations do not describe the stored state.
        as_is: whether to store plain JSON where neither an annotation nor a stored value determines the type.
        zones: for an import, the names of the datetimes' time zones, by their text; None for a correction.
    """

    def __init__(
        self, types: Types, uses_annotations: bool, as_is: bool, zones: Mapping[str, Any] | None = None
    ) -> None:
        self._zones = zones
        self._is_correction = zones is None  # An import has zones, even if none of its values needs one.
        self._types = types
        self._uses_annotations = uses_annotations
        self._as_is = as_is

    def annotations(self, kind: type) -> dict[str, Any]:
        """Return the annotations of a class's attributes, or none if they do not describe the stored state."""
        return annotations_of(kind) if self._uses_annotations else {}

    def convert(self, given: Any, place: Place) -> Any:
        """Convert JSON to the type expected at `place`.  Raise InvalidArgument if it does not fit or is ambiguous."""
        if type(given) in (int, str) and _expects_only(type(given), place):
            return place.stored if place.stored == given else given  # Most values of an import.
        annotated = choices_of(place.annotation)
        allows_any = Choice(Any) in annotated
        if place.stored is not UNKNOWN and self._text_of(place.stored) == _canonical(given):
            return place.stored
        if annotated and not allows_any:
            return self._convert_to_one_of(given, place, self._with_subclasses(annotated, place))
        if is_tagged(given):
            return self._convert_to_named(given, place)
        if place.stored_choices():
            return self._convert_like_stored(given, place)
        if allows_any or self._as_is or given is None or type(given) is bool:
            return self._convert_as_is(given, place)
        advice = 'name it, as in {"~decimal": "1.50"}, or pass as_is=True to store such places as plain JSON'
        raise InvalidArgument(f"no annotation or stored value tells the type of {place.path}: {advice}")

    def _convert_to_one_of(self, given: Any, place: Place, choices: list[Choice]) -> Any:
        """Convert JSON to one of these types.  A tag, such as {"~str": "1.50"}, may select which one."""
        if not is_tagged(given):
            return self._choose(given, place, choices)
        match next(iter(given.items())):
            case "~object", [str(name), fields]:
                named = [choice for choice in choices if self._types.name_of(choice.kind) == name]
                return self._choose(fields, place, named or choices)
            case tag, content if tag in _PLAIN_TAGS:
                if content == HIDDEN:
                    raise _hidden_secret(place)
                if named := [choice for choice in choices if choice.kind is _PLAIN_TAGS[tag]]:
                    return self._choose(content, place, named)
            case _:
                value = self._unconverted(given, place)
                has_no_parts = class_of(value) in SCALARS or isinstance(value, enum.Enum)
                if has_no_parts and Choice(class_of(value)) in choices:
                    return value
        return self._choose(given, place, choices)

    def _convert_to_named(self, given: dict[str, Any], place: Place) -> Any:
        """Convert JSON that names its type, such as {"~str": "1.50"}, to that type, whatever is stored at `place`."""
        match next(iter(given.items())):
            case "~object", [str(name), _] if name in self._types.classes():
                return self._convert_to_one_of(given, place, [Choice(self._types.classes()[name])])
            case tag, _ if tag in _PLAIN_TAGS:
                return self._convert_to_one_of(given, place, [Choice(_PLAIN_TAGS[tag])])
        return self._unconverted(given, place)

    def _convert_as_is(self, given: Any, place: Place) -> Any:
        """Keep JSON as plain data, but convert nested values that name their type, such as {"~decimal": "1.50"}."""
        if type(given) in (list, dict):
            return self._convert_to(Choice(type(given), (Any, Any)), given, place)
        return self._unconverted(given, place)

    def _convert_like_stored(self, given: Any, place: Place) -> Any:
        """Convert JSON to the type of the stored value, or of its neighbors, such as other items in the same list."""
        try:
            return self._choose(given, place, place.stored_choices())
        except Mismatch as mismatch:
            if mismatch.path != place.path:
                raise
            advice = 'only a tag changes a type, as in {"~str": "1.50"}'
            raise InvalidArgument(f"{mismatch}, like what is stored; {advice}") from None

    def _text_of(self, stored: Any) -> str:
        """Return a stored value's canonical JSON, or "" if it cannot be encoded, as when it contains a cycle."""
        try:
            return _canonical(plain_to_json(self._types.encode(stored), secrets=True))
        except InvalidTransition:
            return ""

    def _unconverted(self, given: Any, place: Place) -> Any:
        """Return JSON as plain data, in which a tag such as {"~decimal": "1.50"} may name a type."""
        text = json.dumps(given, default=float)
        if json.dumps(HIDDEN) in text:
            raise _hidden_secret(place)
        with _blaming(place):
            return self._types.decode(json.loads(text))

    # Choosing among types

    def _with_subclasses(self, choices: list[Choice], place: Place) -> list[Choice]:
        """Return the candidate types `choices`, plus those of their subclasses that the value may well have.

        For example, a dict annotation also allows a defaultdict if one is stored at `place`.
        """
        result = list(choices)
        kinds = dict.fromkeys([*map(class_of, place.examples()), *self._types.classes().values()])
        for choice in choices:
            if choice.kind is Literal:
                continue
            is_built_in = choice.kind in (*SCALARS, *_SEQUENCES, *_MAPPINGS)
            for kind in kinds:
                # For a built-in type, add only subclasses that are stored at this place.  A named tuple elsewhere
                # in the state is not a likely value for every tuple.
                is_likely = not is_built_in or (kind is not bool and place.examples_of(kind))
                if choice.kind in kind.__mro__[1:] and is_likely:
                    result.append(Choice(kind, choice.arguments))
        return result

    def _choose(self, given: Any, place: Place, choices: list[Choice]) -> Any:
        """Try converting JSON to each of these types, and return the one result that fits."""
        values: dict[type, Any] = {}  # The successful conversions, by class.
        expected = []
        errors = []
        for choice in choices:
            try:
                value = self._convert_to(choice, given, place)
                values.setdefault(class_of(value), value)
            except InvalidArgument as error:
                if isinstance(error, Mismatch) and error.path == place.path:
                    expected.append(error.expected)
                else:
                    errors.append(error)
        if not values:
            raise errors[0] if errors else Mismatch(place.path, " or ".join(dict.fromkeys(expected)))
        return self._only_value(values, given, place)

    def _only_value(self, values: dict[type, Any], given: Any, place: Place) -> Any:
        """Choose among `values`, the successful conversions of one JSON value, keyed by their classes.

        Prefer the stored value's type, then int for a JSON integer, then the type of the neighbors, such as other items
        of the same list.  Raise InvalidArgument if the choice remains ambiguous.
        """
        if len(values) == 1:
            return next(iter(values.values()))
        # A new object's initial value says nothing about which of the allowed types an imported one has had.
        if class_of(place.stored) in values and self._is_correction:
            return values[class_of(place.stored)]
        if int in values and type(given) is int:
            return values[int]
        # Do not infer a user's class from the neighbors.  A list of deposits may well receive a withdrawal, which has
        # the same fields.
        like_neighbors = [kind for kind in values if place.examples_of(kind) and not self._types.name_of(kind)]
        if len(like_neighbors) == 1 and self._is_correction:
            return values[like_neighbors[0]]
        names = " and ".join(kind.__name__ for kind in values)
        advice = 'name its type, as in {"~decimal": "1.50"} or {"~str": "1.50"}'
        if type(given) is dict:
            advice = 'name its class, as in {"~object": ["CLASS", {FIELDS}]}'
        raise InvalidArgument(f"{place.path} is ambiguous, since it fits {names}: {advice}")

    def _convert_to(self, choice: Choice, given: Any, place: Place) -> Any:
        kind = choice.kind
        if kind is Literal:
            return self._literal(choice.arguments, given, place)
        if kind in SCALARS:
            return self._scalar(kind, given, place)
        if kind in _SEQUENCES:
            return self._sequence(choice, given, place)
        if kind in _MAPPINGS:
            return self._mapping(choice, given, place)
        if is_typeddict(kind):
            return self._typed_dict(kind, given, place)
        if stored_name := self._types.stored_name(kind):
            return self._stored_as(kind, stored_name, given, place)
        if not self._types.name_of(kind) or issubclass(kind, BaseException):
            raise NoForm(f"{place.path} is a {kind.__name__}, which JSON cannot express")
        if issubclass(kind, enum.Enum):
            return self._member(kind, given, place)
        if is_text(kind):
            return shape_of(kind).build({VALUE: self._scalar(str, given, place)})
        return self._record(kind, given, place)

    # Scalar values

    def _literal(self, allowed: tuple[Any, ...], given: Any, place: Place) -> Any:
        by_text = {self._text_of(value): value for value in allowed}
        if _canonical(given) not in by_text:
            raise Mismatch(place.path, f"one of {', '.join(by_text)}")
        return by_text[_canonical(given)]

    def _scalar(self, kind: type, given: Any, place: Place) -> Any:
        """Convert JSON to a scalar type such as Decimal or datetime, consistently with the values stored there."""
        try:
            value = SCALARS[kind].read(given)
        except (ValueError, TypeError, ArithmeticError):
            raise Mismatch(place.path, SCALARS[kind].form) from None
        # Reject a non-finite Decimal unless one is stored here: a NaN spreads through sums and makes comparisons raise.
        if kind is Decimal and not value.is_finite() and all(map(Decimal.is_finite, place.examples_of(kind))):
            raise Mismatch(place.path, 'a finite Decimal, or have a tag as in {"~decimal": "NaN"}')
        if kind in (datetime, time):
            # Require the same awareness as the stored values, since Python cannot compare aware and naive times.
            has_zone = {example.tzinfo is not None for example in place.examples_of(kind)}
            if has_zone and (value.tzinfo is not None) not in has_zone:
                raise Mismatch(place.path, f"a {kind.__name__} {'without' if value.tzinfo else 'with'} a UTC offset")
        if kind is datetime and self._zones and type(given) is str and given in self._zones:
            with _blaming(place):
                return value.astimezone(self._types.decode({"~datetime": [given, 0, self._zones[given], None]}).tzinfo)
        if kind is datetime and value.tzinfo is not None:
            return _in_stored_zone(value, place)
        return value

    def _member(self, kind: Any, given: Any, place: Place) -> Any:
        if issubclass(kind, enum.Flag):
            with suppress(ValueError):
                return kind(self._scalar(int, given, place))
            raise Mismatch(place.path, f"the number of some flags of {kind.__name__}")
        if type(given) is not str or given not in kind.__members__:
            raise Mismatch(place.path, f"one of {', '.join(map(json.dumps, kind.__members__))}")
        return kind[given]

    def _stored_as(self, kind: type, name: str, given: Any, place: Place) -> Any:
        """Convert JSON to a class that is stored through a custom encoding, such as a secret or an IP address.

        A `StoredAs` defines that encoding, with functions that dump an instance to a simpler value and load it again.
        """
        stored_as = standard(kind) or self._types._stored[name]
        if stored_as._field == SECRET and given == HIDDEN:
            raise _hidden_secret(place)
        # The JSON gives the encoded value.  Infer its type by encoding the existing instances.  If there are none, the
        # encoding's `load` function must validate the JSON.
        forms = tuple(map(stored_as._dumped, place.examples_of(kind)))
        form = self.convert(given, Place(place.path, validation.annotation_of_form(kind), UNKNOWN, forms))
        with _blaming(place):
            return validation.checked_url(stored_as._loaded(form))

    # Containers

    def _sequence(self, choice: Choice, given: Any, place: Place) -> Any:
        kind = choice.kind
        if type(given) is not list:
            raise Mismatch(place.path, "an array")
        items = [self._item(item, item_place, kind) for item, item_place in self._item_places(choice, given, place)]
        if kind is deque:
            maxlen = next((example.maxlen for example in place.examples_of(deque)), None)
            if maxlen is not None and len(items) > maxlen:
                raise Mismatch(place.path, f"an array of at most {maxlen} items")
            return deque(items, maxlen)
        with _blaming(place):
            return kind(items)

    def _item(self, given: Any, place: Place, container: type) -> Any:
        """Convert a sequence item, inferring its type from the stored item that it replaces.

        If that fails, and the container is not a tuple, infer the type from the neighboring items.
        """
        if place.stored is not UNKNOWN and container is not tuple:
            with suppress(InvalidArgument):
                return self.convert(given, place)
            place = place._replace(stored=UNKNOWN)
        return self.convert(given, place)

    def _item_places(self, choice: Choice, given: list[Any], place: Place) -> Iterator[tuple[Any, Place]]:
        """Yield each item of a JSON array with its `Place`, which describes the expected type."""
        examples = place.examples_of(choice.kind)
        is_fixed = choice.kind is tuple and choice.arguments and ... not in choice.arguments
        if is_fixed and len(given) != len(choice.arguments):
            raise Mismatch(place.path, f"an array of {len(choice.arguments)} items")
        neighbors = sample(item for example in examples for item in example)
        stored_items = list(place.stored) if class_of(place.stored) is choice.kind else []
        counterparts = self._counterparts(given, stored_items)
        # Match tuple items by position, since each position may have its own type.  List items move: match by value.
        same_length = [example for example in examples if choice.kind is tuple and len(example) == len(given)]
        for position, item in enumerate(given):
            path = f"{place.path}[{position}]"
            annotation = choice.arguments[position if is_fixed else 0] if choice.arguments else UNKNOWN
            if same_length:
                stored = stored_items[position] if len(stored_items) == len(given) else UNKNOWN
                yield item, Place(path, annotation, stored, tuple(example[position] for example in same_length))
            else:
                yield item, Place(path, annotation, counterparts[position], neighbors)

    def _counterparts(self, given: list[Any], stored_items: list[Any]) -> list[Any]:
        """For each item of a JSON array, return the stored item that it corresponds to, or UNKNOWN.

        That is a stored item with the same JSON, or else the stored item of which it seems to be an edited version.
        """
        texts = [_canonical(item) for item in given]
        counts = Counter(texts)
        by_text: dict[str, list[Any]] = defaultdict(list)
        stored_texts = [self._text_of(item) for item in stored_items]
        for text, item in zip(stored_texts, stored_items, strict=True):
            by_text[text].append(item)
        # Items of different classes may have equal JSON.  If one of them was added or removed, do not guess which.
        matches = {
            text: cycle(items)
            for text, items in by_text.items()
            if len(items) == counts[text] or len({*map(class_of, items)}) == 1
        }
        counterparts = [next(matches[text]) if text in matches else UNKNOWN for text in texts]
        for position, origin in aligned(stored_texts, texts).items():
            is_in_place = position == origin and len(texts) == len(stored_texts)
            if is_in_place or texts[position] in matches or texts[position] not in by_text:
                counterparts[position] = stored_items[origin]
        return counterparts

    def _mapping(self, choice: Choice, given: Any, place: Place) -> Any:
        """Convert a JSON object, or a list of pairs, to the mapping type `choice`, such as dict or Counter."""
        kind = choice.kind
        key_annotation, value_annotation, *_ = *choice.arguments, UNKNOWN, UNKNOWN
        if kind is Counter:
            value_annotation = int
        examples = place.examples_of(kind)
        stored = place.stored if class_of(place.stored) is kind else {}
        stored_keys = {self._text_of(key): key for key in stored}
        other_keys = sample(key for example in examples for key in example)
        key_place = Place(f"a key of {place.path}", key_annotation, UNKNOWN, other_keys)
        neighbors = sample(value for example in examples for value in example.values())
        items: dict[Any, Any] = {}
        for readings, item in _pairs(given, place):
            key = self._key(readings, stored_keys, key_place)
            with _blaming(key_place):
                is_repeated = key in items
            if is_repeated:
                raise InvalidArgument(f"{key_place.path} is given twice")
            # A dict may be used like a struct, with a different type under each key.  So prefer the values that other
            # dicts have under this same key as examples of the type.
            under_same_key = tuple(example[key] for example in examples if key in example)
            path = f"{place.path}[{short(plain_to_json(self._types.encode(key)))}]"
            item_place = Place(path, value_annotation, stored.get(key, UNKNOWN), under_same_key or neighbors)
            items[key] = self.convert(item, item_place)
        if kind is defaultdict:
            return defaultdict(_factory(examples, value_annotation, place), items)
        return kind(items)

    def _key(self, readings: list[Any], stored_keys: Mapping[str, Any], place: Place) -> Any:
        """Convert a mapping key.  JSON keys are strings, so `readings` lists what one may mean, such as "1" and 1.

        If a reading matches an existing key in `stored_keys`, return that key.  Otherwise use the first that converts.
        """
        for reading in readings:
            if _canonical(reading) in stored_keys:
                return stored_keys[_canonical(reading)]
        *earlier, last = readings
        for reading in earlier:
            with suppress(InvalidArgument):
                return self.convert(reading, place)
        return self.convert(last, place)

    # Values with fields

    def _fields(self, kind: type, given: Any, place: Place, stored: Mapping[str, Any], others: list[Any]) -> Any:
        """Convert each field of the JSON object `given` for an instance of the class `kind`, and return them by name.

        A field's type is inferred from its annotation, from `stored` (the fields of the instance being replaced), and
        from `others` (the fields of comparable stored instances).
        """
        annotations = self.annotations(kind)
        fields = {}
        for name, item in given.items():
            neighbors = tuple(other[name] for other in others if name in other)
            field = Place(f"{place.path}.{name}", annotations.get(name, UNKNOWN), stored.get(name, UNKNOWN), neighbors)
            try:
                fields[name] = self.convert(item, field)
            except NoForm:
                if not is_model(kind):
                    raise
                fields[name] = self._unconverted(item, field)  # pydantic converts its own types, such as EmailStr.
        return fields

    def _typed_dict(self, kind: Any, given: Any, place: Place) -> Any:
        _check_names(given, kind.__required_keys__ | kind.__optional_keys__, sorted(kind.__required_keys__), place)
        stored = place.stored if class_of(place.stored) is dict else {}
        return self._fields(kind, given, place, stored, place.examples_of(dict))

    def _record(self, kind: type, given: Any, place: Place) -> Any:
        """Convert a JSON object to an instance of the user's class `kind`, such as a dataclass or a pydantic model."""
        shape = shape_of(kind)
        others = [_fields_of(example) for example in place.examples_of(kind)]
        stored = _fields_of(place.stored) if class_of(place.stored) is kind else {}
        known = {*shape.names, *shape.private, *self.annotations(kind), *(name for other in others for name in other)}
        if shape.has_extra and type(given) is dict:
            known.update(given)
        # Require all fields: giving an omitted field its default would silently reset a stored value.
        required = [name for name in shape.names if name not in self._types.hidden.get(kind, ())]
        # An ordinary class declares no fields, so require those that all comparable stored instances have.
        if not shape.names:
            required = [name for name in known if all(name in other for other in others)]
        _check_names(given, known, sorted({*required, *stored} - self._optional(kind, stored)), place)
        fields = self._fields(kind, given, place, stored, others)
        # While an upgrade is pending, the running code's annotations describe the state after `migrate`, not the
        # stored state.  The same goes for its validators, so skip them.
        if stored and not self._uses_annotations:
            return validation.unvalidated(kind, fields, place.stored)
        return validation.validated(kind, fields, place.path, stored)

    def _optional(self, kind: type, stored: Mapping[str, Any]) -> set[str]:
        """Return the stored fields that the JSON may omit: only a pydantic model's extra (undeclared) fields."""
        shape = shape_of(kind)
        return stored.keys() - {*shape.names, *shape.private} if shape.has_extra else set()


def is_tagged(given: Any) -> bool:
    """Return whether JSON names its type, as {"~decimal": "1.50"} does."""
    if type(given) is not dict or len(given) != 1:
        return False
    (name,) = given
    return name in _PLAIN_TAGS or name in TAGS


def _in_stored_zone(value: datetime, place: Place) -> datetime:
    """Give a datetime the time zone of the datetimes already stored at or near `place`, if they all have the same one.

    Do so only if that zone has the same UTC offset as `value` at that date and time.
    """
    examples = [example for example in place.examples() if type(example) is datetime]
    if examples and all(example.tzinfo == examples[0].tzinfo for example in examples):
        for fold in (0, 1):
            in_zone = value.replace(tzinfo=examples[0].tzinfo, fold=fold)
            if in_zone.utcoffset() == value.utcoffset():
                return in_zone
    return value


def _hidden_secret(place: Place) -> InvalidArgument:
    return InvalidArgument(f"{place.path} is a hidden secret: give its value, which secrets=True shows")


@contextmanager
def _blaming(place: Place) -> Iterator[None]:
    """Turn the block's errors from building or hashing a value into an InvalidArgument that names the value's path."""
    try:
        yield
    except (InvalidTransition, TypeError, ValueError) as error:
        if stops_call(error):
            raise
        raise InvalidArgument(f"{place.path}: {error}") from None


def _pairs(given: Any, place: Place) -> list[tuple[list[Any], Any]]:
    """Return a JSON mapping's items, with each key as a list of its possible readings: "1" may also mean 1."""
    if type(given) is list and given and all(type(pair) is list and len(pair) == 2 for pair in given):
        return [([key], item) for key, item in given]
    if type(given) is not dict:
        raise Mismatch(place.path, "an object")
    pairs = []
    for name, item in given.items():
        readings = [name]
        with suppress(ValueError):
            readings.append(parse(name))
        pairs.append((readings, item))
    return pairs


def _factory(examples: list[Any], value_annotation: Any, place: Place) -> Any:
    """Return the `default_factory` for a new defaultdict.

    Take it from a comparable stored defaultdict in `examples`, or else from the annotation of the dict's values.
    """
    if examples:
        return examples[0].default_factory
    match choices_of(value_annotation):
        case [Choice(kind)] if kind in FACTORIES.values():
            return kind
    raise InvalidArgument(f"{place.path} is a defaultdict whose default is not known")


def _fields_of(record: Any) -> dict[str, Any]:
    """Return an instance's fields as they appear in its JSON, including a pydantic model's extra and private ones."""
    fields = shape_of(class_of(record)).read(record)
    fields = {**fields, **fields.get(EXTRA, {}), **fields.get(PRIVATE, {})}
    return {name: value for name, value in fields.items() if not name.startswith("~")}


def _check_names(given: Any, known: set[str], required: list[str], place: Place) -> None:
    """Raise unless `given` is a JSON object with all required fields and no unknown ones."""
    if type(given) is not dict:
        raise Mismatch(place.path, "an object")
    for name in given:
        if name not in known:
            raise InvalidArgument(f"{place.path} has no field {short(name)}: it has {', '.join(sorted(known))}")
    for name in required:
        if name not in given:
            raise InvalidArgument(f"{place.path} lacks its field {name}")
