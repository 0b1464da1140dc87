"""Loads a state as stored, and extends it only with logged schemas.

The leader logs its code's schema, so all replicas add whatever a code change introduces at the same entry and with the
same values, whichever code they run.  See `evolution/__init__.py` for an overview.

The state and the running code may therefore differ in both directions:

* Attributes and fields that only the running code has, as on a canary, are provisional.  They hold their initial
  values so that the methods can run, but no call changes them, and snapshots, checksums and results omit them.
* Those that only the state has, as after a code rollback, are kept and written to later snapshots.  Timers whose
  methods are missing are held: they do not run.

Attributes and fields that a version's schema adds before that version takes effect are early: they are stored, but
not sent to callers.

`evolution/schemas.py` lists the keys of a state's interface.

Every change takes the same steps.  First reload the state from a snapshot of itself (`_read`), which is the only way to
reach all its objects, including frozen ones.  Then add attributes and timers, and finally call `_fit_to_code`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from typing import Any, Final, NamedTuple
from zlib import crc32

from raftplug.classes.evolution import history, schemas, stopped_timers, timer_edits, timer_matching, undeclared
from raftplug.classes.evolution.additions import Additions, early_fields
from raftplug.classes.evolution.aside import Aside, FieldsByClass
from raftplug.classes.evolution.completeness import new_fields, require_complete
from raftplug.classes.evolution.fills import Fills, Use
from raftplug.classes.evolution.guard import EditGuard
from raftplug.classes.evolution.own_code import NestedDefaults, OwnCode
from raftplug.classes.evolution.plain import constructed_attributes, has_instance_dict, is_plain, slots_of
from raftplug.classes.evolution.plan import Plan
from raftplug.classes.evolution.schemas import PRIVATE_PREFIX, ClassSchema, Defaults, Interface
from raftplug.classes.evolution.timer_edits import call_of, method_called_by
from raftplug.classes.snapshots import AS_STORED, Loader
from raftplug.classes.state import State
from raftplug.classes.stored.values import BodyDecoder
from raftplug.classes.timers import Timers
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET
from raftplug.typed.types import Types

_NO_FIELDS: Final[Mapping[str, set[str]]] = {}


class _Upgrade(NamedTuple):
    """How a state is loaded for `migrate`.

    Attributes:
        attributes_to_reset: the attributes that the new version adds.
        defaults, withheld: the fields that it adds.  `migrate` sees their defaults, and not their stored values.
        additions: fills in the field defaults that could not be stored in the schema.
        dropped: the required fields that the new version removes, by attrs class.
    """

    attributes_to_reset: list[str]
    defaults: Defaults
    withheld: FieldsByClass
    additions: Additions
    dropped: Mapping[str, set[str]]


def _missing_defaults(old: Interface, schema: ClassSchema) -> Defaults:
    return schemas.missing_defaults(schema.defaults, schemas.fields_of(old), old.get("required", {}))


class Shaper:
    """Applies schemas and upgrades to one state.

    Its methods work on reloaded copies of the state's objects, so that `State.replacing` can undo a failure.

    Attributes:
        code: the analysis of the running code.
        guard: rejects code that would lose stored values.
        decide, intern: the methods of a `Plan`, for everything that depends only on class descriptions.
    """

    def __init__(self, state: State, earlier_defaults: NestedDefaults) -> None:
        self._state = state
        self._types = state.definition.types
        self.code = OwnCode(state, earlier_defaults)
        plan = Plan(state)
        self.decide, self.intern = plan.decide, plan.intern
        self.guard = EditGuard(state, self.code, self.decide)

    @property
    def own(self) -> ClassSchema | None:
        """The running code's schema; None if the state that its `__init__` creates cannot be snapshotted.

        The schema's content also depends on the group's protocol version, through `state.rules`.
        """
        return self.code.schema(self._state.rules)

    def load(self, loader: Loader, checks: bool) -> None:
        """Load the state from a snapshot.  With `checks`, raise if the running code cannot use that state."""
        with self.guard.watching_load(loader) if checks else self.guard.explaining_load(loader):
            self._read(loader, loader.header["interface"])
            self._fit_to_code(loader)

    def describe(self, common: Interface) -> None:
        """Update a loaded keyed object's interface with `common`, the entries shared by all of its group's objects.

        This records changes that affect no stored value, such as a new method.
        """
        self._state.interface = self.decide(schemas.interface_sharing, self._state.interface, common)
        self._hide_fields()

    # Applying a schema

    def apply_schema(self, schema: ClassSchema, time_us: int, checks: bool = False, is_fresh: bool = False) -> None:
        """Add the schema's attributes, fields and timers that the state does not have yet.

        Args:
            schema: the schema from a log entry.
            time_us: the time in that log entry.  The delays of new timers count from it.
            checks: whether to raise if the running code cannot use the resulting state.
            is_fresh: whether the state has just been loaded, and may be changed in place.
        """
        state = self._state
        old = state.interface
        is_ahead = state.version < schema.version  # The schema's version is not in effect yet.
        # If the state already has the schema's attributes, fields and timers, no stored value changes.
        if schema.is_outlined_in(old):
            if not is_ahead:  # A later version's methods are recorded only at its upgrade.
                state.interface = self.decide(schemas.interface_described, old, schema)
            return

        stored_attributes = vars(state.subject).keys() - state.commit.hidden_attributes
        added = [name for name in self.decide(schemas.new_attributes, old, schema) if name not in stored_attributes]
        held = self._fields_held_already(schema) if is_ahead else {}
        if is_ahead:
            new = self.decide(schemas.interface_ahead, old, schema, self.intern(added), held or _NO_FIELDS)
        else:
            new = self.decide(schemas.interface_at, old, schema, True)

        if is_fresh and not state.aside.names and self.decide(self._leaves_objects, old, schema, new):
            loader = state.redescribe(new)
        else:
            loader = state.reloader()
            if checks:
                self.guard.check_declarations(loader, new)
            fills = self._fills(Use.STORED, loader, schema, self.decide(_missing_defaults, old, schema))
            fills.takes_extra = not is_ahead
            loader.extend = fills.extend
            loader.completers = [fills]
            self._read(loader, new)
        if held:
            given = schemas.fields_of(old)
            declared_now = {name: fields.difference(given.get(name, ())) for name, fields in held.items()}
            if undeclared.copy_extra_fields(state.subject, self._types, declared_now):
                state.interface = new | {undeclared.HAS_COPIES: True}
        if added:
            self._assign_initial(loader.nested(), schema, added)

        if not is_ahead:  # The timers of a later version start at its upgrade.
            self._withdraw_timers(schema, old)
            new_timers = timer_edits.ids_to_start(self.code.kind, schema, old, state.timers, is_upgrade=False)
            self._start_timers(loader, schema, old, new_timers, time_us)
            stopped_timers.warn_of_stopped(self.code.kind, self._types, schema, old, state.timers)
        self._record_held_timers(schema, old, is_newer=is_ahead)

        self._fit_to_code(loader)
        if checks:
            state.check_values(loader)
        state.count(new["shape"])
        is_first_schema = "shape" not in old
        # Before the first schema, loading a snapshot could add attributes or fields on this replica without updating
        # the checksums.  So checksum everything once, to detect any difference between replicas.
        if is_first_schema:
            self._count_whole_state()

    def _leaves_objects(self, old: Interface, schema: ClassSchema, new: Interface) -> bool:
        """Return whether a schema adds no field and hides none, so that a reload would change no object."""
        set_aside, provisional = self._hidden_fields(new, None)
        return not (_missing_defaults(old, schema) or provisional or any(set_aside.values()))

    @contextmanager
    def upgrading(self, schema: ClassSchema, time_us: int) -> Iterator[None]:
        """Upgrade the state to the schema's version.  The caller runs `migrate` in the `with` block, on a copy.

        `apply_schema` must already have added the new version's attributes and fields, so calls during the rollout may
        have stored values in them.  `migrate` sees their initial values instead.  Afterwards, the values from the
        rollout are restored wherever `migrate` changed nothing.
        """
        state = self._state
        old = state.interface
        upgrade = self.decide(self._plan_upgrade, old, schema)
        attributes_to_reset, additions = upgrade.attributes_to_reset, upgrade.additions
        additions.clear()
        loader = state.reloader()
        loader.completers = [self._fills(Use.SHOWN, loader, schema, upgrade.defaults)]
        self._read(loader, old, upgrade)
        self._fit_to_code(loader)
        new_timers = timer_edits.ids_to_start(self.code.kind, schema, old, state.timers, is_upgrade=True)

        def reset() -> set[int]:
            decoder = loader.nested()
            decoder.aside = Aside({})  # These are initial values, so no fields need to be hidden from `migrate`.
            return self._assign_initial(decoder, schema, attributes_to_reset)

        with state.setting_aside(attributes_to_reset, reset):
            yield

        self.guard.require_visible_methods(schema)
        self.guard.require_converted_values(schema)
        if undeclared.HAS_COPIES in old:
            undeclared.drop_copied_extra_fields(state.subject, self._types)
        if additions.has_incomplete():
            state.atomically(additions.complete_after_migrate, not state.rules.requires_fields)
        state.interface = self.decide(schemas.interface_at, old, schema, False)
        self._start_timers(loader, schema, old, new_timers, time_us)
        stopped_timers.warn_of_stopped(self.code.kind, self._types, schema, old, state.timers)
        self._record_held_timers(schema, old, is_newer=True)
        if state.aside.names or state.interface["fields"] != old["fields"]:
            # Restore the field values that were hidden from `migrate`.  Frozen objects cannot be modified, so this
            # takes a reload of the whole state.
            loader = state.reloader()
            self._read(loader, state.interface)
        self._fit_to_code(loader)
        if state.rules.requires_fields and state.version == schema.version:
            require_complete(state, self.code, self.decide(new_fields, state, self.code, old, schema))
        state.count(self.decide(ClassSchema.checksum, schema))
        # Some defaults came from this replica's code, not from the log, so check that all replicas got the same ones.
        if additions.has_incomplete():
            self._count_whole_state()

    def _plan_upgrade(self, old: Interface, schema: ClassSchema) -> _Upgrade:
        attributes_to_reset, fields_to_reset = self._early_names_for_migrate(old, schema)
        defaults = {
            name: {field: body for field, body in bodies.items() if field in fields_to_reset[name]}
            for name, bodies in schema.defaults.items()
            if name in fields_to_reset
        }
        return _Upgrade(
            attributes_to_reset,
            defaults,
            withheld=early_fields(self._types, {"early_fields": fields_to_reset}),
            additions=Additions(self._types, old, are_hidden=False, is_edit=False),
            dropped=history.dropped_attrs_fields(old, schema.interface),
        )

    def _early_names_for_migrate(
        self, interface: Interface, schema: ClassSchema
    ) -> tuple[list[str], dict[str, set[str]]]:
        """Return the attributes, and the fields by class, to reset to their initial values while `migrate` runs.

        These are the ones that the new version adds.  They are already stored during the rollout, before that version
        takes effect, but `migrate` expects them to be fresh.  Names that `schema` no longer has are left out.
        """
        if not self._state.definition.migrates:
            return [], {}
        attributes = [name for name in interface.get("early", ()) if name in schema.interface["attributes"]]
        fields = {
            name: set(early).intersection(schema.interface["classes"].get(name, ()))
            for name, early in interface.get("early_fields", {}).items()
        }
        return attributes, fields

    def _count_whole_state(self) -> None:
        """Add the whole state to the checksums, so that any difference between replicas is detected."""
        # Leave out the interface's records of which names the code uses, and of past code changes.  They derive from
        # bytecode, which may differ between Python versions.
        record = (history.USAGE, history.HISTORY)
        interface = {key: part for key, part in self._state.interface.items() if key not in record}
        total = crc32(json.dumps(interface, sort_keys=True).encode())
        for part in self._state.canonical():
            total = crc32(part, total)
        self._state.count(total)

    # Fields

    def _fields_held_already(self, schema: ClassSchema) -> dict[str, set[str]]:
        """Return, by class name, the fields that `schema` newly declares, but that objects already have undeclared.

        For example, `__post_init__` may have set such a field as a plain attribute.  These fields must not be treated
        as new, since the old code still uses their values and `migrate` must see them.
        """
        if undeclared.UNDECLARED not in schema.interface:
            return {}
        old = self._state.interface
        added = self.decide(schemas.newly_declared_fields, old, schema)
        if not added:
            return {}
        # Include undeclared names that the old code assigns, since a call may store a first value during the rollout.
        assigned = undeclared.assigned(old)
        held = {name: names & assigned for name, names in added.items()}
        decoder = BodyDecoder(self._state.capture())  # Decodes without classes, so the result is the same for any code.
        decoder.header()
        for instance in decoder.next_body().instances:
            if instance.class_name in added:
                stored = set(instance.fields)
                if EXTRA in stored:
                    stored.update(name for name, _ in instance.fields[EXTRA].items)
                held[instance.class_name] |= added[instance.class_name] & stored
        return {name: names for name, names in held.items() if names}

    def _fills(self, use: Use, loader: Loader, schema: ClassSchema, defaults: Defaults) -> Fills:
        return Fills(use, defaults, schema.interface["fields"], loader, self._state.subject, self._types)

    def _read(self, loader: Loader, interface: Interface, upgrade: _Upgrade | None = None) -> None:
        """Load the objects of a snapshot as instances of this code's classes.  The state then has `interface`."""
        own = self.own
        set_aside, provisional = self.decide(self._hidden_fields, interface, upgrade)
        if own is not None and provisional:
            missing = schemas.missing_defaults(own.defaults, schemas.fields_of(interface), required={})
            loader.completers.append(self._fills(Use.PROVISIONAL, loader, own, missing))
        if upgrade is not None:
            loader.completers.append(upgrade.additions)
        loader.aside = Aside(set_aside, provisional)
        loader.keeps_rest = upgrade is None  # An upgrade cannot be rolled back, so removed fields need not be kept.
        self._state.read(loader, interface)

    def _hidden_fields(self, interface: Interface, upgrade: _Upgrade | None) -> tuple[FieldsByClass, FieldsByClass]:
        """Return the stored fields that a load withholds from the code, and the code's fields that are not stored."""
        set_aside = self._fields_to_set_aside(interface, upgrade is not None, upgrade.dropped if upgrade else {})
        for kind, names in upgrade.withheld.items() if upgrade else ():
            set_aside[kind] = names.union(set_aside.get(kind, ()))
        return set_aside, self._provisional_fields(interface)

    def _fields_to_set_aside(
        self, interface: Interface, is_upgrade: bool, dropped: Mapping[str, set[str]]
    ) -> FieldsByClass:
        """Return, by class, the stored fields that the running code's objects cannot hold.

        The load keeps these values separately, so that later snapshots still contain them.

        Args:
            interface: the interface that the state has after the load.
            is_upgrade: whether the load is part of an upgrade to a new class version.
            dropped: by class name, fields that the upgrade removes, and that therefore need not be kept.
        """
        set_aside = early_fields(self._types, interface, only_unknown=True)
        given = schemas.fields_of(interface)
        plain = history.plain_attributes(interface)
        for name, layout in self.code.layouts.items():
            kind = layout.kind
            # An object without a `__dict__` can hold only the fields that the running code declares.
            if not has_instance_dict(kind):
                stored = {*given.get(name, ()), *plain.get(name, ())}
                if not is_upgrade:  # The current version's fields must be kept until the upgrade.
                    stored.update(interface["classes"].get(name, ()))
                without_room = stored.difference(schemas.field_names(layout), dropped.get(name, ()))
                set_aside[kind] = set_aside.get(kind, frozenset()) | without_room
            # An ordinary class, unlike a dataclass, declares no fields.  But it can hold the attributes in its slots
            # and those that its constructor assigns, so leave those on the object.
            if kind in set_aside and is_plain(kind):
                set_aside[kind] -= constructed_attributes(kind).union(slots_of(kind))
        return set_aside

    def _provisional_fields(self, interface: Interface) -> FieldsByClass:
        """Return, by class, the fields that the running code has but `interface` lacks, because no schema added them.

        The names are those that a snapshot uses for an object's fields (see `Shape.read`).
        """
        own = self.own
        if own is None or own.is_outlined_in(interface):
            return {}
        given = schemas.fields_of(interface)
        plain = history.plain_attributes(interface)
        classes = self._types.classes()
        provisional = {}
        for name, fields in own.interface["fields"].items():
            if name not in given:
                continue  # The class is new, so no stored object lacks a field.
            if "fields" not in interface and name in self.code.nested:
                # Before the first schema, nothing records which attributes a nested `Replicated` class had.
                continue
            if history.USAGE not in interface and is_plain(classes[name]):
                # Before protocol 5, nothing records the attributes of an attrs class either.
                continue
            added = set(fields).difference(given[name], plain.get(name, ()), [UNSET])
            if added:
                # A pydantic model keeps all of its private attributes in one dict.
                keys = (PRIVATE if field.startswith(PRIVATE_PREFIX) else field for field in added)
                provisional[classes[name]] = frozenset(keys)
        return provisional

    def _hide_fields(self) -> None:
        """Configure the encoders to omit the fields that not all replicas have.

        A field that exists only in the running code is omitted from both the stored state and call results.  A field
        that a schema has added for a later class version is stored, but is omitted from results until the upgrade.
        """
        state = self._state
        state.types, state.commit.types = self.decide(self._sent_and_stored_types, state.interface)

    def _sent_and_stored_types(self, interface: Interface) -> tuple[Types, Types]:
        classes = self._types.classes()
        declared = self._state.definition.interface["classes"]
        plain = history.plain_attributes(interface)
        # A result must be equal on all replicas, so it has only the fields of the version in effect.
        unsent = {}  # By class, the fields that results omit.
        for name, in_effect in interface["classes"].items():
            added = frozenset(declared.get(name, ())).difference(in_effect, plain.get(name, ()))
            if added:
                unsent[classes[name]] = added
        unstored = self._provisional_fields(interface)
        for kind, fields in unstored.items():
            # Ordinary classes and nested `Replicated` classes declare no fields, so the loop above missed them.
            if self._types.name_of(kind) in self.code.nested or is_plain(kind):
                unsent[kind] = fields
        types = self._types
        return types.hiding(unsent) if unsent else types, types.hiding(unstored) if unstored else types

    # Attributes

    def _fit_to_code(self, loader: Loader) -> None:
        """Adapt the in-memory state so that the running code can use it, without changing what is stored."""
        self._hide_fields()
        self._add_provisional_attributes(loader)
        if self._state.timers.table:
            self._hold_unknown_timers()

    def _add_provisional_attributes(self, loader: Loader) -> None:
        """Give the object the attributes that the running code's `__init__` creates, but that no schema has added yet.

        The methods need them in order to run.  Other replicas lack them, so snapshots and checksums omit them.
        """
        state = self._state
        own = self.own
        if own is None:
            return
        new = self.decide(schemas.new_attributes, state.interface, own)
        names = [name for name in new if name not in vars(state.subject)]
        if names:
            self._assign_initial(loader.nested(is_whole=True), own, names, is_provisional=True)
            state.commit.hidden_attributes |= set(names)

    def _assign_initial(
        self, decoder: Loader, schema: ClassSchema, names: list[str], is_provisional: bool = False
    ) -> set[int]:
        """Set the attributes in `names` to their initial values, which `decoder` reads from the schema.

        `__init__` may make a new attribute share an object with an existing one, as in `self.new = self.old`.  The new
        attribute then gets the object that is stored in `self.old`, not a copy.  Return the `id` of each stored object
        that may be shared in this way.

        `is_provisional` means that the attributes exist only in the running code, and must not affect the checksums.
        """
        state = self._state
        attributes = vars(state.subject)
        others = {name: value for name, value in attributes.items() if name not in names}
        tag = None if is_provisional else AS_STORED  # Changes to an object without a tag are not checksummed.
        initial, initial_timers = decoder.part(schema.late or schema.initial, state.subject, tag, others)
        decoder.finish()
        matched = timer_matching.match(state.interface, schema.interface, schema.timer_ids)
        late_ids = [late_id for _, late_id in schema.timer_ids.values()]
        stored_ids = {late_id: timer.id for late_id, timer in zip(late_ids, matched.timers, strict=False)}
        for name in names:
            value = self._with_stored_timer_id(initial[name], stored_ids, initial_timers)
            dict.__setitem__(attributes, name, value)
        return {id(shared) for shared in decoder.shared.values()}

    def _with_stored_timer_id(self, value: Any, stored_ids: dict[int, int], initial_timers: dict[int, Any]) -> Any:
        """Return a new attribute's initial value, corrected if that value is the id of a timer.

        Suppose that `__init__` has always set a timer, and a code change now keeps its id in a new attribute.  The
        schema's id for that timer may differ from its id in the state, and would then be useless for cancelling it.

        Args:
            value: the initial value from the schema.
            stored_ids: maps the schema's timer ids to the state's.
            initial_timers: the schema's timers, by id.
        """
        table = self._state.timers.table
        is_timer_id = type(value) is int and value in stored_ids and value in initial_timers
        if not is_timer_id or value in table:
            return value
        # If the state has had no schema yet, the mapping is only a guess.  So check that both timers make the same
        # call.
        stored_timer = table.get(stored_ids[value], ())
        if call_of(stored_timer) == call_of(initial_timers[value]):
            return stored_ids[value]
        return value

    # Timers

    def _start_timers(self, loader: Loader, schema: ClassSchema, old: Interface, ids: list[int], time_us: int) -> None:
        """Start timers that a code change has added to `__init__`.

        Skip a timer if a call or `migrate` has already scheduled the same method call.  `ids` selects the timers in
        the schema, `old` is the interface before the change, and the delays count from `time_us`.
        """
        if not ids:
            return
        state = self._state
        table = state.timers.table
        decoder = loader.nested()
        _, timers = decoder.part(schema.late, state.subject, AS_STORED, vars(state.subject))
        decoder.finish()
        # Ignore the timers that `__init__` already set before this change, since it may set two identical timers.
        earlier_ids = {timer.id for timer in timer_matching.known_timers(old)}.difference(ids)
        # Key 0 of the table is not a timer: it holds the last id assigned.
        already_set = [call_of(timer) for id, timer in table.items() if id and id not in earlier_ids]
        for id in ids:
            if id in timers and call_of(timers[id]) not in already_set:
                dict.__setitem__(table, id, timer_edits.counted_from(timers[id], time_us))

    def _withdraw_timers(self, schema: ClassSchema, old: Interface) -> None:
        """After a code rollback, cancel the timers that the newer `__init__` set, if their methods no longer exist.

        `old` is the state's interface before applying `schema`.
        """
        table = self._state.timers.table
        ids = timer_edits.ids_to_withdraw(schema.methods, schema.timer_ids, old.get("timers", {}), table)
        if ids:
            new = self._state.interface = deepcopy(self._state.interface)  # Other objects may share it.
            timer_edits.withdraw(self.code.kind, ids, new["timers"], table)
            timer_matching.forget(new, ids)

    def _record_held_timers(self, schema: ClassSchema, old: Interface, is_newer: bool) -> None:
        """Record in the interface the methods whose timers are suspended, so that no replica runs them.

        These timers were set by a later class version, and call methods that `schema` lacks.  `old` is the previous
        interface, and `is_newer` says whether `schema` has a later version than the state had.
        """
        state = self._state
        held = timer_edits.held_methods(schema.methods, old, state.timers, is_newer)
        if held or "held" in state.interface:
            state.interface = self.decide(schemas.interface_holding, state.interface, self.intern(held))

    def _hold_unknown_timers(self) -> None:
        """On this replica, suspend the timers that newer code has set for methods that the running code lacks.

        This happens after a code rollback, for example.  Other missing methods are mistakes, and are reported later.
        """
        state = self._state
        interface = state.interface
        table = state.timers.table
        if "held" not in interface and state.members.issuperset(map(method_called_by, state.timers.pending())):
            state.timers = Timers(table)  # The usual case.
            return
        is_newer = state.version < state.definition.version
        held = set(interface.get("held", ()))
        held.update(timer_edits.held_methods(state.members, interface, state.timers, is_newer))
        if not is_newer:
            # A newer `__init__` may have set timers for methods that this code lacks.  They will be cancelled once this
            # code's schema is logged.  Suspend them until then, or the load would fail.  Do not suspend a method that
            # also has other timers, which would not be cancelled.
            ids = timer_edits.ids_to_withdraw(state.members, state.initial_timers, interface.get("timers", {}), table)
            if ids:
                # Key 0 of the table is not a timer.
                staying = {method_called_by(timer) for id, timer in table.items() if id and id not in ids}
                held.update({method_called_by(table[id]) for id in ids} - staying)
        state.timers = Timers(table, held)
