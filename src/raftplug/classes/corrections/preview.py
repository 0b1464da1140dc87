"""Answers the query with which a correction begins: what would change, and what the entry must say."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from raftplug import codec
from raftplug._util.foreign import short
from raftplug.classes.corrections.conversion import Converter, parse
from raftplug.classes.corrections.execution import require_attributes, revision_of, stored_attributes
from raftplug.classes.corrections.expectations import UNKNOWN, Place
from raftplug.classes.corrections.type_changes import step_to, type_changes
from raftplug.classes.stored.json_forms import HIDDEN, plain_to_json
from raftplug.classes.tracking.current import here
from raftplug.errors import InvalidArgument, InvalidTransition, UpgradePending

if TYPE_CHECKING:
    from raftplug.classes.machine import ReplicatedMachine

_DEEPEST: Final = 32  # Deeper JSON could exhaust the stack of the conversion, which would stop the replica.


def preview(machine: ReplicatedMachine, text: str, as_is: bool, shows_secrets: bool) -> dict[str, Any]:
    """Return the revision of the present object, the attributes that would change, their differences and new types.

    Args:
        machine: has the object.
        text: a JSON object with the new value of each attribute.
        as_is: for `Converter`.
        shows_secrets: whether the differences have the values of secrets.

    Raises:
        InvalidArgument: there is no such object or attribute, or a value does not fit.
        UpgradePending: the group would refuse the correction, since a member may run an earlier release.
    """
    state = machine.state
    if not state.rules.has_corrections:
        raise UpgradePending("corrections work once every member runs raftplug 0.6 or later")
    if state.version == 0:  # A member may still run the class without the base class, so the state is untracked.
        raise InvalidArgument("corrections work once the class of every member derives from raftplug.Replicated")
    if not machine.has_object():
        raise InvalidArgument(f"no object has the key {short(here.key)}")
    given = _parsed(text)
    require_attributes(state, given)
    # Before an upgrade, this code's annotations describe the state that `migrate` is going to make.
    converter = Converter(state.types, state.version == state.definition.version, as_is)
    annotations = converter.annotations(type(state.subject))
    stored = stored_attributes(state)
    changed = {}
    differences: list[dict[str, str]] = []
    new_types: list[dict[str, str]] = []
    for name, value in given.items():
        try:
            before = state.types.encode(stored[name])
            place = Place(name, annotations.get(name, UNKNOWN), stored[name])
            after = state.types.encode(converter.convert(value, place))
            if codec.encode(before) == codec.encode(after):
                continue
            state.types.decode(after, state.interface["classes"])  # The entry would be refused for the same reason.
        except InvalidTransition as error:
            raise InvalidArgument(f"{name} cannot be set: {error}") from None
        changed[name] = after
        differences += _differences(name, before, after, shows_secrets)
        new_types += [change._asdict() for change in type_changes(name, before, after)]
    return {"revision": revision_of(state), "set": changed, "differences": differences, "type_changes": new_types}


def _parsed(text: str) -> dict[str, Any]:
    try:
        given = parse(text)
    except RecursionError:
        given = UNKNOWN
    except ValueError as error:
        raise InvalidArgument(f"the attributes are not valid JSON: {error}") from None
    if given is UNKNOWN or _is_deeper(given, _DEEPEST):
        raise InvalidArgument(f"the attributes are nested more than {_DEEPEST} levels deep")
    if type(given) is not dict or not given:
        raise InvalidArgument('expected a JSON object of attributes, such as {"cents": 100}')
    return given


def _is_deeper(data: Any, levels: int) -> bool:
    if type(data) not in (dict, list):
        return False
    parts = data.values() if type(data) is dict else data
    return levels == 0 or any(_is_deeper(part, levels - 1) for part in parts)


def _differences(name: str, before: Any, after: Any, shows_secrets: bool) -> list[dict[str, str]]:
    """Return the parts in which two encoded values differ, each with its path, and its JSON before and after."""
    shown = _parts(name, plain_to_json(before, secrets=shows_secrets), plain_to_json(after, secrets=shows_secrets))
    exact = _parts(name, plain_to_json(before, secrets=True), plain_to_json(after, secrets=True))
    changed_paths = {part["path"] for part in exact if _differs(part)}
    found = []
    for part in shown:
        # A secret that has changed looks the same on both sides.  It is listed nevertheless.
        if _differs(part) or _is_changed_secret(part, changed_paths):
            found.append(part)
    if found:
        return found
    # Only a type, an order or a time zone has changed.  Show the whole value, so that no change goes unlisted.
    text_before, text_after = (json.dumps(plain_to_json(plain, secrets=shows_secrets)) for plain in (before, after))
    return [{"path": name, "before": text_before, "after": text_after}]


def _differs(part: dict[str, str]) -> bool:
    return part.get("before") != part.get("after")


def _is_changed_secret(part: dict[str, str], changed_paths: set[str]) -> bool:
    if part.get("after") != json.dumps(HIDDEN):
        return False
    inner = part["path"] + ".", part["path"] + "["  # A secret may have parts of its own.
    return part["path"] in changed_paths or any(path.startswith(inner) for path in changed_paths)


def _parts(path: str, before: Any, after: Any) -> Iterator[dict[str, str]]:
    """Yield the smallest corresponding parts of two JSON values.  A side that lacks the part is left out."""
    if type(before) is dict and type(after) is dict:
        for key in before | after:
            yield from _parts(path + step_to(key), before.get(key, UNKNOWN), after.get(key, UNKNOWN))
    elif type(before) is list and type(after) is list and len(before) == len(after):
        for position, pair in enumerate(zip(before, after, strict=True)):
            yield from _parts(f"{path}[{position}]", *pair)
    else:
        sides = {"before": before, "after": after}
        yield {"path": path} | {side: json.dumps(value) for side, value in sides.items() if value is not UNKNOWN}
