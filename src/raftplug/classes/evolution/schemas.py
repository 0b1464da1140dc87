"""Defines a class's schema and a state's interface.

A *schema* has everything that a class gives to a state: attributes, fields and timers, with their initial values.  A
log entry carries it as plain data, so a replica can apply it without having that code.  An *interface* is the dict in
which a state describes its class.  It is stored in snapshots and included in checksums, so all replicas must compute
the same one.

Besides the keys of `Definition.interface`, the interface of a state with a schema has these keys:

shape           the `outline` checksum of the latest schema
given           the attributes of that schema, even if its version is not in effect yet
fields          by class, the `field_names` of that schema.  Classes that only earlier schemas had stay listed, because
                an unused attribute may still hold their instances
attributes      the attributes of the version in effect
timers          maps the key of every timer that an `__init__` has given this state to whether the current `__init__`
                still sets that timer
calls           a `timer_matching.KnownTimer` for each of those timers
early, early_fields   the attributes and fields added by a version that is not in effect yet
is_ahead        whether the state has received the schema of such a version
unused          the attributes that the state has and the schema lacks
held            the methods that pending timers call and the schema lacks
usage, history  see `history.py`
superseded, has_copies   see `undeclared.py`
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple
from zlib import crc32

from raftplug import codec
from raftplug.classes.evolution import history, periodic_timers, timer_matching, undeclared
from raftplug.typed.kinds import is_model
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET, Shape, shape_of
from raftplug.typed.types import Types

Interface = dict[str, Any]
Defaults = dict[str, dict[str, bytes]]
"""Field defaults, by class name and field name.  Each is a snapshot body whose only attribute, "", is the default."""

PRIVATE_PREFIX: Final = "~_"
"""The prefix of a pydantic private attribute in `field_names`: "~", followed by the name's own leading underscore."""


class ClassSchema(NamedTuple):
    """A class's attributes, fields, timers and defaults, as plain data that a replica with any code can apply.

    Attributes:
        version, interface: the version and the interface of a new state.
        methods: the names that a timer could call.
        chain, initial: the checksum and the snapshot body of a new state.
        late: like `initial`, but with the ids that timers get when they are added to a running state; empty if
            `__init__` sets no timers.
        timer_ids: maps each timer's key to its ids in `initial` and in `late`.
        defaults: the field defaults, limited to those that are equal for all objects.
    """

    version: int
    interface: Interface
    methods: list[str]
    chain: int
    initial: bytes
    late: bytes
    timer_ids: dict[str, list[int]]
    defaults: Defaults

    def encode(self) -> bytes:
        return codec.encode([*self])

    @classmethod
    def decode(cls, data: bytes) -> ClassSchema:
        return cls(*codec.decode(data))

    def checksum(self) -> int:
        """Return a checksum of the schema's version, names, initial values and defaults.  Methods are not included."""
        defaults = sorted((name, *bodies.items()) for name, bodies in self.defaults.items())
        return crc32(repr([self.interface["shape"], self.initial, defaults]).encode())

    def is_outlined_in(self, interface: Interface) -> bool:
        """Return whether a state with this interface has the attributes, fields and timers of this schema."""
        return bool(interface.get("shape") == self.interface["shape"])

    def is_described_by(self, interface: Interface, version: int) -> bool:
        """Return whether applying this schema would change nothing in a state with this interface and class version."""
        method_keys = {"writes", "reads", history.USAGE}.intersection(self.interface)
        has_methods = all(interface.get(key) == self.interface[key] for key in method_keys)
        # A state keeps its recorded methods until it is upgraded to the schema's version, so they may differ till then.
        keeps_its_methods = version < self.version
        return self.is_outlined_in(interface) and (has_methods or keeps_its_methods)


def outline(version: int, interface: Interface) -> int:
    """Return a checksum of a class's version and the names of its attributes, fields and timers.

    Applying a schema to a state changes stored values only if their checksums differ.

    Initial values are excluded: once a state has an attribute, editing its initial value must not affect the state.
    """
    attributes = sorted(interface["attributes"])
    parts = [sorted(interface[key].items()) for key in ("classes", "fields", "required", "timers")]
    return crc32(repr([version, attributes, parts, timer_matching.identities(interface)]).encode())


def record_layouts(types: Types) -> dict[str, Shape]:
    """Return a description of each storable class's fields, by class name.  Enums and exceptions are left out."""
    classes = types.classes()
    return {name: shape_of(kind) for name, kind in classes.items() if not issubclass(kind, enum.Enum | Exception)}


def field_names(layout: Shape) -> list[str]:
    """Return the names under which instances of a class store their fields.

    A pydantic model also has keys for its never-assigned fields, its extra fields and its private attributes.  Each
    private attribute is listed too, with a "~" prefix.
    """
    names = list(layout.names)
    if is_model(layout.kind):
        names.append(UNSET)
    if layout.has_extra:
        names.append(EXTRA)
    if layout.private:
        names.append(PRIVATE)
    return names + [f"~{name}" for name in layout.private]


def fields_of(interface: Interface) -> dict[str, list[str]]:
    """Return, by class, the names of the fields that a state's objects have been given, according to its interface."""
    fields: dict[str, list[str]] | None = interface.get("fields")
    if fields:
        return fields
    # A state that has never had a schema applied has no "fields" key.  The names are spread over three other keys.
    fields = {}
    for name, declared in interface["classes"].items():
        early = interface.get("early_fields", {}).get(name, ())
        private = interface.get("private", {}).get(name, ())
        fields[name] = [*declared, *early, *(f"~{attribute}" for attribute in private)]
    return fields


def attributes_of(interface: Interface) -> set[str]:
    """Return every attribute that a state has been given.

    If the state lacks one of these, a call has deleted it, so it must not be added again.
    """
    return {*interface["attributes"], *interface.get("early", ()), *interface.get("given", ())}


def new_attributes(interface: Interface, schema: ClassSchema) -> list[str]:
    """Return the attributes of a schema that a state with this interface has never been given."""
    had = attributes_of(interface)
    return [name for name in schema.interface["attributes"] if name not in had]


def newly_declared_fields(old: Interface, schema: ClassSchema) -> dict[str, set[str]]:
    """Return, by class, the fields that a schema declares, and that `old` lists neither as declared nor as early."""
    added = {}
    for name, fields in old["classes"].items():
        early = old.get("early_fields", {}).get(name, ())
        names = set(schema.interface["classes"].get(name, ())).difference(fields, early)
        if names and name in schema.interface["fields"]:
            added[name] = names
    return added


def missing_defaults(defaults: Defaults, had: dict[str, list[str]], required: dict[str, list[str]]) -> Defaults:
    """Return the subset of a schema's defaults for the fields that stored objects may lack.

    Args:
        defaults: the schema's defaults.
        had: by class, the fields that the objects were given.  A class that is not listed has no stored objects.
        required: the fields in `had` that had no default, and that a migration may therefore have left unassigned.
    """
    missing = {}
    for name, bodies in defaults.items():
        if name not in had:
            continue
        complete = set(had[name]).difference(required.get(name, ()))
        needed = {field: body for field, body in bodies.items() if field not in complete}
        if needed:
            missing[name] = needed
    return missing


def interface_ahead(
    old: Interface, schema: ClassSchema, added: Iterable[str], held: Mapping[str, set[str]]
) -> Interface:
    """Return a state's new interface after applying the schema of a class version that is still being rolled out.

    The result still describes the old version, because callers and members with the old code rely on it.  The new
    version's attributes and fields are only listed separately, as "early".

    Args:
        old, schema: the previous interface, and the new version's schema.
        added: the attributes that the schema adds.
        held: by class, newly declared fields under whose names objects already store values.  These are not early.
    """
    new = schema.interface
    plain = history.plain_attributes(old)
    early_fields = dict(old.get("early_fields", {}))
    for name, fields in old["classes"].items():
        if name in new["fields"]:
            all_fields = {*early_fields.get(name, ()), *new["classes"][name]}
            early_fields[name] = sorted(all_fields.difference(fields, plain.get(name, ()), held.get(name, ())))
    notes = {
        "early": sorted({*old.get("early", ()), *added}),
        "early_fields": early_fields,
        "is_ahead": True,
    }
    interface = old | {"shape": new["shape"], "given": new["given"]} | history.awaiting(old, new, schema.version)
    return _annotated(interface, old, schema, notes)


def interface_described(old: Interface, schema: ClassSchema) -> Interface:
    """Return a state's new interface after applying a schema of the same version that differs only in its methods."""
    methods = {key: schema.interface[key] for key in ("writes", "reads")}
    superseded = undeclared.superseded(old, schema.interface)
    if superseded or undeclared.SUPERSEDED in old:
        old = old | {undeclared.SUPERSEDED: superseded}
    return old | methods | history.continued(old, schema.interface, is_upgrade=False)


def interface_at(old: Interface, schema: ClassSchema, keeps_ahead: bool) -> Interface:
    """Return a state's new interface after applying a schema of the class version that the state has, or moves to.

    Args:
        old: the previous interface.
        schema: the new schema.
        keeps_ahead: False if the state is being upgraded to the schema's version.  True for a code change within the
            state's version, such as rolling back a later version before it took effect.  The interface then still
            records whether the state has seen a later version ("is_ahead").
    """
    new = schema.interface
    # Keep former timers listed, so that a timer that has already run is not set again if its code is redeployed.
    timers = dict.fromkeys(old.get("timers", ()), False) | new["timers"]
    early_fields = {
        name: sorted(set(fields).difference(new["classes"][name]))
        for name, fields in old.get("early_fields", {}).items()
        if name in new["classes"]
    }
    notes = {
        "early": sorted(set(old.get("early", ())).difference(new["attributes"])),
        "unused": sorted({*old.get("attributes", ()), *old.get("unused", ())}.difference(new["attributes"])),
        "early_fields": early_fields,
        "calls": timer_matching.match(old, new, schema.timer_ids).stored_form(),
        "is_ahead": keeps_ahead and old.get("is_ahead"),
        undeclared.SUPERSEDED: undeclared.superseded(old, new),
        undeclared.UNDECLARED: None,  # These keys belong only in a schema, not in a state.
        undeclared.COMPUTED: None,
        periodic_timers.PERIODIC: None,
    }
    record = history.continued(old, new, is_upgrade=not keeps_ahead)
    interface = new | {"timers": dict(sorted(timers.items()))} | record
    return _annotated(interface, old, schema, notes)


def interface_sharing(old: Interface, common: Interface) -> Interface:
    """Return a keyed object's interface with `common`, the entries that all objects of its group share."""
    return old | common | {"fields": old["fields"] | common["fields"]}


def interface_holding(old: Interface, held: tuple[str, ...]) -> Interface:
    """Return an interface in which the timers of exactly these methods are suspended."""
    return {key: value for key, value in old.items() if key != "held"} | ({"held": [*held]} if held else {})


def _annotated(interface: Interface, old: Interface, schema: ClassSchema, notes: Interface) -> Interface:
    """Finish a state's new `interface`: list the classes of both `old` and `schema`, and set the keys in `notes`.

    Keys with empty values are omitted and classes are sorted, so that equal states encode to equal bytes.
    """
    notes["early_fields"] = {name: fields for name, fields in sorted(notes["early_fields"].items()) if fields}
    all_fields = old.get("fields", {}) | schema.interface["fields"]
    result = {key: value for key, value in interface.items() if key not in notes}
    result["fields"] = dict(sorted(all_fields.items()))
    return result | {key: value for key, value in notes.items() if value}
