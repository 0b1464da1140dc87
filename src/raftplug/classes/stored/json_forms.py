"""Converts stored values (values.py) to JSON that DuckDB, pandas and jq can read directly.

The output has no type tags, and loses no precision.  Those tools parse a JSON number as a float or a 64-bit integer, so
a number that fits neither is written as a string.  NaN is also a string, because a sum would silently skip a null.

JSON is a tree, but a state is a graph.  A shared container is written out in full wherever it occurs, so aggregates see
the same data as the methods do.  Only a container nested inside itself becomes a reference: {"$ref": "#/its/path"}.  If
the tree would be much larger than the state, or too deep for those tools, the value is written in *linked* form
instead: each container appears only once, and containers nested too deeply move to a list under the key "~deep".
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
"""The placeholder that is written instead of a secret."""

_REFERENCE: Final = "$ref"
_DEEP: Final = "~deep"
_DEEPEST: Final = 100
# A tree may repeat this many items of shared containers, plus `_REPEATS_PER_CONTAINER` for each distinct container.
_FREE_REPEATS: Final = 1_000_000
_REPEATS_PER_CONTAINER: Final = 100
_CHARACTERS_PER_ITEM: Final = 64  # A long string counts as several items.
_INT64: Final = range(-(1 << 63), 1 << 63)
_BOOKKEEPING: Final = frozenset({UNSET, EXTRA, PRIVATE, "_attrs_cached_hash"})

_Path = tuple[str | int, ...]


def to_json(value: Any, secrets: bool = False, zones: dict[str, str] | None = None) -> Any:
    """Convert a stored value to data that `json.dumps` accepts.  Secrets become `HIDDEN` unless `secrets` is true.

    `zones` receives the text of each datetime whose time zone has a name, with that name.
    """
    try:
        return _TreeWriter(secrets, zones).write(value, ())
    except _Tangled:
        return _LinkedWriter(secrets, zones).write_all(value)


def plain_to_json(plain: Any, secrets: bool = False) -> Any:
    """Return the JSON data for a value that `Types.encode` has encoded; see `to_json`."""
    return to_json(from_plain(plain), secrets)


class _Tangled(Exception):
    """A value is nested too deeply, or has too much sharing, to be written as a tree."""


class _Writer:
    """Converts one value to JSON data.  Subclasses implement `_container` to handle shared and deep containers."""

    def __init__(self, secrets: bool, zones: dict[str, str] | None) -> None:
        self._shows_secrets = secrets
        self._zones = zones

    def write(self, value: Any, path: _Path) -> Any:
        """Return the JSON data for `value`.  `path` is the value's location in the output."""
        kind = type(value)
        if kind is str or kind is bool or value is None:
            return value
        if kind is int:
            return _integer(value)
        if kind is float:
            return value if math.isfinite(value) else json.dumps(value)
        if kind is Scalar:
            if value.tag == "~datetime" and type(value.plain) is not str and self._zones is not None:
                text, _, zone, _ = value.plain
                if zone:
                    self._zones[text] = zone
            return _SCALAR_FORMS[value.tag](value.plain)
        if kind is bytes:
            return {"base64": base64.b64encode(value).decode()}
        if kind is Secret:
            return self.write(value.value, path) if self._shows_secrets else HIDDEN
        return self._container(value, path)

    def _container(self, container: Any, path: _Path) -> Any:
        raise NotImplementedError

    def _content(self, container: Any, path: _Path) -> Any:
        """Return the JSON data for a list, dict (`Pairs`) or object, whose location in the output is `path`."""
        if type(container) is list:
            return [self.write(item, (*path, position)) for position, item in enumerate(container)]
        if type(container) is Pairs:
            return self._mapping(container.items, path)
        fields = visible_fields(container)
        # Unwrap an object that is stored as a single value: a subclass of str, or a class with a custom stored form.
        if len(fields) == 1 and VALUE in fields:
            return self.write(fields[VALUE], path)
        return {name: self.write(value, (*path, name)) for name, value in fields.items()}

    def _mapping(self, items: list[tuple[Any, Any]], path: _Path) -> Any:
        """Return a JSON object, or a list of pairs if two keys convert to the same string, as 1 and "1" do."""
        names = [key if type(key) is str else self._key_text(key) for key, _ in items]
        if len(set(names)) == len(names):
            return {name: self.write(value, (*path, name)) for name, (_, value) in zip(names, items, strict=True)}
        pairs = []
        for position, (key, value) in enumerate(items):
            pairs.append([self.write(key, (*path, position, 0)), self.write(value, (*path, position, 1))])
        return pairs

    def _key_text(self, key: Any) -> str:
        form = to_json(key, self._shows_secrets, self._zones)
        return form if type(form) is str else json.dumps(form)


class _TreeWriter(_Writer):
    """Repeats a shared container wherever it occurs.  Raises `_Tangled` if the output gets too large or too deep."""

    def __init__(self, secrets: bool, zones: dict[str, str] | None) -> None:
        super().__init__(secrets, zones)
        # Maps the id of each container that encloses the current value to its path in the output.  This detects cycles.
        self._ancestors: dict[int, _Path] = {}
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
    """Writes each container once, and writes a reference to it wherever else it occurs."""

    def __init__(self, secrets: bool, zones: dict[str, str] | None) -> None:
        super().__init__(secrets, zones)
        self._places: dict[int, _Path] = {}  # The path at which each container is written, by id.
        self._deep: list[Any] = []

    def write_all(self, value: Any) -> Any:
        """Return the JSON data for `value`, with any containers that are nested too deeply listed under "~deep"."""
        root = self.write(value, ())
        deep = []
        for position, container in enumerate(self._deep):  # The list grows during the loop.
            deep.append(self._content(container, (_DEEP, position)))
        if not deep:
            return root
        # A list cannot hold the key "~deep", so convert it to an object keyed by index.  The paths in references, such
        # as "#/0", remain valid.
        if type(root) is list:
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
    """Return how much writing another copy of a shared `container` counts against the limit on repeated output.

    Each direct item counts once, and long strings count extra.  The contents of nested containers are not included.
    """
    items = container
    if type(container) is Instance:
        items = container.fields.values()
    elif type(container) is Pairs:
        items = [part for pair in container.items for part in pair]
    characters = sum(len(item) for item in items if type(item) in (str, bytes))
    return 1 + len(items) + characters // _CHARACTERS_PER_ITEM


def _reference(path: _Path) -> dict[str, str]:
    """Return a reference to `path`, as a JSON Pointer (RFC 6901)."""
    steps = [str(step).replace("~", "~0").replace("/", "~1") for step in path]
    return {_REFERENCE: "/".join(["#", *steps])}


def visible_fields(instance: Instance) -> dict[str, Any]:
    """Return the fields as user code sees them: a model's extra and private fields are merged with the others."""
    fields = instance.fields
    if _BOOKKEEPING.isdisjoint(fields):
        return fields
    visible = {name: value for name, value in fields.items() if name not in _BOOKKEEPING}
    for holder in (EXTRA, PRIVATE):
        if holder in fields:
            visible.update(fields[holder].items)
    return visible


def _integer(number: int) -> int | str:
    """Return `number` itself if it fits in 64 bits, and otherwise as a string, so that no digits are lost."""
    # Convert via Decimal, because `str` rejects an int with more than 4,300 digits.
    return number if number in _INT64 else str(Decimal(number))


def _clock(plain: Any) -> Any:
    """Return the ISO 8601 string of a stored datetime or time.

    `plain` is that string, or a list of the string and details such as the time zone's name, which are dropped.
    """
    return plain if type(plain) is str else plain[0]


def _duration(plain: list[int]) -> float | str:
    """Return a timedelta in seconds: as a float, or as a string if a float would lose microseconds."""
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
