"""`ClassShape`: what a class gives to a state, as a log entry carries it, and the interface of a state that has it.

The interface of a state with a logged shape has, beside the keys of `Definition.interface`:

shape         the `outline` of the last shape
given, fields the attributes of that shape, and by class its `field_names`, also if its version is not in effect;
              `fields` keeps the classes that only earlier shapes had, since unused attributes may hold them
attributes    those of the version in effect
timers        by the key of each timer of an `__init__` that the state has had, whether the present one sets it
calls         the `lineage.Origin` of each of those timers
early, early_fields, is_ahead   what a version has added that is not in effect, and whether there was one
unused, held  the attributes, and the methods of pending timers, that the state has and the shape lacks
usage, history   see `history.py`
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Any, NamedTuple
from zlib import crc32

from raftplug import codec
from raftplug.classes.evolution import history, lineage
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET, Shape, is_model, shape_of
from raftplug.typed.types import Types

Interface = dict[str, Any]
Defaults = dict[str, dict[str, bytes]]
"""By the name of a class and of a field, a snapshot's body whose only attribute is the default."""


class ClassShape(NamedTuple):
    """The data of a class that a state needs, so that any code can give it to that state.

    Attributes:
        version, interface: those of a new state.
        methods: the names that a timer could call.
        chain, initial: the checksum and the snapshot's body of a new state.
        late: like `initial`, with the ids that timers get in a running state; empty if `__init__` sets none.
        timer_ids: by the key of each timer, its ids in `initial` and in `late`.
        defaults: those that are equal for all objects.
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
    def decode(cls, data: bytes) -> ClassShape:
        return cls(*codec.decode(data))

    def checksum(self) -> int:
        """Return that of all but the methods."""
        defaults = sorted((name, *each.items()) for name, each in self.defaults.items())
        return crc32(repr([self.interface["shape"], self.initial, defaults]).encode())

    def is_outlined_in(self, interface: Interface) -> bool:
        """Whether a state with this interface has the attributes, fields and timers of this shape."""
        return bool(interface.get("shape") == self.interface["shape"])

    def is_described_by(self, interface: Interface, version: int) -> bool:
        """Whether it also has the methods, unless its version is an earlier one, whose methods stay."""
        roles = {"writes", "reads", history.USAGE}.intersection(self.interface)
        has_methods = all(interface.get(role) == self.interface[role] for role in roles)
        return self.is_outlined_in(interface) and (has_methods or version < self.version)


def outline(version: int, interface: Interface) -> int:
    """Return a checksum of all that a state must be reshaped for."""
    parts = [sorted(interface[key].items()) for key in ("classes", "fields", "required", "timers")]
    return crc32(repr([version, sorted(interface["attributes"]), parts, lineage.identities(interface)]).encode())


def record_shapes(types: Types) -> dict[str, Shape]:
    """Return the declared classes that have fields, by name."""
    return {
        name: shape_of(each) for name, each in types.classes().items() if not issubclass(each, enum.Enum | Exception)
    }


def field_names(shape: Shape) -> list[str]:
    """Return the fields; of a model also the other keys of `Shape.read`, and its private attributes after a "~"."""
    special = [UNSET] * is_model(shape.kind) + [EXTRA] * shape.has_extra + [PRIVATE] * bool(shape.private)
    return [*shape.names, *special, *(f"~{name}" for name in shape.private)]


def fields_of(interface: Interface) -> dict[str, list[str]]:
    """Return the `field_names` that a state's objects were given, also before its first shape."""
    early, private = interface.get("early_fields", {}), interface.get("private", {})
    return interface.get("fields") or {
        name: [*fields, *early.get(name, ()), *(f"~{each}" for each in private.get(name, ()))]
        for name, fields in interface["classes"].items()
    }


def attributes_of(interface: Interface) -> set[str]:
    """Return the attributes that a state was given.  One of these that it lacks was deleted by a call."""
    return {*interface["attributes"], *interface.get("early", ()), *interface.get("given", ())}


def lacking(defaults: Defaults, had: dict[str, list[str]], required: dict[str, list[str]]) -> Defaults:
    """Return the defaults that objects with these fields may lack; a migration may have left out a required one."""
    found = {
        name: {key: each for key, each in fields.items() if key not in had[name] or key in required.get(name, ())}
        for name, fields in defaults.items()
        if name in had
    }
    return {name: fields for name, fields in found.items() if fields}


def interface_ahead(old: Interface, shape: ClassShape, added: Iterable[str]) -> Interface:
    """Return the interface of a state that has gained these attributes from the shape of a later version."""
    new, had = shape.interface, old.get("early_fields", {})
    plain = history.plain_attributes(old)
    early_fields = {
        name: sorted({*had.get(name, ()), *new["classes"][name]}.difference(fields, plain.get(name, ())))
        for name, fields in old["classes"].items()
        if name in new["fields"]
    }
    changes = {"early": sorted({*old.get("early", ()), *added}), "early_fields": had | early_fields, "is_ahead": True}
    record = history.awaiting(old, new, shape.version)
    return _with(old | {key: new[key] for key in ("shape", "given")} | record, old, shape, changes)


def interface_described(old: Interface, shape: ClassShape) -> Interface:
    """Return the interface of a state that takes a shape of its version which differs only in its methods."""
    methods = {role: shape.interface[role] for role in ("writes", "reads")}
    return old | methods | history.continued(old, shape.interface, is_upgrade=False)


def interface_at(old: Interface, shape: ClassShape, keeps_ahead: bool) -> Interface:
    """Return the interface of a state whose version is that of the shape."""
    new = shape.interface
    timers = dict.fromkeys(old.get("timers", ()), False) | new["timers"]
    changes = {
        "early": sorted({*old.get("early", ())}.difference(new["attributes"])),
        "unused": sorted({*old.get("attributes", ()), *old.get("unused", ())}.difference(new["attributes"])),
        "early_fields": {
            name: sorted({*fields}.difference(new["classes"][name]))
            for name, fields in old.get("early_fields", {}).items()
            if name in new["classes"]
        },
        "calls": lineage.traced(old, new, shape.timer_ids).calls,
        "is_ahead": keeps_ahead and old.get("is_ahead"),
    }
    record = history.continued(old, new, is_upgrade=not keeps_ahead)
    return _with(new | {"timers": dict(sorted(timers.items()))} | record, old, shape, changes)


def _with(interface: Interface, old: Interface, shape: ClassShape, changes: Interface) -> Interface:
    changes["early_fields"] = {name: each for name, each in sorted(changes["early_fields"].items()) if each}
    fields = dict(sorted((old.get("fields", {}) | shape.interface["fields"]).items()))
    kept = {key: each for key, each in interface.items() if key not in changes}
    return kept | {"fields": fields} | {key: each for key, each in changes.items() if each}
