"""Converts the JSON arguments of a command-line call to the types in the method's annotations.

The conversion is a query.  The command then sends the converted call, so no log entry depends on an annotation.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final, Literal, is_typeddict

from raftplug import codec
from raftplug.classes import calls
from raftplug.classes.corrections.conversion import DEEPEST, Converter, NoForm, is_deeper, is_tagged
from raftplug.classes.corrections.expectations import Choice, Place
from raftplug.classes.definition import definition_of
from raftplug.errors import InvalidArgument, InvalidTransition
from raftplug.typed.annotations import UNKNOWN, resolved
from raftplug.typed.shapes import shape_of
from raftplug.typed.types import TAGS

_TAG_NAMES: Final = {"Decimal": "float", "NoneType": "none"}  # Tag names that differ from the parsed JSON's class name.
_LIKE_JSON: Final = (str, int, float, bool, list, tuple, set, frozenset, dict, Literal)


def converted_requests(kind: type, texts: list[str]) -> dict[str, Any]:
    """Answer the query that asks a node to convert JSON calls, `texts`, to the argument types of the class `kind`."""
    return {calls.CONVERTED: [_answer(kind, text) for text in texts]}


def _answer(kind: type, text: str) -> dict[str, Any]:
    """Convert one JSON request.  Return a dict with the converted "request", or with an "error".

    If an argument does not match its annotation and stays unconverted, "misfit" describes the first such argument.
    """
    misfits: list[str] = []
    try:
        request = codec.encode(_converted(kind, json.loads(text, parse_float=Decimal), misfits))
    except (InvalidArgument, InvalidTransition, RecursionError, ArithmeticError) as error:
        return {"error": str(error)}
    if misfits:
        return {"request": request, "misfit": misfits[0]}
    return {"request": request}


def _converted(kind: type, request: Any, misfits: list[str]) -> Any:
    """Return a request, given as parsed JSON, with its arguments converted for the methods of the class `kind`.

    Arguments that do not match their annotations are reported in `misfits`.  An invalid call is passed through, for the
    state machine to reject.
    """
    match request:
        case [str(name), *args]:
            positional, _ = _arguments(kind, name, args, {}, misfits)
            return [name, *positional]
        case {calls.CALL: [str(name), list(args), dict(kwargs)]}:
            return _plain(request) | {calls.CALL: [name, *_arguments(kind, name, args, kwargs, misfits)]}
        case {"call": call}:
            return _plain(request) | {"call": _converted(kind, call, misfits)}
        case {calls.ONCE: [key, seconds, call, *options]}:
            return _plain(request) | {
                calls.ONCE: [*_plain([key, seconds]), _converted(kind, call, misfits), *_plain(options)]
            }
        case {calls.ATOMICALLY: list(parts)}:
            return _plain(request) | {calls.ATOMICALLY: [_converted(kind, part, misfits) for part in parts]}
    return _plain(request)


def _arguments(
    kind: type, name: str, args: list[Any], kwargs: dict[str, Any], misfits: list[str]
) -> tuple[list[Any], dict[str, Any]]:
    """Convert the JSON arguments of a call of `kind`'s method `name`, and return them encoded as (args, kwargs).

    An argument that does not match its annotation is reported in `misfits` if it can still be sent unconverted.
    Otherwise InvalidArgument is raised.
    """
    definition = definition_of(kind)
    signature = definition.writes.get(name) or definition.reads.get(name) or inspect.Signature()
    parameters = signature.parameters.values()
    by_position = [parameter for parameter in parameters if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD]
    by_kind = {parameter.kind: parameter for parameter in parameters}
    converter = _ArgumentConverter(definition.types, uses_annotations=True, as_is=True)
    tolerant = _TolerantConverter(definition.types, uses_annotations=True, as_is=True)

    def encoded(given: Any, parameter: inspect.Parameter | None) -> Any:
        # Accept None if it is the default, whatever the annotation says: `note: str = None` is common.
        if parameter is None or given is parameter.default is None:
            return _plain(given)
        place = Place(f"{name}: {parameter.name}", _annotation(kind, name, parameter))
        if not is_deeper(given, DEEPEST):
            try:
                return definition.types.encode(converter.convert(given, place))
            except InvalidArgument as error:
                if is_tagged(given):
                    raise
                try:
                    value = tolerant.convert(given, place)
                except InvalidArgument as lasting:
                    raise InvalidArgument(_refusal(lasting, given, parameter.name)) from None
                misfits.append(str(error))
                return definition.types.encode(value)
        if place.annotation not in (UNKNOWN, Any, dict, list):
            misfits.append(f"{place.path} is nested more than {DEEPEST} levels deep")
        return _plain(given)

    positional = [encoded(given, parameter) for given, parameter in zip(args, by_position, strict=False)]
    positional += [encoded(given, by_kind.get(inspect.Parameter.VAR_POSITIONAL)) for given in args[len(by_position) :]]
    others = by_kind.get(inspect.Parameter.VAR_KEYWORD)
    return positional, {key: encoded(given, signature.parameters.get(key, others)) for key, given in kwargs.items()}


def _refusal(error: InvalidArgument, given: Any, parameter: str) -> str:
    tag = _TAG_NAMES.get(type(given).__name__, type(given).__name__)
    return f'{error}; to send {parameter} as it is, write {{"~{tag}": VALUE}}'


def _annotation(kind: type, method: str, parameter: inspect.Parameter) -> Any:
    if parameter.annotation is parameter.empty:
        return UNKNOWN
    module_names = getattr(inspect.unwrap(getattr(kind, method)), "__globals__", {})
    return resolved(parameter.annotation, definition_of(kind).types.classes() | module_names)


def _plain(given: Any) -> Any:
    """Return parsed JSON with its Decimal numbers converted to floats."""
    return json.loads(json.dumps(given, default=float))


class _ArgumentConverter(Converter):
    """Converts a JSON argument of a call to its parameter's annotated type.

    This differs from `Converter` in two ways.  An argument has no stored value to overwrite, and it may also be given
    in the encoding that a proxy uses.
    """

    def convert(self, given: Any, place: Place) -> Any:
        """Convert JSON to the type that its tag names, as in {"~decimal": "1.50"}, or else to the annotated type."""
        if is_tagged(given):
            return self._tagged(given, place)
        try:
            return super().convert(given, place)
        # The annotation is abstract, such as Hashable or a Protocol, so there is no class to convert to.
        except NoForm:
            return self._unconverted(given, place)

    def _tagged(self, given: dict[str, Any], place: Place) -> Any:
        """Convert tagged JSON, such as {"~decimal": "1.50"}, to the tag's type, even if the annotation disagrees."""
        (tag,) = given
        if tag in TAGS and tag != "~object":
            # First try the encoding that a proxy uses.  If that fails, try the format that `raftplug show` prints.
            with suppress(InvalidTransition):
                return self._unconverted(given, place)
        with suppress(InvalidArgument):
            value = super().convert(given, place)
            has_become_key = isinstance(value, dict) and value.keys() == given.keys()
            if tag not in TAGS or not has_become_key:
                return value
        if tag == "~object":
            return self._unconverted(given, place)
        return self._convert_to_named(given, Place(place.path, UNKNOWN))

    def _unconverted(self, given: Any, place: Place) -> Any:
        return self._types.decode(_plain(given), self._types.known() if type(given) in (list, dict) else None)

    def _only_value(self, values: dict[type, Any], given: Any, place: Place) -> Any:
        """Choose among several successful conversions, `values`, preferring the type that the JSON itself has."""
        own_type = float if type(given) is Decimal else type(given)
        return values[own_type] if own_type in values else super()._only_value(values, given, place)

    def _member(self, kind: Any, given: Any, place: Place) -> Any:
        """Convert an Enum member by name, or by value if members equal their values, as those of a StrEnum do."""
        if issubclass(kind, str | int) and type(given) in (str, int):
            with suppress(ValueError):
                return kind[given] if given in kind.__members__ else kind(given)
        return super()._member(kind, given, place)

    def _scalar(self, kind: type, given: Any, place: Place) -> Any:
        """Also accept a bare NaN or Infinity for a float.  Only those are parsed as floats and not as Decimals."""
        return given if kind is type(given) is float else super()._scalar(kind, given, place)

    def _fields(self, kind: type, given: Any, place: Place, stored: Mapping[str, Any], others: list[Any]) -> Any:
        """Accept None for a field whose default is None, whatever its annotation says, as for a parameter."""
        defaults = {} if is_typeddict(kind) else shape_of(kind).defaults({})
        nulls = {name for name, item in given.items() if item is defaults.get(name, UNKNOWN) is None}
        rest = {name: item for name, item in given.items() if name not in nulls}
        return dict.fromkeys(given) | super()._fields(kind, rest, place, stored, others)

    def _optional(self, kind: type, stored: Any) -> set[str]:
        return set(shape_of(kind).defaults({}))


class _TolerantConverter(_ArgumentConverter):
    """Leaves values that do not match their annotation unconverted, as Python and proxies do, and converts the rest.

    It still rejects a value that cannot become the expected Decimal, date or other class.  Such a value is most likely
    a typo, and would be stored as a string among properly converted values.
    """

    def _choose(self, given: Any, place: Place, choices: list[Choice]) -> Any:
        """Convert JSON to one of the types in `choices`.

        If none fits, leave the value unconverted when that is plausible, as for None or where a JSON type is expected.
        Otherwise raise `_Unconvertible`, since a value that cannot become a Decimal or a date is probably a typo.
        """
        try:
            return super()._choose(given, place, choices)
        except _Unconvertible:  # Raised for a nested value.
            raise
        except InvalidArgument as error:
            takes_json = any(choice.kind in _LIKE_JSON or is_typeddict(choice.kind) for choice in choices)
            if given is None or takes_json or isinstance(error, NoForm):
                return self._unconverted(given, place)
            raise _Unconvertible(str(error)) from None


class _Unconvertible(InvalidArgument):
    """The JSON cannot be converted to the class that is expected at its location."""
