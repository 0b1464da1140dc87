"""Turns stored values (values.py) into JSON that DuckDB, pandas and jq read without help.

The forms have no tags, and lose no digit.  Those readers turn a JSON number into a float or a 64-bit integer, so a
number that neither can hold is written as a string.  So is NaN, since a sum would silently skip a null.

JSON is a tree, and a state is a graph.  A shared container is written in full at each place, so that a total sees it
as the methods do.  Only a container that lies within itself becomes a reference, {"$ref": "#/its/path"}.  If that tree
would be far larger than the state, or too deep for the readers, the value is written in a *linked* form instead: each
container appears once, and those that lie too deep move to a list under the key "~deep".
"""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from typing import Any, Final

from raftplug.classes.stored.values import Instance, Pairs, Scalar, Secret, from_plain
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET, VALUE

HIDDEN: Final = "**********"
"""Stands for a secret."""

_REFERENCE: Final = "$ref"
_DEEP: Final = "~deep"
_DEEPEST: Final = 100
# A tree may repeat so many items of shared containers, and `_REPEATS_PER_CONTAINER` more for each that is stored.
_FREE_REPEATS: Final = 1_000_000
_REPEATS_PER_CONTAINER: Final = 100
_CHARACTERS_PER_ITEM: Final = 64  # A long text counts as several items.
_INT64: Final = range(-(1 << 63), 1 << 63)
_BOOKKEEPING: Final = frozenset({UNSET, EXTRA, PRIVATE, "_attrs_cached_hash"})

_Path = tuple[str | int, ...]


def to_json(value: Any, secrets: bool = False) -> Any:
    """Return a value as the data that `json.dumps` takes.  Secrets are `HIDDEN`, unless `secrets` asks for them."""
    try:
        return _TreeWriter(secrets).write(value, ())
    except _Tangled:
        return _LinkedWriter(secrets).write_all(value)


def plain_to_json(plain: Any, secrets: bool = False) -> Any:
    """Return the JSON data for a value that `Types.encode` has encoded; see `to_json`."""
    return to_json(from_plain(plain), secrets)


class _Tangled(Exception):
    """A value is too deep or too much shared to be written as a tree."""


class _Writer:
    """Writes one value.  A subclass decides in `_container` what becomes of shared and deep containers."""

    def __init__(self, secrets: bool) -> None:
        self._shows_secrets = secrets

    def write(self, value: Any, path: _Path) -> Any:
        """Return the JSON data for a value that has this place in the result."""
        kind = type(value)
        if kind is str or kind is bool or value is None:
            return value
        if kind is int:
            return _integer(value)
        if kind is float:
            return value if math.isfinite(value) else json.dumps(value)
        if kind is Scalar:
            return _SCALAR_FORMS[value.tag](value.plain)
        if kind is bytes:
            return {"base64": base64.b64encode(value).decode()}
        if kind is Secret:
            return self.write(value.value, path) if self._shows_secrets else HIDDEN
        return self._container(value, path)

    def _container(self, container: Any, path: _Path) -> Any:
        raise NotImplementedError

    def _content(self, container: Any, path: _Path) -> Any:
        if type(container) is list:
            return [self.write(item, (*path, position)) for position, item in enumerate(container)]
        if type(container) is Pairs:
            return self._mapping(container.items, path)
        fields = visible_fields(container)
        if len(fields) == 1 and VALUE in fields:  # A subclass of str, or a class with a `StoredAs`.
            return self.write(fields[VALUE], path)
        return {name: self.write(value, (*path, name)) for name, value in fields.items()}

    def _mapping(self, items: list[tuple[Any, Any]], path: _Path) -> Any:
        """Return a JSON object; or a list of pairs if two keys have the same text, as 1 and "1" do."""
        names = [key if type(key) is str else self._key_text(key) for key, _ in items]
        if len(set(names)) == len(names):
            return {name: self.write(value, (*path, name)) for name, (_, value) in zip(names, items, strict=True)}
        pairs = []
        for position, (key, value) in enumerate(items):
            pairs.append([self.write(key, (*path, position, 0)), self.write(value, (*path, position, 1))])
        return pairs

    def _key_text(self, key: Any) -> str:
        form = to_json(key, self._shows_secrets)
        return form if type(form) is str else json.dumps(form)


class _TreeWriter(_Writer):
    """Writes a shared container wherever it occurs, and raises `_Tangled` if that gets out of hand."""

    def __init__(self, secrets: bool) -> None:
        super().__init__(secrets)
        self._ancestors: dict[int, _Path] = {}  # The containers that are being written, by id.
        self._written: set[int] = set()
        self._repeats_left = _FREE_REPEATS

    def _container(self, container: Any, path: _Path) -> Any:
        identity = id(container)
        if identity in self._ancestors:
            return _reference(self._ancestors[identity])
        if identity in self._written:
            self._repeats_left -= _weight(container)
        else:
            self._written.add(identity)
            self._repeats_left += _REPEATS_PER_CONTAINER
        if self._repeats_left < 0 or len(path) > _DEEPEST:
            raise _Tangled
        self._ancestors[identity] = path
        content = self._content(container, path)
        del self._ancestors[identity]
        return content


class _LinkedWriter(_Writer):
    """Writes each container once, and refers to that place wherever else it occurs."""

    def __init__(self, secrets: bool) -> None:
        super().__init__(secrets)
        self._places: dict[int, _Path] = {}  # By the id of a container.
        self._deep: list[Any] = []

    def write_all(self, value: Any) -> Any:
        """Return the JSON data for a value, with the containers that lie too deep in it."""
        root = self.write(value, ())
        deep = []
        for position, container in enumerate(self._deep):  # It grows meanwhile.
            deep.append(self._content(container, (_DEEP, position)))
        if not deep:
            return root
        if type(root) is list:  # An object with the positions as its keys has the same paths.
            root = {str(position): item for position, item in enumerate(root)}
        return {**root, _DEEP: deep}

    def _container(self, container: Any, path: _Path) -> Any:
        identity = id(container)
        if identity not in self._places:
            if len(path) <= _DEEPEST:
                self._places[identity] = path
                return self._content(container, path)
            self._places[identity] = (_DEEP, len(self._deep))
            self._deep.append(container)
        return _reference(self._places[identity])


def _weight(container: Any) -> int:
    """Return how many items it costs to write a container again, without the containers in it."""
    items = container
    if type(container) is Instance:
        items = container.fields.values()
    elif type(container) is Pairs:
        items = [part for pair in container.items for part in pair]
    characters = sum(len(item) for item in items if type(item) in (str, bytes))
    return 1 + len(items) + characters // _CHARACTERS_PER_ITEM


def _reference(path: _Path) -> dict[str, str]:
    """Return a reference to a place, as a JSON Pointer (RFC 6901)."""
    steps = [str(step).replace("~", "~0").replace("/", "~1") for step in path]
    return {_REFERENCE: "/".join(["#", *steps])}


def visible_fields(instance: Instance) -> dict[str, Any]:
    """Return the fields as the user's code sees them: a model's extra and private ones among the others."""
    fields = instance.fields
    if _BOOKKEEPING.isdisjoint(fields):
        return fields
    visible = {name: value for name, value in fields.items() if name not in _BOOKKEEPING}
    for holder in (EXTRA, PRIVATE):
        if holder in fields:
            visible.update(fields[holder].items)
    return visible


def _integer(number: int) -> int | str:
    # `str` refuses an int of more than 4,300 digits, but not a Decimal.
    return number if number in _INT64 else str(Decimal(number))


def _clock(plain: Any) -> Any:
    """Return the ISO 8601 text of a datetime or a time.  Its plain form may add the name of its zone."""
    return plain if type(plain) is str else plain[0]


def _duration(plain: list[int]) -> float | str:
    """Return the seconds of a timedelta; as a string if a float would lose microseconds."""
    microseconds = timedelta(*plain) // timedelta(microseconds=1)
    exact = Decimal(f"{microseconds}E-6")
    seconds = float(exact)
    return seconds if Decimal(repr(seconds)) == exact else str(exact)


_SCALAR_FORMS: Final[dict[str, Callable[[Any], Any]]] = {
    "~decimal": str,
    "~uuid": str,
    "~date": str,
    "~datetime": _clock,
    "~time": _clock,
    "~timedelta": _duration,
    "~int": lambda digits: _integer(int(digits, 16)),
}
