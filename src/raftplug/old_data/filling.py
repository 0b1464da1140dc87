"""Adapts a state to a changed class until the group logs a schema, which needs protocol 4.

Releases 0.3.0 and 0.4.0 log nothing about a code change.  Instead, each load adds the attributes, field defaults and
timers that this replica's code has gained.  Replicas restart at different indexes, so checksums must exclude these
additions.  While a member runs such a release, this release must do the same, or the replicas would diverge.

A later version of the class may add attributes and fields before that version takes effect.  Their handling depends
on whether the group has seals:

* Without seals (0.3.0), they are hidden: they exist so that the methods can run, but are neither compared nor stored,
  and are reset to their initial values at the upgrade.
* With seals (0.4.0), they become early at the first entry (`keep_early`): they are stored and compared, so that
  writes during the rollout survive.
"""

from __future__ import annotations

import enum
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

from raftplug.classes.evolution import timer_edits
from raftplug.classes.evolution.additions import Additions, early_fields
from raftplug.classes.evolution.aside import Aside
from raftplug.classes.evolution.edits import Declarations
from raftplug.classes.evolution.history import MACHINE_OWNER
from raftplug.classes.evolution.obstacles import refusal
from raftplug.classes.evolution.timer_edits import call_of
from raftplug.classes.snapshots import Loader
from raftplug.classes.state import State
from raftplug.classes.timers import Timers
from raftplug.classes.tracking.sharing import counterparts
from raftplug.old_data.class_rules import rules_of_snapshot


class _NewTimers(NamedTuple):
    """The timers that `__init__` has gained, and the initial attributes, whose objects the timers may refer to."""

    by_id: dict[int, Any]
    initial_attributes: dict[str, Any]


class Filling:
    """Loads and upgrades a state that has no logged schema."""

    def __init__(self, state: State) -> None:
        self._state = state

    def load(self, loader: Loader) -> None:
        """Load a snapshot by the rules of its format, then add the class's new attributes, fields and timers."""
        state = self._state
        initial, _ = state.initial()
        self._read(loader, is_upgrade=False)
        is_newer = state.version < state.definition.version
        timers = self._add_attributes(initial, hides=is_newer)
        if not is_newer:  # The timers of a later version start at its upgrade.
            self._start_timers(timers, time_us=0)

    def keep_early(self) -> None:
        """Make the hidden attributes and fields early.

        These belong to a class version that is not in effect yet.  In a group with seals, this must run before an entry
        changes them.
        """
        state = self._state
        if state.commit.types.hidden:
            self._keep_early_fields(self._by_name(state.commit.types.hidden))
        hidden = state.commit.hidden_attributes
        if hidden or "is_ahead" not in state.interface:
            state.commit.hidden_attributes = frozenset()
            early = sorted({*state.interface.get("early", ()), *hidden})
            state.interface = {**state.interface, "early": early, "is_ahead": True}
            # Reset the attributes: replicas disagree on what calls stored in them, since each restart discards that.
            self._reset(hidden)

    def _keep_early_fields(self, hidden: dict[str, list[str]]) -> None:
        if not hidden:
            return
        state = self._state
        had = state.interface.get("early_fields", {})
        added = {name: sorted([*fields, *had.get(name, ())]) for name, fields in hidden.items()}
        with state.replacing(), self._uncounted():
            state.interface = {**state.interface, "early_fields": had | added}
            self.load(state.loader(state.capture()))  # The fields that were hidden return to their defaults.

    @contextmanager
    def upgrading(self, time_us: int) -> Iterator[None]:
        """Upgrade the state to the class's version.  The `with` block runs `migrate` on a copy of the state.

        Hidden attributes and fields (those of the new version that were not stored yet) get their initial values, and
        are stored and compared from now on.
        """
        state = self._state
        migrates = state.definition.migrates
        lacks_private = state.definition.interface["private"] and "private" not in state.interface
        # Reloading gives objects their new fields, and creates a copy that can be discarded if `migrate` fails.
        needs_reload = state.types.hidden or migrates or lacks_private
        pieces = state.capture() if needs_reload else None
        # In release 0.3.0, `__init__` still sees the earlier version here.
        initial, _ = state.initial(version=0 if state.rules.completes else state.version)
        additions = None
        if pieces is not None:
            additions = self._read(state.loader(pieces), is_upgrade=True, migrates=migrates)
        early = [name for name in state.interface.get("early", ()) if name in initial and migrates]
        timers = self._add_attributes(initial, hides=False)
        with state.setting_aside(early, lambda: self._reset(early)):
            yield
        if additions is not None and state.rules.completes:
            state.atomically(additions.complete_after_migrate)
        self._start_timers(timers, time_us)
        # Restore the fields that were set aside by loading again, since frozen objects cannot be modified in place.
        if any(state.aside.names.values()):
            self._read(state.loader(state.capture()), is_upgrade=True)

    def _read(self, loader: Loader, *, is_upgrade: bool, migrates: bool = False) -> Additions:
        """Load the objects, the version and the interface from a snapshot.

        Args:
            loader: the snapshot's loader.
            is_upgrade: whether the class's version takes effect with this load.  If so, the state was already checked.
            migrates: whether `migrate` runs next.  It must not see the stored values of early fields (those that were
                stored before their class version took effect).
        """
        state = self._state
        definition = state.definition
        version = loader.header["version"]
        stored = loader.header["interface"]
        is_newer = version < definition.version
        additions = Additions(definition.types, stored, are_hidden=is_newer and not is_upgrade, is_edit=not is_newer)
        loader.aside = Aside(early_fields(definition.types, stored, only_unknown=not migrates))
        loader.completers = [additions]
        if not is_upgrade:
            attributes = {MACHINE_OWNER: state.initial_names}
            declarations = Declarations(type(state.subject), definition, attributes, stored, is_newer)
            if declarations.conflicts:
                raise refusal(conflict.text for conflict in declarations.conflicts)
            declarations.warn_of_dropped()
            state.follow(rules_of_snapshot(stored))
        state.rules.limit(additions, definition.migrates and is_newer)
        state.read(loader, stored)

        table = state.timers.table
        if not is_newer:
            had = stored.get("timers", {})
            ids = timer_edits.ids_to_withdraw(state.members, state.initial_timers, had, table)
            timer_edits.withdraw(type(state.subject), ids, had, table)
        held = timer_edits.held_methods(state.members, stored, state.timers, is_newer)
        if held:
            state.timers = Timers(table, held)
        state.check_values(loader)
        return additions

    def _add_attributes(self, initial: dict[str, Any], *, hides: bool) -> _NewTimers:
        """Add the attributes that `__init__` has gained, and return the timers that it has gained."""
        state = self._state
        stored = state.interface
        hidden = state.commit.hidden_attributes
        is_newer = state.version < state.definition.version
        new_keys = timer_edits.new_by_key(
            type(state.subject), list(state.initial_timers), stored.get("timers"), state.timers, is_newer
        )
        timers: dict[Any, Any] = {}
        if new_keys and state.rules.completes:
            # Run `__init__` again, with negative ids for the new timers: the state has already used the normal ids.
            initial, timers = state.initial(dict.fromkeys(new_keys, ""))
        old = {name: value for name, value in vars(state.subject).items() if name not in hidden}
        had = {*stored["attributes"], *stored.get("early", ()), *old}
        new = {name: value for name, value in initial.items() if name not in had}
        self._adopt_own_interface(stored)
        if hides:
            self._hide(stored, new)
        if new:
            with self._uncounted():
                shared = counterparts(initial, old) if state.rules.completes else {}
                state.assign(new, shared)
        return _NewTimers({id: timer for id, timer in timers.items() if id < 0}, initial)

    def _adopt_own_interface(self, stored: dict[str, Any]) -> None:
        """Switch the state to this code's interface, so that nothing is hidden any more.

        The interface also lists the attributes, fields and timer methods that the state has but this code lacks.
        """
        state = self._state
        timers = dict.fromkeys(stored.get("timers", ()), False) | dict.fromkeys(state.initial_timers, True)
        state.interface = {
            **state.definition.interface,
            "attributes": state.initial_names,
            "timers": timers,
        }
        early = set(stored.get("early", ())).difference(state.initial_names)
        unused = {*stored.get("attributes", ()), *stored.get("unused", ())}.difference(state.initial_names)
        for key, names in (("early", early), ("unused", unused), ("held", state.timers.held)):
            if names:
                state.interface[key] = sorted(names)
        state.types = state.commit.types = state.definition.types
        unknown_fields = self._by_name(early_fields(state.types, stored, only_unknown=True))
        if unknown_fields:
            state.interface["early_fields"] = unknown_fields
        state.commit.hidden_attributes = frozenset()

    def _hide(self, stored: dict[str, Any], attributes: dict[str, Any]) -> None:
        """Keep the stored interface, and hide these new attributes and all new fields, until the upgrade."""
        state = self._state
        state.interface = stored
        classes = state.types.classes()
        declared = state.definition.interface["classes"]
        unsent = {}
        for name, old_fields in stored["classes"].items():
            added = frozenset(declared.get(name, ())).difference(old_fields)
            if added:
                unsent[classes[name]] = added
        # Results omit all new fields.  Storage omits only those that are not early.
        early = early_fields(state.types, stored)
        unstored = {}
        for kind, fields in unsent.items():
            not_early = fields.difference(early.get(kind, ()))
            if not_early:
                unstored[kind] = not_early
        state.types = state.types.hiding(unsent)
        state.commit.types = state.types.hiding(unstored)
        state.commit.hidden_attributes = frozenset(attributes)

    def _reset(self, names: Container[str]) -> set[int]:
        """Reset these attributes to their initial values.  Return the `id` of each stored object they may share."""
        state = self._state
        initial, _ = state.initial()
        others = {name: value for name, value in vars(state.subject).items() if name not in names}
        shared = counterparts(initial, others)
        new = {name: value for name, value in initial.items() if name in names}
        if new:
            with self._uncounted():
                state.assign(new, shared)
        return {id(stored) for _, stored in shared.values()}

    def _start_timers(self, new: _NewTimers, time_us: int) -> None:
        """Set the new timers of `__init__`, except those that a call or `migrate` has set already."""
        state = self._state
        timers = {}
        for id, timer in new.by_id.items():
            is_set = any(call_of(pending) == call_of(timer) for pending in state.timers.pending())
            if not is_set:
                timers[id] = timer_edits.counted_from(timer, time_us)
        if timers:
            with self._uncounted():
                state.commit.substitute(counterparts(new.initial_attributes, vars(state.subject)))
                state.store_initial(state.timers.table, timers)
            state.timers = Timers(state.timers.table, state.timers.held)

    def _by_name(self, fields: Mapping[type, frozenset[str]]) -> dict[str, list[str]]:
        """Convert fields by class to an interface's format: sorted lists, keyed by the classes' stored names."""
        return {
            name: sorted(fields[kind])
            for name, kind in self._state.types.classes().items()
            if fields.get(kind) and not issubclass(kind, enum.Enum)
        }

    @contextmanager
    def _uncounted(self) -> Iterator[None]:
        """Keep the changes of a block out of the checksums, because replicas make them at different indexes."""
        state = self._state
        checksums = (state.chain, state.effects, state.changes)
        state.size = None
        state.enter(0)
        yield
        state.chain, state.effects, state.changes = checksums
