"""Converts an operator's JSON to a value of the type that its place expects.

JSON has fewer types than Python: "1.50" may be a str or a Decimal, and an array a list, a tuple or a set.  So the place
decides (expectations.py).  Where it does not, the value is refused: a wrong type would fail some later call.
Only a tag, such as {"~str": "1.50"}, overrules the type of a stored value, and nothing overrules an annotation.

A part whose JSON equals that of the stored part is kept as it is.  So what JSON omits, such as the name of a time zone,
survives the correction of something beside it.  Errors name the place and never the value, which may be a secret.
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

from raftplug._machine.failures import stops
from raftplug._util.foreign import SECRET, short
from raftplug.classes.corrections import validation
from raftplug.classes.corrections.alignment import aligned
from raftplug.classes.corrections.expectations import Choice, Place, choices_of, class_of, sample
from raftplug.classes.corrections.scalars import SCALARS
from raftplug.classes.stored.json_forms import HIDDEN, plain_to_json
from raftplug.errors import InvalidArgument, InvalidTransition
from raftplug.typed.annotations import UNKNOWN, annotations_of
from raftplug.typed.kinds import is_model, is_text
from raftplug.typed.shapes import EXTRA, PRIVATE, VALUE, shape_of
from raftplug.typed.stored import standard
from raftplug.typed.types import FACTORIES, TAGS, Types

DEEPEST: Final = 32
"""Deeper JSON could exhaust the stack of the conversion, which would stop the replica."""

_SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_MAPPINGS: Final = (dict, defaultdict, Counter, OrderedDict)
# The tags whose content is JSON as `show` prints it.  Any other tag has the content that `Types.encode` gives it.
_PLAIN_TAGS: Final[dict[str, type]] = {
    "~none": NoneType,
    **{f"~{kind.__name__}": kind for kind in (str, int, float, bool, bytes, list, tuple, set, frozenset, dict)},
}


class Mismatch(InvalidArgument):
    """The JSON is not of the expected type at all, unlike JSON in which only a part is wrong."""

    def __init__(self, place: Place, expected: str) -> None:
        super().__init__(f"{place.path} must be {expected}")
        self.path = place.path
        self.expected = expected


class NoForm(InvalidArgument):
    """The expected class is none whose instances can be stored."""


def parse(text: str) -> Any:
    """Parse JSON without the loss of a digit or of a repeated name.  Raises ValueError."""
    try:
        return json.loads(text, parse_float=Decimal, object_pairs_hook=_without_repetitions)
    except ArithmeticError:
        raise ValueError("a number is out of range") from None


def is_deeper(data: Any, levels: int) -> bool:
    """Return whether JSON is nested more than so many levels deep."""
    if type(data) not in (dict, list):
        return False
    parts = data.values() if type(data) is dict else data
    return levels == 0 or any(is_deeper(part, levels - 1) for part in parts)


def _without_repetitions(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    for name, count in Counter(name for name, _ in pairs).items():
        if count > 1:
            raise ValueError(f"{short(name)} is given twice")
    return dict(pairs)


def _canonical(data: Any) -> str:
    """Return a text that is equal for equal JSON.  Unlike `==`, it tells 1, 1.0 and true apart."""
    return json.dumps(data, sort_keys=True, default=float)


class Converter:
    """Converts the values of one correction.

    Args:
        types: the classes that the object may store.
        uses_annotations: False if this code's annotations do not describe the stored state.
        as_is: whether JSON is stored as it is where neither an annotation nor a stored value tells its type.
    """

    def __init__(self, types: Types, uses_annotations: bool, as_is: bool) -> None:
        self._types = types
        self._uses_annotations = uses_annotations
        self._as_is = as_is

    def annotations(self, kind: type) -> dict[str, Any]:
        """Return the annotations that apply to the attributes of a class."""
        return annotations_of(kind) if self._uses_annotations else {}

    def convert(self, given: Any, place: Place) -> Any:
        """Return the value that JSON stands for in a place.  Raises InvalidArgument if there is not exactly one."""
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
        """Convert JSON to one of these types.  A tag may say to which."""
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
        """Convert tagged JSON to the type that it names, whatever is stored."""
        match next(iter(given.items())):
            case "~object", [str(name), _] if name in self._types.classes():
                return self._convert_to_one_of(given, place, [Choice(self._types.classes()[name])])
            case tag, _ if tag in _PLAIN_TAGS:
                return self._convert_to_one_of(given, place, [Choice(_PLAIN_TAGS[tag])])
        return self._unconverted(given, place)

    def _convert_as_is(self, given: Any, place: Place) -> Any:
        """Take JSON as it is.  Its parts may have tags."""
        if type(given) in (list, dict):
            return self._convert_to(Choice(type(given), (Any, Any)), given, place)
        return self._unconverted(given, place)

    def _convert_like_stored(self, given: Any, place: Place) -> Any:
        """Convert JSON to the type of the stored value, or of its neighbors."""
        try:
            return self._choose(given, place, place.stored_choices())
        except Mismatch as mismatch:
            if mismatch.path != place.path:
                raise
            advice = 'only a tag changes a type, as in {"~str": "1.50"}'
            raise InvalidArgument(f"{mismatch}, like what is stored; {advice}") from None

    def _text_of(self, stored: Any) -> str:
        """Return the canonical JSON of a stored value; an empty text if it has none, as for a cycle."""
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
        """Add the stored and declared classes that derive from an annotated one, as a defaultdict does from dict."""
        result = list(choices)
        kinds = dict.fromkeys([*map(class_of, place.examples()), *self._types.classes().values()])
        for choice in choices:
            if choice.kind is Literal:
                continue
            is_built_in = choice.kind in (*SCALARS, *_SEQUENCES, *_MAPPINGS)
            for kind in kinds:
                # A named tuple elsewhere in the state is no likely value of each place for a tuple.
                is_likely = not is_built_in or (kind is not bool and place.examples_of(kind))
                if choice.kind in kind.__mro__[1:] and is_likely:
                    result.append(Choice(kind, choice.arguments))
        return result

    def _choose(self, given: Any, place: Place, choices: list[Choice]) -> Any:
        """Convert JSON to the one of these types that it fits."""
        values: dict[type, Any] = {}  # By their classes.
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
            raise errors[0] if errors else Mismatch(place, " or ".join(dict.fromkeys(expected)))
        return self._only_value(values, given, place)

    def _only_value(self, values: dict[type, Any], given: Any, place: Place) -> Any:
        """Return the value that is meant, of those that the JSON can stand for."""
        if len(values) == 1:
            return next(iter(values.values()))
        if class_of(place.stored) in values:
            return values[class_of(place.stored)]
        if int in values and type(given) is int:
            return values[int]
        # Neighbors tell nothing about a record: a list of deposits may well get a withdrawal with the same fields.
        like_neighbors = [kind for kind in values if place.examples_of(kind) and not self._types.name_of(kind)]
        if len(like_neighbors) == 1:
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

    # Values without parts

    def _literal(self, allowed: tuple[Any, ...], given: Any, place: Place) -> Any:
        by_text = {self._text_of(value): value for value in allowed}
        if _canonical(given) not in by_text:
            raise Mismatch(place, f"one of {', '.join(by_text)}")
        return by_text[_canonical(given)]

    def _scalar(self, kind: type, given: Any, place: Place) -> Any:
        try:
            value = SCALARS[kind].read(given)
        except (ValueError, TypeError, ArithmeticError):
            raise Mismatch(place, SCALARS[kind].form) from None
        # A NaN spreads through every sum, and makes comparisons raise.
        if kind is Decimal and not value.is_finite() and all(map(Decimal.is_finite, place.examples_of(kind))):
            raise Mismatch(place, 'a finite Decimal, or have a tag as in {"~decimal": "NaN"}')
        if kind in (datetime, time):
            # Python refuses to compare a time that has a zone with one that has none.
            has_zone = {example.tzinfo is not None for example in place.examples_of(kind)}
            if has_zone and (value.tzinfo is not None) not in has_zone:
                raise Mismatch(place, f"a {kind.__name__} {'without' if value.tzinfo else 'with'} a UTC offset")
        if kind is datetime and value.tzinfo is not None:
            return _in_stored_zone(value, place)
        return value

    def _member(self, kind: Any, given: Any, place: Place) -> Any:
        if issubclass(kind, enum.Flag):
            with suppress(ValueError):
                return kind(self._scalar(int, given, place))
            raise Mismatch(place, f"the number of some flags of {kind.__name__}")
        if type(given) is not str or given not in kind.__members__:
            raise Mismatch(place, f"one of {', '.join(map(json.dumps, kind.__members__))}")
        return kind[given]

    def _stored_as(self, kind: type, name: str, given: Any, place: Place) -> Any:
        """Convert the form of a class with a `StoredAs`, such as a secret or an IP address, and load it."""
        stored_as = standard(kind) or self._types._stored[name]
        if stored_as._field == SECRET and given == HIDDEN:
            raise _hidden_secret(place)
        # Only `dump` knows the type of the form.  Without an example, `load` gets the JSON, and must check it.
        forms = tuple(map(stored_as._dumped, place.examples_of(kind)))
        form = self.convert(given, Place(place.path, validation.annotation_of_form(kind), UNKNOWN, forms))
        with _blaming(place):
            return validation.checked_url(stored_as._loaded(form))

    # Containers

    def _sequence(self, choice: Choice, given: Any, place: Place) -> Any:
        kind = choice.kind
        if type(given) is not list:
            raise Mismatch(place, "an array")
        items = [self._item(item, item_place, kind) for item, item_place in self._item_places(choice, given, place)]
        if kind is deque:
            maxlen = next((example.maxlen for example in place.examples_of(deque)), None)
            if maxlen is not None and len(items) > maxlen:
                raise Mismatch(place, f"an array of at most {maxlen} items")
            return deque(items, maxlen)
        with _blaming(place):
            return kind(items)

    def _item(self, given: Any, place: Place, container: type) -> Any:
        """Convert an item like the one whose place it takes, or else, except in a tuple, like any of its neighbors."""
        if place.stored is not UNKNOWN and container is not tuple:
            with suppress(InvalidArgument):
                return self.convert(given, place)
            place = place._replace(stored=UNKNOWN)
        return self.convert(given, place)

    def _item_places(self, choice: Choice, given: list[Any], place: Place) -> Iterator[tuple[Any, Place]]:
        """Yield each item of an array with its place."""
        examples = place.examples_of(choice.kind)
        is_fixed = choice.kind is tuple and choice.arguments and ... not in choice.arguments
        if is_fixed and len(given) != len(choice.arguments):
            raise Mismatch(place, f"an array of {len(choice.arguments)} items")
        neighbors = sample(item for example in examples for item in example)
        stored_items = list(place.stored) if class_of(place.stored) is choice.kind else []
        counterparts = self._counterparts(given, stored_items)
        # The items of a tuple differ by their position.  Those of a list move, so one is known only by its value.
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
        """Return for each item of an array the stored item with the same JSON, the one that it edits, or UNKNOWN."""
        texts = [_canonical(item) for item in given]
        counts = Counter(texts)
        by_text: dict[str, list[Any]] = defaultdict(list)
        stored_texts = [self._text_of(item) for item in stored_items]
        for text, item in zip(stored_texts, stored_items, strict=True):
            by_text[text].append(item)
        # Items of different classes may have equal JSON.  If one of those was added or removed, nothing tells which.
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
            # Dicts that serve as records have another type under each key.
            under_same_key = tuple(example[key] for example in examples if key in example)
            path = f"{place.path}[{short(plain_to_json(self._types.encode(key)))}]"
            item_place = Place(path, value_annotation, stored.get(key, UNKNOWN), under_same_key or neighbors)
            items[key] = self.convert(item, item_place)
        if kind is defaultdict:
            return defaultdict(_factory(examples, value_annotation, place), items)
        return kind(items)

    def _key(self, readings: list[Any], stored_keys: Mapping[str, Any], place: Place) -> Any:
        """Return the key that one of these JSON values stands for, the first that fits."""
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
        """Convert each field of a JSON object.  `stored` and `others` have the fields of the stored values."""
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
        shape = shape_of(kind)
        others = [_fields_of(example) for example in place.examples_of(kind)]
        stored = _fields_of(place.stored) if class_of(place.stored) is kind else {}
        known = {*shape.names, *shape.private, *self.annotations(kind), *(name for other in others for name in other)}
        if shape.has_extra and type(given) is dict:
            known.update(given)
        # A field that is left out does not get its default: that would silently reset a stored value.
        required = [name for name in shape.names if name not in self._types.hidden.get(kind, ())]
        if not shape.names:  # A plain class declares no fields.
            required = [name for name in known if all(name in other for other in others)]
        _check_names(given, known, sorted({*required, *stored} - self._optional(kind, stored)), place)
        fields = self._fields(kind, given, place, stored, others)
        if stored and not self._uses_annotations:  # The validators, too, are for what `migrate` is going to make.
            return validation.unvalidated(kind, fields, place.stored)
        return validation.validated(kind, fields, place.path, stored)

    def _optional(self, kind: type, stored: Mapping[str, Any]) -> set[str]:
        """Return the fields that may be left out.  A correction may drop the extra ones of a pydantic model."""
        shape = shape_of(kind)
        return stored.keys() - {*shape.names, *shape.private} if shape.has_extra else set()


def is_tagged(given: Any) -> bool:
    """Return whether JSON names its type, as {"~decimal": "1.50"} does."""
    if type(given) is not dict or len(given) != 1:
        return False
    (name,) = given
    return name in _PLAIN_TAGS or name in TAGS


def _in_stored_zone(value: datetime, place: Place) -> datetime:
    """Give a time the zone of the stored one, or else that of its neighbors, if that has the same offset then."""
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
    """Name the place in the error for a value that cannot be loaded, or be a key or a member of a set."""
    try:
        yield
    except (InvalidTransition, TypeError, ValueError) as error:
        if stops(error):
            raise
        raise InvalidArgument(f"{place.path}: {error}") from None


def _pairs(given: Any, place: Place) -> list[tuple[list[Any], Any]]:
    """Return the items of a mapping's JSON.  Each key is a list of its readings: "1" may also stand for 1."""
    if type(given) is list and given and all(type(pair) is list and len(pair) == 2 for pair in given):
        return [([key], item) for key, item in given]
    if type(given) is not dict:
        raise Mismatch(place, "an object")
    pairs = []
    for name, item in given.items():
        readings = [name]
        with suppress(ValueError):
            readings.append(parse(name))
        pairs.append((readings, item))
    return pairs


def _factory(examples: list[Any], value_annotation: Any, place: Place) -> Any:
    """Return the `default_factory` for a new defaultdict."""
    if examples:
        return examples[0].default_factory
    match choices_of(value_annotation):
        case [Choice(kind)] if kind in FACTORIES.values():
            return kind
    raise InvalidArgument(f"{place.path} is a defaultdict whose default is not known")


def _fields_of(record: Any) -> dict[str, Any]:
    """Return a record's fields as its JSON has them, with the extra and private ones of a pydantic model."""
    fields = shape_of(class_of(record)).read(record)
    fields = {**fields, **fields.get(EXTRA, {}), **fields.get(PRIVATE, {})}
    return {name: value for name, value in fields.items() if not name.startswith("~")}


def _check_names(given: Any, known: set[str], required: list[str], place: Place) -> None:
    """Raise unless JSON is an object with all required fields, and no unknown one."""
    if type(given) is not dict:
        raise Mismatch(place, "an object")
    for name in given:
        if name not in known:
            raise InvalidArgument(f"{place.path} has no field {short(name)}: it has {', '.join(sorted(known))}")
    for name in required:
        if name not in given:
            raise InvalidArgument(f"{place.path} lacks its field {name}")
