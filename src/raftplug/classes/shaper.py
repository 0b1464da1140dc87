"""`Shaper`: loads a state as it is stored, and changes it only by the shapes that the log has.

While the logged shape is not that of this code, as on a canary, the attributes and fields that only this code has are
*provisional*: they hold its initial values, no call changes them, and snapshots, checksums and results lack them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cached_property
from typing import Any
from zlib import crc32

from raftplug._compat.inner_defaults import defaults_from_source
from raftplug._machine.failures import stops
from raftplug.classes.evolution import edits, history, lineage, losses, shapes
from raftplug.classes.evolution.additions import Additions, early_fields, is_pure
from raftplug.classes.evolution.aside import Aside, Names
from raftplug.classes.evolution.fills import Fills, Use
from raftplug.classes.evolution.inner import InnerClass
from raftplug.classes.evolution.other_classes import without_classes
from raftplug.classes.evolution.plain import constructed_attributes, is_plain, slots_of
from raftplug.classes.evolution.shapes import ClassShape, Defaults, Interface
from raftplug.classes.evolution.usage import Usage
from raftplug.classes.rules import PRESENT, Rules
from raftplug.classes.snapshots import AS_STORED, Loader
from raftplug.classes.state import State
from raftplug.classes.timers import Timers
from raftplug.classes.tracking.carried import reached
from raftplug.classes.tracking.nested import MACHINE, TIMER
from raftplug.errors import InvalidArgument
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET


class Shaper:
    """Its methods replace the objects of a state before they change any, as `State.replacing` requires."""

    def __init__(self, state: State) -> None:
        self._state, self._kind, self._types = state, type(state.subject), state.definition.types
        self._records = shapes.record_shapes(self._types)
        self._own_shapes: dict[bool, ClassShape | None] = {}  # By `Rules.guards_values`.

    @cached_property
    def _usage(self) -> Usage:
        return Usage(self._kind, [shape.kind for shape in self._records.values()])

    @cached_property
    def _inner(self) -> dict[str, InnerClass]:
        """The nested `Replicated` classes, by name."""
        kinds = {name: each.kind for name, each in self._records.items() if not each.names}
        outer = self._state.subject
        return {name: InnerClass(kind, outer, self._types) for name, kind in kinds.items() if hasattr(kind, MACHINE)}

    def _inner_defaults(self, name: str) -> dict[str, Any]:
        if self._state.rules.guards_values:
            return self._inner[name].defaults
        return defaults_from_source(self._records[name].kind, self._types)

    @property
    def own(self) -> ClassShape | None:
        """The shape of this code under the state's rules; None if no snapshot could hold its initial state."""
        return self._own_shape(self._state.rules)

    def reuse_analysis(self, other: Shaper) -> None:
        """Take the shapes and the usage that the shaper of another instance of this class has worked out."""
        self._own_shapes = dict(other._own_shapes)
        self._usage = other._usage

    def _own_shape(self, rules: Rules) -> ClassShape | None:
        if rules.guards_values not in self._own_shapes:
            self._own_shapes[rules.guards_values] = self._try_shape(
                replace(PRESENT, guards_values=rules.guards_values, declares_everywhere=rules.declares_everywhere)
            )
        return self._own_shapes[rules.guards_values]

    def _try_shape(self, rules: Rules) -> ClassShape | None:
        try:
            with self._state.replacing(returns=True):
                self._state.follow(rules)
                return self._make_shape()
        except Exception as raised:
            if stops(raised):
                raise
            return None

    def _make_shape(self) -> ClassShape:
        state, defaults = self._state, Defaults()
        # Under earlier rules, unchanged code must have the shape that it had in the earlier release.
        later = self._types.known().keys() - state.rules.accepted(self._types).known().keys()
        records = {name: shape for name, shape in self._records.items() if name not in later}
        for name, shape in records.items():
            values = {key: each for key, each in shape.defaults({}, (), is_pure).items() if key != UNSET}
            values |= {key: {} for key in (EXTRA, PRIVATE) if key in shapes.field_names(shape)}
            values |= {f"~{key}": each for key, each in shape.private_defaults((), is_pure).items()}
            values |= self._inner_defaults(name) if name in self._inner else {}
            defaults[name] = {key: body for key, each in values.items() if (body := self._body(each))}
        calls, late = self._calls() if state.initial_timers else [], b""
        if calls:
            attributes, timers = state.initial(dict(zip(state.initial_timers, lineage.id_texts(calls), strict=True)))
            state.begin(attributes, state.definition.version, timers)
            late = state.dump()
        late_ids, (attributes, timers) = state.initial_timers, state.initial()
        state.begin(attributes, state.definition.version, timers)
        fields = {name: shapes.field_names(shape) for name, shape in records.items()}
        fields |= {name: inner.names for name, inner in self._inner.items()}
        interface = {**state.interface, "given": [*attributes], "fields": fields} | ({"calls": calls} if calls else {})
        interface = without_classes(interface, later)
        interface["shape"] = shapes.outline(state.version, interface)
        if state.rules.guards_values:
            interface[history.USAGE] = history.described_usage(self._usage, interface, self._types)
        timer_ids = {key: [id, late_ids[key]] for key, id in state.initial_timers.items()}
        methods = [name for name in state.members if callable(getattr(self._kind, name, None))]
        methods = sorted(name for name in methods if not (name.endswith("__") or name.startswith("_raftplug")))
        methods += [TIMER] if self._inner else []
        return ClassShape(state.version, interface, methods, state.chain, state.dump(), late, timer_ids, defaults)

    def _calls(self) -> list[list[Any]]:
        calls, (_, timers) = [], self._state.initial()
        for id in self._state.initial_timers.values():
            due_us, name, args, kwargs, *wall_us = timers[id]
            arguments = crc32(self._body((args[name == TIMER :], kwargs))) if args or kwargs else 0
            calls.append([*lineage.Origin(name, arguments, crc32(repr([due_us, *wall_us]).encode()), id, True)])
        return calls

    def _body(self, default: Any) -> bytes:
        """Empty for a default that cannot be stored: calls may always pass another value."""
        try:
            self._state.begin({"": default}, self._state.definition.version, {})
            return self._state.dump()
        except Exception as raised:
            if stops(raised):
                raise
            return b""

    def load(self, loader: Loader, checks: bool) -> None:
        """Take the state of a snapshot; with `checks`, raise if this code could not run it."""
        state, interface = self._state, loader.header["interface"]
        if checks:
            self._check(loader, interface)
        with self.guarding_values(loader) if checks else nullcontext():
            self._read(loader, interface)
        self._show(loader)
        if checks:
            state.check_values(loader)

    @contextmanager
    def guarding_values(self, loader: Loader) -> Iterator[None]:
        """The block loads a snapshot.  Raise InvalidArgument if this code would lose or change one of its values."""
        state, stored = self._state, loader.header["interface"]
        own = self._own_shape(PRESENT)
        if own is None:
            yield
            return
        losses.check_flags(own.interface, stored)
        losses.check_steps(self._kind.__name__, own, stored, loader.header["version"])
        check = self._loss_check(own, loader.header["version"], stored)
        if not check.is_needed():
            yield
            return
        loader.extend = check.note
        yield
        check.finish(vars(state.subject).keys() - state.commit.hidden_attributes)
        check.require_defaults(self._inner)

    def could_lose_values(self, version: int, stored: Interface) -> bool:
        """Whether `guarding_values` could refuse a state with this version and interface, depending on its values."""
        own = self._own_shape(PRESENT)
        if own is None:
            return False
        return self._loss_check(own, version, stored).could_refuse(self._inner, may_be_migrated=version > 1)

    def _loss_check(self, own: ClassShape, version: int, stored: Interface) -> losses.LossCheck:
        classes = {"": self._kind} | {name: shape.kind for name, shape in self._records.items()}
        return losses.LossCheck(classes, own, self._usage, stored, version < own.version)

    def needs_migrated_state(self) -> bool:
        """Whether this code's methods would miss stored values until its version is in effect."""
        state = self._state
        own = self.own if history.USAGE in state.interface and state.rules.guards_values else None
        if own is None:
            return False
        hidden = losses.hidden_methods(state.subject, own.interface)
        turned = losses.fields_turned_methods(self._records, own.interface, state.interface)
        return bool(hidden or turned) or losses.needs_migrated_state(self._usage, state.interface)

    def _check(self, loader: Loader, interface: Interface) -> None:
        """Raise, now or during the load, if this code would lose data of a state with this interface."""
        loader.refusals = self._state.check_interface(loader.header["version"], interface)
        for name, had in interface.get("fields", {}).items():
            if name in self._inner:
                edits.check_inner(name, self._records[name].kind, had, self._inner[name].names)

    def reshape(self, shape: ClassShape, time_us: int, checks: bool = False) -> None:
        """Give the state what it lacks of a shape, whose timers count from this time; `checks` is as for `load`."""
        state, old = self._state, self._state.interface
        is_ahead = state.version < shape.version
        if shape.is_outlined_in(old):
            state.interface = old if is_ahead else shapes.interface_described(old, shape)
            return
        had = shapes.attributes_of(old).union(vars(state.subject).keys() - state.commit.hidden_attributes)
        added = [name for name in shape.interface["attributes"] if name not in had]
        new = shapes.interface_ahead(old, shape, added) if is_ahead else shapes.interface_at(old, shape, True)
        loader = state.loader(state.capture())
        if checks:
            self._check(loader, new)
        lacking = shapes.lacking(shape.defaults, shapes.fields_of(old), old.get("required", {}))
        fills = self._fills(Use.STORED, loader, shape, lacking)
        loader.extend, loader.completers, fills.takes_extra = fills.extend, [fills], not is_ahead
        self._read(loader, new)
        self._assign(loader.nested(), shape, added)
        if not is_ahead:
            gone = edits.withdrawn(shape.methods, shape.timer_ids, old.get("timers", {}), state.timers.table)
            edits.withdraw_timers(self._kind, gone, new["timers"], state.timers.table)
            lineage.forget(new, gone)
            self._start(loader, shape, old, self._new_timers(shape, old, False), time_us)
        self._hold(shape, old, is_ahead)
        self._show(loader)
        if checks:
            state.check_values(loader)
        state.count(new["shape"])
        if "shape" not in old:  # Until now, each load could add to this replica's state without a checksum.
            self._count_whole()

    @contextmanager
    def upgrading(self, shape: ClassShape, time_us: int) -> Iterator[None]:
        """Let the version take effect whose shape the state has.  The block migrates a copy of the state."""
        state, old, migrates = self._state, self._state.interface, self._state.definition.migrates
        # `migrate` sees the defaults of the early fields, and the initial values of the early attributes.
        early = old.get("early_fields", {}) if migrates else {}
        fields = {name: {*each} & {*shape.interface["classes"].get(name, ())} for name, each in early.items()}
        names = [name for name in old.get("early", ()) if name in shape.interface["attributes"] and migrates]
        defaults = {
            name: {key: body for key, body in each.items() if key in fields[name]}
            for name, each in shape.defaults.items()
            if name in fields
        }
        loader, additions = state.loader(state.capture()), Additions(self._types, old, False, False)
        loader.completers = [self._fills(Use.SHOWN, loader, shape, defaults)]
        self._read(loader, old, early_fields(self._types, {"early_fields": fields}), additions)
        self._show(loader)
        timers, decoder = self._new_timers(shape, old, True), loader.nested()
        decoder.aside = Aside({})
        with state.setting_aside(names, lambda: self._assign(decoder, shape, names)):
            yield
        self._require_visible_methods(shape)
        if additions.has_incomplete():
            state.atomically(additions.migrated)
        state.interface = shapes.interface_at(old, shape, False)
        self._start(loader, shape, old, timers, time_us)
        self._hold(shape, old, True)
        if state.aside.names or state.interface["fields"] != old["fields"]:  # Only a load changes frozen objects.
            self._read(loader := state.loader(state.capture()), state.interface)
        self._show(loader)
        state.count(shape.checksum())
        if additions.has_incomplete():
            self._count_whole()

    def _require_visible_methods(self, shape: ClassShape) -> None:
        """Fail a migration that leaves a dropped attribute in place of a method of its version."""
        if history.USAGE not in shape.interface:
            return
        subject = self._state.subject
        hidden = [name for name in losses.hidden_methods(subject, shape.interface) if name in shape.methods]
        for kind, name in losses.fields_turned_methods(self._records, shape.interface, self._state.interface):
            if any(isinstance(part, kind) and name in vars(part) for part in reached([vars(subject)], ()).values()):
                hidden.append(f"{kind.__name__}.{name}")
        if hidden:
            raise InvalidArgument(f"the stored attribute {hidden[0]} would hide the method of that name: delete it")

    def describe(self, common: Interface) -> None:
        """Update the interface by parts that change no stored value."""
        interface = self._state.interface
        self._state.interface = interface | common | {"fields": interface["fields"] | common["fields"]}
        self._hide_fields()

    def _fills(self, use: Use, loader: Loader, shape: ClassShape, defaults: Defaults) -> Fills:
        return Fills(use, defaults, shape.interface["fields"], loader, self._state.subject, self._types)

    def _read(
        self, loader: Loader, interface: Interface, early: Names | None = None, additions: Additions | None = None
    ) -> None:
        """Take the objects of a snapshot.  An upgrade sets these `early` fields aside, and has `additions`."""
        own, fields, taken = self.own, shapes.fields_of(interface), early_fields(self._types, interface, lacking=True)
        provisional = self._provisional(interface)
        plain = history.plain_attributes(interface)
        for name, shape in self._records.items():
            if not shape.kind.__dictoffset__ or issubclass(shape.kind, tuple):  # It has no room for other fields.
                stored = {*fields.get(name, ()), *(() if additions else interface["classes"].get(name, ()))}
                stored.update(plain.get(name, ()))
                taken[shape.kind] = taken.get(shape.kind, frozenset()) | (stored - {*shapes.field_names(shape)})
            if shape.kind in taken and is_plain(shape.kind):  # It declares no fields, but may have room for these.
                taken[shape.kind] -= constructed_attributes(shape.kind).union(slots_of(shape.kind))
        if own is not None and provisional:
            loader.completers.append(
                self._fills(Use.PROVISIONAL, loader, own, shapes.lacking(own.defaults, fields, {}))
            )
        for kind, names in (early or {}).items():
            taken[kind] = names.union(taken.get(kind, ()))
        loader.completers += [additions] if additions else []
        loader.aside, loader.keeps_rest = Aside(taken, provisional), additions is None
        self._state.read(loader, interface)

    def _provisional(self, interface: Interface) -> Names:
        """The fields that only this code has, by the keys of `Shape.read`."""
        own, had, classes = self.own, shapes.fields_of(interface), self._types.classes()
        if own is None or own.is_outlined_in(interface):
            return {}
        plain = history.plain_attributes(interface)
        added = {
            name: {*each} - {*had[name], *plain.get(name, ()), UNSET}
            for name, each in own.interface["fields"].items()
            if name in had
        }
        return {
            classes[name]: frozenset(PRIVATE if key.startswith("~_") else key for key in each)
            for name, each in added.items()
            if each and ("fields" in interface or name not in self._inner)
        }

    def _hide_fields(self) -> None:
        state, classes, known = self._state, self._types.classes(), self._state.definition.interface["classes"]
        plain = history.plain_attributes(state.interface)
        added = {
            name: frozenset(known.get(name, ())).difference(had, plain.get(name, ()))
            for name, had in state.interface["classes"].items()
        }
        unsent = {classes[name]: each for name, each in added.items() if each}
        unstored = self._provisional(state.interface)
        unsent |= {kind: each for kind, each in unstored.items() if self._types.name_of(kind) in self._inner}
        state.types = self._types.hiding(unsent) if unsent else self._types
        state.commit.types = self._types.hiding(unstored) if unstored else self._types

    def _show(self, loader: Loader) -> None:
        """Fit the state to this code: hide fields, add provisional attributes, and hold the timers that it lacks."""
        state, interface, table = self._state, self._state.interface, self._state.timers.table
        self._hide_fields()
        had = shapes.attributes_of(interface).union(vars(state.subject))
        if (own := self.own) and (names := [name for name in own.interface["attributes"] if name not in had]):
            self._assign(loader.nested(is_whole=True), own, names, is_provisional=True)
            state.commit.hidden_attributes |= {*names}
        if table:
            is_newer = state.version < state.definition.version
            held = {*interface.get("held", ()), *edits.held_timers(state.members, interface, state.timers, is_newer)}
            # This code's shape would withdraw these.
            gone = (
                []
                if is_newer
                else edits.withdrawn(state.members, state.initial_timers, interface.get("timers", {}), table)
            )
            staying = {each[1] for id, each in table.items() if id and id not in gone} if gone else set()
            state.timers = Timers(table, held.union({table[id][1] for id in gone} - staying))

    def _assign(self, decoder: Loader, shape: ClassShape, names: list[str], is_provisional: bool = False) -> set[int]:
        """Give attributes their initial values; returns the ids of the other objects that these may share."""
        state, attributes = self._state, vars(self._state.subject)
        if not names:
            return set()
        others = {name: each for name, each in attributes.items() if name not in names}
        initial, timers = decoder.part(
            shape.late or shape.initial, state.subject, None if is_provisional else AS_STORED, others
        )
        decoder.finish()
        calls, table = lineage.traced(state.interface, shape.interface, shape.timer_ids).calls, state.timers.table
        ids = {late: call[3] for (_, late), call in zip(shape.timer_ids.values(), calls, strict=False)}
        for name in names:
            # The state may have had this timer under another id.  Before the first shape, that is only a guess.
            if type(value := initial[name]) is int and value in ids and value in timers and value not in table:
                value = ids[value] if table.get(ids[value], ())[1:] == timers[value][1:] else value
            dict.__setitem__(attributes, name, value)
        return {*map(id, decoder.shared.values())}

    def _new_timers(self, shape: ClassShape, old: Interface, is_upgrade: bool) -> list[int]:
        if "calls" in old:
            _, added, dropped = lineage.traced(old, shape.interface, shape.timer_ids)
            keys = edits.told_apart(self._kind, added, dropped, self._state.timers)
        else:
            keys = edits.new_timers(self._kind, [*shape.timer_ids], old.get("timers"), self._state.timers, is_upgrade)
        return [shape.timer_ids[key][1] for key in keys]

    def _start(self, loader: Loader, shape: ClassShape, old: Interface, ids: list[int], time_us: int) -> None:
        """Set these timers of `__init__`, except those that a call or `migrate` has set."""
        state, decoder = self._state, loader.nested() if ids else None
        if decoder is not None:
            _, timers = decoder.part(shape.late, state.subject, AS_STORED, vars(state.subject))
            decoder.finish()
            initial = {0, *(each[3] for each in old.get("calls", ()))}.difference(ids)
            had = [each[1:] for id, each in state.timers.table.items() if id not in initial]
            new = [id for id in ids if id in timers and timers[id][1:] not in had]
            dict.update(state.timers.table, {id: (time_us + timers[id][0], *timers[id][1:]) for id in new})

    def _hold(self, shape: ClassShape, old: Interface, is_newer: bool) -> None:
        """Note the timers that wait for a later version."""
        state = self._state
        state.interface.pop("held", None)
        if held := edits.held_timers(shape.methods, old, state.timers, is_newer):
            state.interface["held"] = held

    def _count_whole(self) -> None:
        """Add the whole state to the checksums, so that a replica which differs in any part is noticed."""
        # The record of edits derives from compiled code, which may differ between versions of Python.
        record = (history.USAGE, history.HISTORY)
        interface = {key: part for key, part in self._state.interface.items() if key not in record}
        total = crc32(json.dumps(interface, sort_keys=True).encode())
        for part in self._state.canonical():
            total = crc32(part, total)
        self._state.count(total)
