"""The schema of a class, as a log entry carries it, and how a schema changes the interface of a state.

A *schema* has everything that a class gives to a state: attributes, fields and timers, with their initial values.  It
is plain data, so a replica can apply it without having that code.  An *interface* is the dict in which a state
describes its class.  It is stored in snapshots and enters checksums, so all replicas must compute the same one.

Beside the keys of `Definition.interface`, the interface of a state with a schema has these:

shape           the `outline` of the last schema
given           the attributes of that schema, also if its version is not in effect
fields          by class, the `field_names` of that schema.  Classes that only earlier schemas had stay listed, because
                an unused attribute may still hold their objects
attributes      those of the version in effect
timers          by the key of each timer of an `__init__` that the state has had, whether the present one sets it
calls           a `timer_matching.KnownTimer` for each of those timers
early, early_fields   the attributes and fields that a version has added which is not in effect
is_ahead        whether the state has had the schema of such a version
unused, held    the attributes, and the methods of pending timers, that the state has and the schema lacks
usage, history  see `history.py`
superseded, has_copies   see `undeclared.py`
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Any, Final, NamedTuple
from zlib import crc32

from raftplug import codec
from raftplug.classes.evolution import history, timer_matching, undeclared
from raftplug.typed.kinds import is_model
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET, Shape, shape_of
from raftplug.typed.types import Types

Interface = dict[str, Any]
Defaults = dict[str, dict[str, bytes]]
"""By the name of a class and of a field, a snapshot's body whose only attribute, named "", is the default."""

PRIVATE_PREFIX: Final = "~_"
"""How the private attributes of a pydantic model begin in `field_names`: a "~", and then their own underscore."""


class ClassSchema(NamedTuple):
    """The schema of a class: the data with which any code can give a state what that class has.

    Attributes:
        version, interface: those of a new state.
        methods: the names that a timer could call.
        chain, initial: the checksum and the snapshot's body of a new state.
        late: that body with the ids that timers get if they join a running state; empty if `__init__` sets none.
        timer_ids: by the key of each timer, its ids in `initial` and in `late`.
        defaults: those of the fields, as far as they are equal for all objects.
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
        """Return a checksum of the outline, the initial values and the defaults.  The methods do not count."""
        defaults = sorted((name, *bodies.items()) for name, bodies in self.defaults.items())
        return crc32(repr([self.interface["shape"], self.initial, defaults]).encode())

    def is_outlined_in(self, interface: Interface) -> bool:
        """Return whether a state with this interface has the attributes, fields and timers of this schema."""
        return bool(interface.get("shape") == self.interface["shape"])

    def is_described_by(self, interface: Interface, version: int) -> bool:
        """Return whether logging this schema would change nothing in a state with this interface and version."""
        method_keys = {"writes", "reads", history.USAGE}.intersection(self.interface)
        has_methods = all(interface.get(key) == self.interface[key] for key in method_keys)
        keeps_its_methods = version < self.version  # Those of a later version count only from the upgrade on.
        return self.is_outlined_in(interface) and (has_methods or keeps_its_methods)


def outline(version: int, interface: Interface) -> int:
    """Return a checksum of the version and of the names in a schema.  A stored state changes only if this does.

    Initial values do not count: once a state has an attribute, editing its initial value must not change it.
    """
    attributes = sorted(interface["attributes"])
    parts = [sorted(interface[key].items()) for key in ("classes", "fields", "required", "timers")]
    return crc32(repr([version, attributes, parts, timer_matching.identities(interface)]).encode())


def record_layouts(types: Types) -> dict[str, Shape]:
    """Return the layouts of the declared classes, by name.  Enums and exceptions have none."""
    classes = types.classes()
    return {name: shape_of(kind) for name, kind in classes.items() if not issubclass(kind, enum.Enum | Exception)}


def field_names(layout: Shape) -> list[str]:
    """Return the fields of a class.  A pydantic model also has its bookkeeping keys, and its private attributes."""
    names = list(layout.names)
    if is_model(layout.kind):
        names.append(UNSET)
    if layout.has_extra:
        names.append(EXTRA)
    if layout.private:
        names.append(PRIVATE)
    return names + [f"~{name}" for name in layout.private]


def fields_of(interface: Interface) -> dict[str, list[str]]:
    """Return, by class, the `field_names` that the objects of a state were given."""
    fields: dict[str, list[str]] | None = interface.get("fields")
    if fields:
        return fields
    # Before the first schema, they are spread over three other keys.
    fields = {}
    for name, declared in interface["classes"].items():
        early = interface.get("early_fields", {}).get(name, ())
        private = interface.get("private", {}).get(name, ())
        fields[name] = [*declared, *early, *(f"~{attribute}" for attribute in private)]
    return fields


def attributes_of(interface: Interface) -> set[str]:
    """Return the attributes that a state was given.  If it lacks one, a call has deleted it: it must not return."""
    return {*interface["attributes"], *interface.get("early", ()), *interface.get("given", ())}


def missing_defaults(defaults: Defaults, had: dict[str, list[str]], required: dict[str, list[str]]) -> Defaults:
    """Return the defaults of those fields that stored objects may lack.

    Args:
        defaults: those of a schema.
        had: by class, the fields that the objects were given.  A class that is not listed has no stored objects.
        required: those among them that had no default, so that a migration may have left them out.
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


def interface_ahead(old: Interface, schema: ClassSchema, added: Iterable[str], held: dict[str, set[str]]) -> Interface:
    """Return the interface of a state that has gained the attributes `added` from the schema of a later version.

    It still describes the version in effect, because callers and members with the old code go by that.  The additions
    are only listed as early, except for the fields that objects have `held` before, which are given by class.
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
    """Return the interface of a state that takes a schema of its version which differs only in its methods."""
    methods = {key: schema.interface[key] for key in ("writes", "reads")}
    superseded = undeclared.superseded(old, schema.interface)
    if superseded or undeclared.SUPERSEDED in old:
        old = old | {undeclared.SUPERSEDED: superseded}
    return old | methods | history.continued(old, schema.interface, is_upgrade=False)


def interface_at(old: Interface, schema: ClassSchema, keeps_ahead: bool) -> Interface:
    """Return the interface of a state that takes a schema whose version is in effect.

    Args:
        old: the interface so far.
        schema: the new schema.
        keeps_ahead: True for an edit within a version, such as the rollback of a later version; False for an upgrade.
    """
    new = schema.interface
    # Former timers stay listed, so that one which has already run is not set again if its code returns.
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
        undeclared.UNDECLARED: None,  # Only a schema has these two.
        undeclared.COMPUTED: None,
    }
    record = history.continued(old, new, is_upgrade=not keeps_ahead)
    interface = new | {"timers": dict(sorted(timers.items()))} | record
    return _annotated(interface, old, schema, notes)


def _annotated(interface: Interface, old: Interface, schema: ClassSchema, notes: Interface) -> Interface:
    """Return an interface with the fields of both `old` and `schema`, and with the optional keys in `notes`.

    Empty notes are left out and classes are sorted, so that equal states have equal bytes.
    """
    notes["early_fields"] = {name: fields for name, fields in sorted(notes["early_fields"].items()) if fields}
    all_fields = old.get("fields", {}) | schema.interface["fields"]
    result = {key: value for key, value in interface.items() if key not in notes}
    result["fields"] = dict(sorted(all_fields.items()))
    return result | {key: value for key, value in notes.items() if value}
