"""Finds the parts of a stored value whose type would be changed by a correction.

JSON can hide a type change: "1.50" may be a str or a Decimal.  So this module compares encoded values, whose tags name
their types.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from raftplug import codec
from raftplug.classes.stored.json_forms import plain_to_json
from raftplug.inspection.foreign import SECRET
from raftplug.typed.scalars import SCALARS

_SCALAR_NAMES: Final = {tag: kind.__name__ for kind, (tag, *_) in SCALARS.items()}
_MAPPING_NAMES: Final = {"~dict": "dict", "~counter": "Counter", "~ordereddict": "OrderedDict"}


class TypeChange(NamedTuple):
    """The path of a value, and its type names before and after a correction."""

    path: str
    before: str
    after: str


class _Outline(NamedTuple):
    """An encoded value's type name and children: `items` for a sequence or set, `pairs` for a mapping or object."""

    type_name: str
    items: Any = ()
    pairs: Any = ()


def step_to(name: str) -> str:
    """Return the path suffix for a key of a JSON object: `.name`, or `["name"]` if it is not an identifier."""
    return f".{name}" if name.isidentifier() else f"[{json.dumps(name)}]"


def type_changes(path: str, before: Any, after: Any) -> Iterator[TypeChange]:
    """Yield the type changes between two encoded values.  Adding or removing a part is not a type change."""
    old = _outline(before)
    new = _outline(after)
    if old.type_name != new.type_name:
        yield TypeChange(path, old.type_name, new.type_name)
    for position, old_item in _replaced_items(old.items, new.items):
        yield from type_changes(f"{path}[{position}]", old_item, new.items[position])
    by_key = {codec.encode(key): (key, value) for key, value in old.pairs}
    by_name = {_name_of(key): (key, value) for key, value in old.pairs}  # Also matches the old key 1 to a new "1".
    for key, value in new.pairs:
        name = _name_of(key)
        if replaced := by_key.get(codec.encode(key)) or by_name.get(name):
            old_key, old_value = replaced
            yield from type_changes(f"the key of {path}{step_to(name)}", old_key, key)
            yield from type_changes(path + step_to(name), old_value, value)


def _replaced_items(old: list[Any], new: list[Any]) -> Iterator[tuple[int, Any]]:
    """Yield (new position, old item) for each item of `new` that replaces an item of `old`."""
    if len(old) == len(new):
        yield from enumerate(old)
        return
    # The lengths differ, so positions may have shifted.  Pair the removed items with the added ones, in order.
    old_forms = {codec.encode(item) for item in old}
    new_forms = {codec.encode(item) for item in new}
    removed = [item for item in old if codec.encode(item) not in new_forms]
    added = [position for position, item in enumerate(new) if codec.encode(item) not in old_forms]
    if removed:
        for number, position in enumerate(added):
            yield position, removed[min(number, len(removed) - 1)]


def _name_of(key: Any) -> str:
    form = plain_to_json(key)
    return form if type(form) is str else json.dumps(form)


def _outline(plain: Any) -> _Outline:
    """Return the type name and children of an encoded value, in which tags such as "~tuple" mark non-JSON types."""
    if type(plain) is list:
        return _Outline("list", items=plain)
    if type(plain) is not dict:
        return _Outline("None" if plain is None else type(plain).__name__)
    match list(plain.items()):
        case [(tag, _)] if tag in _SCALAR_NAMES:
            return _Outline(_SCALAR_NAMES[tag])
        case [(("~tuple" | "~set" | "~frozenset") as tag, items)] | [("~deque" as tag, [_, items])]:
            return _Outline(tag.removeprefix("~"), items=items)
        case [(tag, pairs)] if tag in _MAPPING_NAMES:
            return _Outline(_MAPPING_NAMES[tag], pairs=pairs)
        case [("~defaultdict", [_, pairs])]:
            return _Outline("defaultdict", pairs=pairs)
        case [("~enum", [class_name, _])]:
            return _Outline(class_name)
        case [("~object", [class_name, fields])]:
            # Do not descend into a secret, such as a pydantic `Secret`: the reported paths would reveal its keys.
            return _Outline(class_name, pairs=() if SECRET in fields else fields.items())
    return _Outline("dict", pairs=plain.items())
