"""`Filling`: how a state follows an edited class until its first shape, which needs protocol 4.

Each load adds the attributes, field defaults and timers of this replica's code, without a checksum.  Without seals,
those of a later version are hidden until it takes effect; with seals they are early.  See `State`.
"""

from __future__ import annotations

import enum
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from raftplug._compat.class_rules import rules_of_snapshot
from raftplug.classes.evolution import edits
from raftplug.classes.evolution.additions import Additions, early_fields
from raftplug.classes.evolution.aside import Aside
from raftplug.classes.snapshots import Loader
from raftplug.classes.state import State
from raftplug.classes.timers import Timers
from raftplug.classes.tracking.sharing import counterparts

_NewTimers = tuple[dict[int, Any], dict[str, Any]]
"""Timers by id, and the initial attributes, whose objects their arguments may share."""


class Filling:
    """Loads and upgrades one state."""

    def __init__(self, state: State) -> None:
        self._state = state

    def _expose(self, stored: dict[str, Any]) -> None:
        state = self._state
        timers = dict.fromkeys(stored.get("timers", ()), False) | dict.fromkeys(state.initial_timers, True)
        state.interface = {
            **state.definition.interface,
            "attributes": state.initial_names,
            "timers": timers,
        }
        carried = {*stored.get("early", ())}.difference(state.initial_names)
        unused = {*stored.get("attributes", ()), *stored.get("unused", ())}.difference(state.initial_names)
        for key, names in (("early", carried), ("unused", unused), ("held", state.timers.held)):
            if names:
                state.interface[key] = sorted(names)
        state.types = state.commit.types = state.definition.types
        if fields := self._named(early_fields(state.types, stored, lacking=True)):
            state.interface["early_fields"] = fields
        state.commit.hidden_attributes = frozenset()

    def _named(self, fields: Mapping[type, frozenset[str]]) -> dict[str, list[str]]:
        state = self._state
        return {
            name: sorted(fields[kind])
            for name, kind in state.types.classes().items()
            if fields.get(kind) and not issubclass(kind, enum.Enum)
        }

    @contextmanager
    def _uncounted(self) -> Iterator[None]:
        """The checksums omit the changes of this block: replicas make them at different indexes."""
        state = self._state
        kept, state.size = (state.chain, state.effects, state.changes), None
        state.enter(0)
        yield
        state.chain, state.effects, state.changes = kept

    def keep_early(self) -> None:
        """Before an entry of a group with seals, while the class has a later version: hide nothing any more."""
        state = self._state
        if state.commit.types.hidden and (fields := self._named(state.commit.types.hidden)):
            had = state.interface.get("early_fields", {})
            fields = {name: sorted([*each, *had.get(name, ())]) for name, each in fields.items()}
            with state.replacing(), self._uncounted():
                state.interface = {**state.interface, "early_fields": had | fields}
                self.load(state.loader(state.capture()))  # The fields that were hidden return to their defaults.
        hidden = state.commit.hidden_attributes
        if hidden or "is_ahead" not in state.interface:
            state.commit.hidden_attributes = frozenset()
            early = sorted({*state.interface.get("early", ()), *hidden})
            state.interface = {**state.interface, "early": early, "is_ahead": True}
            self._reset(hidden)  # Replicas differ in what they hid.

    def _reset(self, names: Container[str]) -> set[int]:
        """Give attributes their initial values; returns the ids of the other objects that these may share."""
        state = self._state
        initial, _ = state.initial()
        shared = counterparts(initial, {name: each for name, each in vars(state.subject).items() if name not in names})
        if new := {name: each for name, each in initial.items() if name in names}:
            with self._uncounted():
                state.assign(new, shared)
        return {id(each) for _, each in shared.values()}

    def load(self, loader: Loader) -> None:
        """Take the state of a snapshot by the rules of its format, and add what this code's class has gained."""
        state = self._state
        initial, _ = state.initial()
        self._read(loader, reveals=False)
        is_behind = state.version < state.definition.version
        timers = self._extend(initial, hides=is_behind)
        if not is_behind:
            self._start(timers, 0)

    @contextmanager
    def upgrading(self, time_us: int) -> Iterator[None]:
        """Give what is hidden its initial value, and count it from now on.  The block migrates a copy of the state."""
        state = self._state
        lacks_private = state.definition.interface["private"] and "private" not in state.interface
        pieces = state.capture() if state.types.hidden or state.definition.migrates or lacks_private else None
        initial, _ = state.initial(version=0 if state.rules.completes else state.version)
        loader = None if pieces is None else state.loader(pieces)
        additions = None if loader is None else self._read(loader, reveals=True, migrates=state.definition.migrates)
        early = [name for name in state.interface.get("early", ()) if name in initial and state.definition.migrates]
        timers = self._extend(initial, hides=False)
        with state.setting_aside(early, lambda: self._reset(early)):
            yield
        if additions is not None and state.rules.completes:
            state.atomically(additions.migrated)
        self._start(timers, time_us)
        if any(state.aside.names.values()):  # Only a load can give frozen objects their fields back.
            self._read(state.loader(state.capture()), reveals=True)

    def _read(self, loader: Loader, *, reveals: bool, migrates: bool = False) -> Additions:
        """Take the objects, the version and the interface of a snapshot.

        Args:
            loader: of the snapshot.
            reveals: whether the class's version takes effect with this load.
            migrates: whether `migrate` follows, which sees no values of early fields.
        """
        state = self._state
        definition, version, stored = state.definition, loader.header["version"], loader.header["interface"]
        is_newer = version < definition.version
        additions = Additions(definition.types, stored, is_newer and not reveals, not is_newer)
        loader.aside = Aside(early_fields(definition.types, stored, lacking=not migrates))
        loader.completers = [additions]
        if not reveals:
            for refusal in state.check_interface(version, stored).values():
                raise refusal
            state.follow(rules_of_snapshot(stored))
        state.rules.limit(additions, definition.migrates and is_newer)
        state.read(loader, stored)
        table, had = state.timers.table, stored.get("timers", {})
        if not is_newer:
            gone = edits.withdrawn(state.members, state.initial_timers, had, table)
            edits.withdraw_timers(type(state.subject), gone, had, table)
        if held := edits.held_timers(state.members, stored, state.timers, is_newer):
            state.timers = Timers(table, held)
        state.check_values(loader)
        return additions

    def _extend(self, initial: dict[str, Any], *, hides: bool) -> _NewTimers:
        """Add the attributes that `__init__` has gained, and return the timers that it has gained."""
        state = self._state
        stored, hidden = state.interface, state.commit.hidden_attributes
        is_newer = state.version < state.definition.version
        late = edits.new_timers(
            type(state.subject), [*state.initial_timers], stored.get("timers"), state.timers, is_newer
        )
        initial, timers = state.initial(dict.fromkeys(late, "")) if late and state.rules.completes else (initial, {})
        old = {name: each for name, each in vars(state.subject).items() if name not in hidden}
        had = {*stored["attributes"], *stored.get("early", ()), *old}
        new = {name: each for name, each in initial.items() if name not in had}
        self._expose(stored)
        if hides:
            self._hide(stored, new)
        if new:
            with self._uncounted():
                state.assign(new, counterparts(initial, old) if state.rules.completes else {})
        return {id: timer for id, timer in timers.items() if id < 0}, initial

    def _start(self, new: _NewTimers, time_us: int) -> None:
        """Set the new timers of `__init__`, except those that a call or `migrate` has set."""
        state = self._state
        timers = {
            id: (time_us + timer[0], *timer[1:])
            for id, timer in new[0].items()
            if not any(each[1:] == timer[1:] for each in state.timers.pending())
        }
        if timers:
            with self._uncounted():
                state.commit.substitute(counterparts(new[1], vars(state.subject)))
                state.store_initial(state.timers.table, timers)
            state.timers = Timers(state.timers.table, state.timers.held)

    def _hide(self, stored: dict[str, Any], attributes: dict[str, Any]) -> None:
        state = self._state
        classes, known = state.types.classes(), state.definition.interface["classes"]
        added = {name: frozenset(known[name]) - set(old) for name, old in stored["classes"].items() if name in known}
        state.interface = stored
        hidden = {classes[name]: fields for name, fields in added.items() if fields}
        state.types, early = state.types.hiding(hidden), early_fields(state.types, stored)
        unstored = {kind: rest for kind, fields in hidden.items() if (rest := fields.difference(early.get(kind, ())))}
        state.commit.types = state.types.hiding(unstored)
        state.commit.hidden_attributes = frozenset(attributes)
