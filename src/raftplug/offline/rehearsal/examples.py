"""Describes stored values (classes/stored/values.py) for a rehearsal: types, and short examples without secrets."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cached_property
from itertools import islice
from typing import Any, Final

from raftplug.classes.machine import END_OF_STEP
from raftplug.classes.stored.json_forms import HIDDEN, to_json, visible_fields
from raftplug.classes.stored.values import Body, BodyDecoder, Instance, Pairs, Scalar, Secret
from raftplug.classes.tracking.containers import TRACKED
from raftplug.typed.shapes import VALUE

CONTAINERS: Final = (list, Pairs, Instance)
_SETS: Final = ("~set", "~frozenset")
_CUT: Final = "..."
_MAX_ITEMS: Final = 4
_MAX_LEVELS: Final = 2
MOST_CHARACTERS: Final = 80
_TYPE_NAMES: Final = {"~decimal": "Decimal", "~uuid": "UUID", "Pairs": "dict", "NoneType": "None", "Secret": "secret"}
_MIN_PART_LENGTH: Final = 4  # Shorter strings and numbers occur in many secrets by chance.
_DIGITS: Final = re.compile(rf"\d{{{_MIN_PART_LENGTH},}}")
# Splits a failed migration's message into the prefix with the exception's class, the exception's text, and the source
# line.
_FAILURE: Final = re.compile(r"(.*? failed, and changed nothing: \w*)(.*?)( \(at [^()]*\))?", re.DOTALL)


class EnumDecoder(BodyDecoder):
    """A decoder that preserves the classes of Enum members, sequences and sets.

    An export would reduce an Enum member to a str, and a sequence or set to a list.
    """

    def __init__(self, pieces: Iterable[bytes] = ()) -> None:
        super().__init__(pieces)
        # For each list in the current body that stands for another container class, maps its `id` to that class's tag.
        self._tags: dict[int, str] = {}

    def next_body(self) -> Body:
        self._tags.clear()
        return super().next_body()

    def _new_object(self, kind: str | int) -> Any:
        made = super()._new_object(kind)
        if isinstance(kind, int) and type(made) is list and (container := list(TRACKED)[kind]) is not list:
            self._tags[id(made)] = f"~{container.__name__}"
        return made

    def _value(self, form: dict[Any, Any]) -> Any:
        if len(form) == 1 and "~enum" in form:
            return Instance(form["~enum"][0], {VALUE: self._member(form["~enum"])})
        value = super()._value(form)
        if type(value) is not list:
            return value
        (marker,) = form
        tag = marker if marker in ("~frozenset", "~tuple") else self._tags.get(id(value))
        return value if tag is None else Instance(tag, {VALUE: value})


def is_set(value: Any) -> bool:
    """Return whether `EnumDecoder` has marked a value as a set."""
    return type(value) is Instance and value.class_name in _SETS


def type_of(value: Any) -> str:
    """Return the name of a value's type."""
    if type(value) is Instance:
        return value.class_name.removeprefix("~")
    name = value.tag if type(value) is Scalar else type(value).__name__
    return _TYPE_NAMES.get(name, name.removeprefix("~"))


def unwrapped(value: Any) -> Any:
    """Return the stored form of an Enum member, a str subclass or a class with `StoredAs`; else `value` itself."""
    if type(value) is Instance and len(value.fields) == 1:
        return value.fields.get(VALUE, value)
    return value


class Examples:
    """Turns the values of one object into short examples without secrets, given its state before and after a change.

    A migration may wrap a password in a secret or unwrap it, possibly under a different name.  So a value that is a
    secret in either state is hidden wherever it occurs, as is any string that contains a secret or is part of one.

    A migration may also hash or encode the password, and there is no way to tell which value a secret was computed
    from.  So if the code change alters the object's secrets, all of the object's strings are hidden.
    """

    def __init__(self, before: Instance, after: Instance) -> None:
        self._states = before, after
        self._hidden_keys: dict[str, bool] = {}

    def of(self, value: Any) -> Any:
        """Return a value as JSON data of bounded size, with secrets hidden."""
        return to_json(self._shortened(value, _MAX_LEVELS))

    def hides_key(self, key: str) -> bool:
        """Return whether a dict key may reveal a secret.  The result is cached, since records repeat their keys."""
        if key not in self._hidden_keys:
            self._hidden_keys[key] = self.of(key) == HIDDEN
        return self._hidden_keys[key]

    def is_secret(self, scalar: Any) -> bool:
        """Return whether a scalar is a secret, equals a secret, or is a number contained in a changed secret."""
        if type(scalar) is Secret:
            return True
        return bool(self._secrets) and (_text(scalar) in self._secrets or _text(scalar) in self._changed_numbers)

    def _shortened(self, value: Any, levels: int) -> Any:
        value = unwrapped(value)
        if type(value) not in CONTAINERS:
            return self._shortened_scalar(value)
        if not levels:
            return _CUT
        if type(value) is list:
            items = [self._shortened(item, levels - 1) for item in value[:_MAX_ITEMS]]
            return [*items, _CUT] if len(value) > _MAX_ITEMS else items
        pairs = value.items if type(value) is Pairs else visible_fields(value).items()
        shown = Pairs([])
        for key, item in islice(pairs, _MAX_ITEMS):
            shown.items.append((self._shortened(key, levels - 1), self._shortened(item, levels - 1)))
        if len(pairs) > _MAX_ITEMS:
            shown.items.append((_CUT, _CUT))
        return shown

    def _shortened_scalar(self, scalar: Any) -> Any:
        if self.is_secret(scalar):
            return HIDDEN
        text = _text(scalar)
        if type(scalar) in (str, bytes) and text and (self._changed_secrets or self._overlaps_secret(text)):
            return HIDDEN
        return scalar if len(text) <= MOST_CHARACTERS else text[:MOST_CHARACTERS] + _CUT

    def _overlaps_secret(self, text: str) -> bool:
        """Return whether the displayed prefix of a string contains a secret, as a URL may, or is part of a secret."""
        for secret in map(str.casefold, self._secrets):
            shown = text[: MOST_CHARACTERS + len(secret)].casefold()
            if secret in shown or (len(shown) >= _MIN_PART_LENGTH and shown in secret):
                return True
        return False

    @cached_property
    def _secrets_by_state(self) -> list[set[str]]:
        return [_secrets_in(state) for state in self._states]

    @cached_property
    def _secrets(self) -> set[str]:
        before, after = self._secrets_by_state
        return before | after

    @cached_property
    def _changed_secrets(self) -> set[str]:
        before, after = self._secrets_by_state
        return before ^ after

    @cached_property
    def _changed_numbers(self) -> set[str]:
        """The long numbers within changed secrets, such as the PIN in "v1:4711"."""
        return {digits.lstrip("0") for secret in self._changed_secrets for digits in _DIGITS.findall(secret)}


def with_timers(body: Body) -> Instance:
    """Combine an object's attributes and timers into one value, since a secret may occur only in a timer argument."""
    return Instance("", {"attributes": body.subject, "timers": body.timers})


def without_secrets(failure: str, state: Instance) -> str:
    """Return a failed migration's message, with the text of the user's exception hidden if the object has a secret.

    The exception may quote the secret in any form, as errors from `int` and `bytes.decode` do.  The exception's class
    and source line are kept.
    """
    parts = _FAILURE.fullmatch(failure)
    if parts is None or not _secrets_in(state):
        return failure
    beginning, text, line = parts.groups("")
    is_own_check = line == f" (at {END_OF_STEP})"
    quotes_only_names = beginning.endswith((" AttributeError", " NameError"))
    if is_own_check or quotes_only_names or not text:
        return failure
    return f"{beginning}: [text hidden, since the object has a secret]{line}"


def _secrets_in(state: Instance) -> set[str]:
    """Return the string form of every scalar that is inside a secret."""
    found = set()
    visited = set()
    pending: list[tuple[Any, bool]] = [(state, False)]
    while pending:
        value, is_within_secret = pending.pop()
        if type(value) is Secret:
            pending.append((value.value, True))
        elif type(value) not in CONTAINERS:
            if is_within_secret:
                found.add(_text(value))
        elif id(value) not in visited:
            visited.add(id(value))
            pending += [(part, is_within_secret) for part in _parts(value)]
    return found - {""}


def _parts(container: Any) -> Any:
    if type(container) is Pairs:
        return (part for pair in container.items for part in pair)
    return container.fields.values() if type(container) is Instance else container


def _text(scalar: Any) -> str:
    return scalar.decode(errors="replace") if type(scalar) is bytes else str(to_json(scalar))
