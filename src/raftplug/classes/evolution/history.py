"""Records past class changes in a state's interface, to detect renames.

A code change that adds `accounts`, and a later one that drops `balances`, are each harmless.  Together they may be a
rename that never moved the values.  `losses.py` can reject that only if the state records when each name was added and
removed.

A *place* is where values are stored: "Row.note" for a field, and ".balance" for an attribute of the root object.
The history is kept under two keys of the interface.  Schemas before protocol 5 have neither key.  `schemas.py` lists
the other keys; "shape" is present once the state has had a schema.

usage    describes the code that produced a schema:
         assigned  the names that its methods assign
         idle      the places that no method mentions
         migrated  the places that `migrate` mentions
         plain     by plain class, the attributes that its constructor assigns; they are places too
         flags     by Flag class, the `flag_number` of each member
         types     by place, the text of its annotation (`stored_types.py`); only from protocol 6 on
         required  by mutable attrs class, its fields without a default; from protocol 6 on, and omitted if empty
         aliases   by Enum, the member that each alias refers to; from protocol 6 on, and omitted if empty
history  describes the state's past:
         since     for each place, the sequence number of the code change that added it; 0 if it was always there
         moved     the places that a `migrate` has mentioned
         dropped   the places that code changes, other than rollbacks, have removed since the last upgrade
         earlier   the `identity` of the last few schemas, to distinguish a rollback from a new code change
         retyped   checksums of the last few values of "types" in this version, for the same purpose
         awaited   while a later version is not in effect yet: its number, and the places that its `migrate` mentions
"""

from __future__ import annotations

import enum
from typing import Any, Final
from zlib import crc32

from raftplug.classes.evolution.plain import constructed_attributes, is_plain, required_attrs_fields
from raftplug.classes.evolution.usage import Usage
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET
from raftplug.typed.types import Types

Interface = dict[str, Any]

USAGE: Final = "usage"
HISTORY: Final = "history"
MACHINE_OWNER: Final = ""
"""The class name that a place uses for the root object: empty, as in ".balance"."""
_PLAIN_INTEGERS: Final = range(-(1 << 63), 1 << 64)
_MAX_EARLIER: Final = 8  # A rollback is recognized if it returns to one of this many previous schemas.


def place_of(owner: str, field: str) -> str:
    """Return the place of a field of the class `owner`, such as "Row.note".

    Interfaces list pydantic private attributes with a "~" prefix, which is removed here.
    """
    return f"{owner}.{field.removeprefix('~')}"


def owner_of(place: str) -> str:
    """Return the class name in a qualified field name: "Row" for "Row.note"."""
    return place.rpartition(".")[0]


def name_of(place: str) -> str:
    """Return the attribute or field name in a qualified name: "note" for "Row.note"."""
    return place.rpartition(".")[2]


def places_of(interface: Interface) -> list[str]:
    """Return the qualified name, such as "Row.note", of every attribute and field that an interface declares."""
    places = [place_of(MACHINE_OWNER, name) for name in interface.get("attributes", ())]
    for owner, fields in interface.get("fields", {}).items():
        places += [place_of(owner, field) for field in fields if field not in (EXTRA, PRIVATE, UNSET)]
    return places + _plain_places(plain_attributes(interface))


def plain_attributes(interface: Interface) -> dict[str, list[str]]:
    """Return, for each class without declared fields, the attributes that its constructor assigns.

    The result is empty for an interface from before protocol version 5, which did not record them.
    """
    return dict(interface.get(USAGE, {}).get("plain", {}))


def required_by_attrs(interface: Interface) -> dict[str, list[str]]:
    """Return the fields without a default of each mutable attrs class.

    The result is empty for an interface from before protocol version 6, which did not record them.
    """
    return dict(interface.get(USAGE, {}).get("required", {}))


def dropped_attrs_fields(old: Interface, new: Interface) -> dict[str, set[str]]:
    """Return, by attrs class, the fields that were required in the interface `old` and are absent from `new`."""
    return {
        name: set(required).difference(plain_attributes(new).get(name, ()), new["fields"][name])
        for name, required in required_by_attrs(old).items()
        if name in new["fields"]
    }


def _plain_places(attributes: dict[str, list[str]]) -> list[str]:
    return [place_of(owner, name) for owner, names in attributes.items() for name in names]


def described_usage(usage: Usage, interface: Interface, types: Types) -> dict[str, Any]:
    """Build an interface's "usage" entry, which records how the code uses its attributes and fields.

    The entry lists the names that methods assign, the fields that no method mentions, and the fields that `migrate`
    mentions.  It also has the attributes of classes without declared fields, and the values of `enum.Flag` members.
    """
    classes = types.classes()
    plain = {
        name: sorted(constructed_attributes(classes[name]))
        for name in sorted(interface["fields"])
        if is_plain(classes[name])
    }
    places = sorted([*places_of(interface), *_plain_places(plain)])
    flags = {}
    for name, kind in sorted(classes.items()):
        if issubclass(kind, enum.Flag):
            flags[name] = {member: flag_number(flag.value) for member, flag in kind.__members__.items()}
    return {
        "plain": plain,
        "assigned": sorted(usage.assigned),
        "idle": [place for place in places if not usage.uses(name_of(place))],
        "migrated": [place for place in places if usage.migrates(name_of(place))],
        "flags": flags,
    }


def described_classes(types: Types) -> dict[str, Any]:
    """Return further keys for an interface's "usage" entry, omitting empty ones.

    "required" has the fields without a default of each mutable attrs class.  "aliases" maps each Enum's aliases to the
    members that they refer to.
    """
    required = {}
    aliases = {}
    for name, kind in sorted(types.classes().items()):
        if fields := required_attrs_fields(kind):
            required[name] = fields
        if issubclass(kind, enum.Enum) and not issubclass(kind, enum.Flag):
            found = {alias: member.name for alias, member in kind.__members__.items() if alias != member.name}
            if found:
                aliases[name] = found
    return {key: part for key, part in [("required", required), ("aliases", aliases)] if part}


def flag_number(value: Any) -> int | str:
    """Return a Flag member's value as plain data.  A value that does not fit in 64 bits becomes a hex string."""
    if not isinstance(value, int):
        return repr(value)
    return int(value) if int(value) in _PLAIN_INTEGERS else hex(value)


def identity(interface: Interface) -> int:
    """Return a checksum of a class's version and its attribute, field, public method and property names.

    The history keeps the checksums of recent deployments, to recognize a rollback.
    """
    methods = [sorted(interface["writes"]), sorted(interface["reads"])]
    plain_places = sorted(_plain_places(plain_attributes(interface)))
    return crc32(repr([interface.get("shape"), *methods, *plain_places]).encode())


def is_rollback(old: Interface, new: Interface) -> bool:
    """Return whether changing a state's interface from `old` to `new` goes back to a recently deployed class."""
    return HISTORY in old and identity(new) != identity(old) and identity(new) in old[HISTORY]["earlier"]


def continued(old: Interface, new: Interface, is_upgrade: bool) -> Interface:
    """Return the updated "usage" and "history" entries for a state whose interface changes from `old` to `new`.

    "usage" says which names the code uses.  "history" says which code change added each place, and which places were
    dropped.  `is_upgrade` is true if the state moves to a higher class version, so that `migrate` runs.
    """
    if USAGE not in new:
        return {}
    places = sorted(places_of(new))
    had_schema = "shape" in old
    history = history_of(old) if had_schema else _first_history(places)

    since = history["since"]
    # Older interfaces did not record the attributes of classes without declared fields, so treat none of them as new.
    if USAGE not in old:
        since = dict.fromkeys(_plain_places(plain_attributes(new)), 0) | since
    this_edit = max(since.values(), default=0) + 1

    # An upgrade clears the dropped places, since `migrate` has had its chance to handle them.  A rollback adds none,
    # since what it removes is likely to come back.
    dropped: set[str] = set()
    if not is_upgrade:
        dropped.update(history["dropped"])
        if not is_rollback(old, new):
            dropped.update(since)  # All earlier places; those that remain are subtracted below.

    earlier = history["earlier"]
    if had_schema and identity(old) != identity(new):
        latest_first = dict.fromkeys([identity(old), *earlier])
        earlier = list(latest_first)[:_MAX_EARLIER]

    moved = {*history["moved"], *new[USAGE]["migrated"]}
    history = {
        "since": {place: since.get(place, this_edit) for place in places},
        "moved": sorted(moved.intersection(places)),
        "dropped": sorted(dropped.difference(places)),
        "earlier": earlier,
    }
    retyped = [] if is_upgrade else _earlier_types(old, new)
    if retyped:
        history["retyped"] = retyped
    return {USAGE: new[USAGE], HISTORY: history}


def _earlier_types(old: Interface, new: Interface) -> list[int]:
    """Return checksums of the annotation sets that a state had before the interface `new`, most recent first.

    The history stores them as "retyped", to recognize a rollback of an annotation change within one class version.
    """
    earlier: list[int] = old.get(HISTORY, {}).get("retyped", [])
    types = recorded_types(old)
    if types is None or types == recorded_types(new):
        return earlier
    return list(dict.fromkeys([_checksum_of_types(types), *earlier]))[:_MAX_EARLIER]


def recorded_types(interface: Interface) -> dict[str, str] | None:
    """Return the recorded annotation of each attribute and field, as in {"Row.note": "str"}.

    Returns None for an interface from before protocol version 6, which did not record annotations.
    """
    types: dict[str, str] | None = interface.get(USAGE, {}).get("types")
    return types


def had_types(interface: Interface, types: dict[str, str]) -> bool:
    """Return whether deploying code with the annotations `types` would be a rollback.

    That is so if the state recently had exactly these annotations, within its current class version.
    """
    return _checksum_of_types(types) in interface.get(HISTORY, {}).get("retyped", ())


def _checksum_of_types(types: dict[str, str]) -> int:
    return crc32(repr(sorted(types.items())).encode())


def awaiting(old: Interface, new: Interface, version: int) -> Interface:
    """Return the updated "history" entry for a state while the class `version` is still being rolled out.

    `old` is the state's interface, and `new` is that version's.  The entry records which attributes and fields that
    version's `migrate` mentions.  If an even later version is deployed before the state is migrated,
    `losses.lost_steps` uses the entry to check that `migrate` still has that step.
    """
    if USAGE not in new or "shape" not in old:
        return {}
    return {HISTORY: history_of(old) | {"awaited": [version, new[USAGE]["migrated"]]}}


def history_of(interface: Interface) -> dict[str, Any]:
    """Return a state's "history" entry, which says when each attribute and field was added or dropped.

    If there is none, assume that the state has always had its current attributes and fields.  That excludes the early
    fields, which belong to a class version that is still being rolled out.
    """
    if HISTORY in interface:
        return dict(interface[HISTORY])
    early: set[str] = set()
    for owner, fields in interface.get("early_fields", {}).items():
        early.update(place_of(owner, field) for field in fields)
    return _first_history([place for place in places_of(interface) if place not in early])


def _first_history(places: list[str]) -> dict[str, Any]:
    return {"since": dict.fromkeys(places, 0), "moved": [], "dropped": [], "earlier": []}
