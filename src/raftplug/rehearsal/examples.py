"""Describes stored values (classes/stored/values.py) for a plan: their types, and short examples without secrets."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property
from itertools import islice
from typing import Any, Final

from raftplug.classes.stored.json_forms import HIDDEN, to_json, visible_fields
from raftplug.classes.stored.values import Body, BodyDecoder, Instance, Pairs, Scalar, Secret
from raftplug.classes.tracking.containers import TRACKED
from raftplug.typed.shapes import VALUE

CONTAINERS: Final = (list, Pairs, Instance)
_SET: Final = "~set"
_CUT: Final = "..."
_MOST_ITEMS: Final = 4
_MOST_LEVELS: Final = 2
_MOST_CHARACTERS: Final = 80
_TYPE_NAMES: Final = {"~decimal": "Decimal", "~uuid": "UUID", "Pairs": "dict", "NoneType": "None", "Secret": "secret"}


class EnumDecoder(BodyDecoder):
    """Keeps the class of an Enum's member, and marks sets.  An export does not tell them from a str and a list."""

    def __init__(self, pieces: Iterable[bytes] = ()) -> None:
        super().__init__(pieces)
        self._sets: set[int] = set()  # The ids of the present body's lists that stand for sets.

    def next_body(self) -> Body:
        self._sets.clear()
        return super().next_body()

    def _new_object(self, kind: str | int) -> Any:
        made = super()._new_object(kind)
        if isinstance(kind, int) and issubclass(list(TRACKED)[kind], set):
            self._sets.add(id(made))
        return made

    def _value(self, form: dict[Any, Any]) -> Any:
        if len(form) == 1 and "~enum" in form:
            class_name, *_, member = form["~enum"]
            return Instance(class_name, {VALUE: member})
        value = super()._value(form)
        if type(value) is list and ("~frozenset" in form or id(value) in self._sets):
            return Instance(_SET, {VALUE: value})
        return value


def is_set(value: Any) -> bool:
    """Return whether `EnumDecoder` has marked a value as a set."""
    return type(value) is Instance and value.class_name == _SET


def type_of(value: Any) -> str:
    """Return the name of a value's type.  As in an export, any sequence or set is a list."""
    if type(value) is Instance:
        return "list" if is_set(value) else value.class_name
    name = value.tag if type(value) is Scalar else type(value).__name__
    return _TYPE_NAMES.get(name, name.removeprefix("~"))


def unwrapped(value: Any) -> Any:
    """Return the stored form of an Enum's member, a subclass of str or a class with a `StoredAs`; else the value."""
    if type(value) is Instance and len(value.fields) == 1:
        return value.fields.get(VALUE, value)
    return value


class Examples:
    """Shortens the values of one object, given its states before and after an edit.

    A migration may wrap a password in a secret, or unwrap it, also under another name.  So a value is hidden wherever
    it occurs if it is a secret in either state.
    """

    def __init__(self, *states: Instance) -> None:
        self._states = states

    def of(self, value: Any) -> Any:
        """Return JSON data of a bounded size."""
        return to_json(self._shortened(value, _MOST_LEVELS))

    def is_secret(self, scalar: Any) -> bool:
        """Return whether a value that is no container is a secret, or equals one."""
        return type(scalar) is Secret or (bool(self._secrets) and _text(scalar) in self._secrets)

    def _shortened(self, value: Any, levels: int) -> Any:
        value = unwrapped(value)
        if type(value) not in CONTAINERS:
            return self._shortened_scalar(value)
        if not levels:
            return _CUT
        if type(value) is list:
            items = [self._shortened(item, levels - 1) for item in value[:_MOST_ITEMS]]
            return [*items, _CUT] if len(value) > _MOST_ITEMS else items
        pairs = value.items if type(value) is Pairs else visible_fields(value).items()
        shown = Pairs([])
        for key, item in islice(pairs, _MOST_ITEMS):
            shown.items.append((self._shortened(key, levels - 1), self._shortened(item, levels - 1)))
        if len(pairs) > _MOST_ITEMS:
            shown.items.append((_CUT, _CUT))
        return shown

    def _shortened_scalar(self, scalar: Any) -> Any:
        if self.is_secret(scalar):
            return HIDDEN
        text = _text(scalar)
        if type(scalar) in (str, bytes):  # It may contain a secret, as a URL does.
            for secret in self._secrets:
                if secret in text[: _MOST_CHARACTERS + len(secret)]:
                    return HIDDEN
        return scalar if len(text) <= _MOST_CHARACTERS else text[:_MOST_CHARACTERS] + _CUT

    @cached_property
    def _secrets(self) -> set[str]:
        """The texts of all scalars within secrets."""
        found = set()
        visited = set()
        pending: list[tuple[Any, bool]] = [(state, False) for state in self._states]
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
