"""Compares the names and types that a state stores with the running code, for a node and for `rehearse` alike.

A refused load stops one node of a rollout and changes nothing, whereas a lost value is lost on all replicas alike, so
that no checksum notices.  The rules themselves are in `edits.py`, `losses.py` and `stored_types.py`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from raftplug._machine.failures import stops
from raftplug._util.foreign import described
from raftplug.classes.evolution import edits, history, losses, moved_flags
from raftplug.classes.evolution.history import MACHINE_OWNER, name_of, place_of
from raftplug.classes.evolution.obstacles import Conflict, refusal
from raftplug.classes.evolution.own_code import OwnCode
from raftplug.classes.evolution.schemas import ClassSchema, Interface
from raftplug.classes.evolution.stored_types import stored_flags
from raftplug.classes.rules import PRESENT
from raftplug.classes.snapshots import Loader
from raftplug.classes.tracking.carried import reached
from raftplug.classes.tracking.current import warn
from raftplug.errors import InvalidArgument, RaftplugError

if TYPE_CHECKING:
    from raftplug.classes.state import State


class EditGuard:
    """Compares the running code with the states that one `State` loads.

    Attributes:
        has_run_before: whether the log shows that the group has run this class before protocol 5.  The edit was then
            accepted in its time, and a snapshot from before it must still load: to refuse it could save no value.
    """

    def __init__(self, state: State, code: OwnCode) -> None:
        self._state = state
        self._code = code
        self.has_run_before = False

    def check_declarations(self, loader: Loader, interface: Interface) -> None:
        """Refuse the interface that a logged schema gives to the state, if it conflicts with this code.

        A conflict that matters only for the objects of one class is left to the loader, which raises if it meets one.
        """
        declarations = self._declarations(loader.header["version"], interface)
        texts: dict[str, list[str]] = {}
        for conflict in declarations.conflicts:
            texts.setdefault(conflict.owner, []).append(conflict.text)
        if MACHINE_OWNER in texts:
            raise refusal(texts[MACHINE_OWNER])
        loader.refusals = {self._code.classes[owner]: refusal(found) for owner, found in texts.items()}
        declarations.warn_of_dropped()

    @contextmanager
    def watching_load(self, loader: Loader) -> Iterator[None]:
        """Watch a block that loads a snapshot, and raise one InvalidArgument with all obstacles to this code."""
        version = loader.header["version"]
        stored = loader.header["interface"]
        own = self._code.schema(PRESENT)  # Only under the present rules does a schema list the names that are used.
        if own is None:
            self.check_declarations(loader, stored)
            yield
            self._state.check_values(loader)
            return
        declarations = self._declarations(version, stored)
        check = self._loss_check(own, version, stored)

        def note(owner: str, fields: dict[str, Any], record: object) -> None:
            check.note(owner, fields)
            for conflict in declarations.conflicts:
                if conflict.owner == owner and conflict.concerns_all:
                    fields.setdefault(conflict.name, None)  # The load is refused, but goes on to find the rest.

        if declarations.conflicts or check.is_needed():
            loader.extend = note
        try:
            yield
        except Exception as raised:
            causes = [conflict.text for conflict in declarations.conflicts if check.concerns_objects(conflict)]
            if stops(raised) or not causes:
                raise
            raise refusal(causes) from raised

        by_place = self._lost_values(check, stored) | self._misfits(version, stored)
        for conflict in declarations.conflicts:
            is_attribute = conflict.owner == MACHINE_OWNER and conflict.name in self._attributes()
            if is_attribute or check.concerns_objects(conflict):
                by_place[place_of(conflict.owner, conflict.name)] = conflict.text
        obstacles = [*by_place.values(), *self._changed_flags(own, stored)]
        obstacles += losses.lost_steps(self._code.kind.__name__, own, stored, version)
        try:
            self._state.check_values(loader)
        except RaftplugError as error:
            if not obstacles:
                raise
            obstacles.append(described(error))
        if obstacles:
            raise refusal(obstacles)
        declarations.warn_of_dropped()

    @contextmanager
    def explaining_load(self, loader: Loader) -> Iterator[None]:
        """Watch a load that is judged later.  It fails at once if a named tuple lacks a field, so give the remedy."""
        try:
            yield
        except KeyError as raised:
            conflicts = self._declarations(loader.header["version"], loader.header["interface"]).conflicts
            owners = {conflict.owner for conflict in conflicts if conflict.name in raised.args}
            if not owners:
                raise
            raise refusal(conflict.text for conflict in conflicts if conflict.owner in owners) from None

    def check_sent(self, version: int, stored: Interface, is_kept: Callable[[str], bool]) -> None:
        """Refuse the conflicts of those classes of which a waiting message or a kept outcome has a value."""
        conflicts = [conflict for conflict in self._conflicts(version, stored) if not conflict.is_only_dropped]
        conflicts += self._renumbered_suspects(stored, values=[])
        kept = set(filter(is_kept, {conflict.owner for conflict in conflicts} - {MACHINE_OWNER}))
        if kept:
            where = "in a waiting message or the kept result of a call"
            raise refusal(f"{where}, {conflict.text}" for conflict in conflicts if conflict.owner in kept)

    def has_other_types(self, version: int, stored: Interface) -> bool:
        """Return whether this code declares fields, annotations or flags that stored values may not fit."""
        return bool(self._conflicts(version, stored) or self._unconverted_types(version, stored))

    def could_lose_values(self, version: int, stored: Interface) -> bool:
        """Return whether `watching_load` could refuse a state with this version and interface, for what it holds."""
        if self.has_other_types(version, stored) or self._suspect_flags(stored):
            return True
        own = self._code.schema(PRESENT)
        if own is None or self._was_accepted(stored):
            return False
        check = self._loss_check(own, version, stored)
        return check.could_refuse(self._code.nested, may_be_migrated=version > 1)

    def _attributes(self) -> dict[str, Any]:
        """Return the stored attributes of the machine's object."""
        hidden = self._state.commit.hidden_attributes
        return {name: value for name, value in vars(self._state.subject).items() if name not in hidden}

    # Names

    def _declarations(self, version: int, stored: Interface) -> edits.Declarations:
        definition = self._state.definition
        attributes = {MACHINE_OWNER: self._state.initial_names}
        attributes |= {name: inner.names for name, inner in self._code.nested.items()}
        return edits.Declarations(self._code.kind, definition, attributes, stored, version < definition.version)

    def _conflicts(self, version: int, stored: Interface) -> list[Conflict]:
        own = self._code.schema(PRESENT)
        flags = () if own is None else losses.renumbered_flags(own.interface, stored)
        return [*self._declarations(version, stored).conflicts, *flags]

    def _lost_values(self, check: losses.LossCheck, stored: Interface) -> dict[str, str]:
        """After a load, return by place what this code would leave behind, or would miss."""
        if self._was_accepted(stored) or not check.is_needed():
            return {}
        check.finish(self._attributes(), vars(self._state.subject))
        if history.USAGE in stored:
            check.require_defaults(self._code.nested)
            return check.obstacles
        # The release that wrote this state accepted such edits, and its backups must restore with the same program.
        # The exception is `balance` becoming `_balance`, with which that release gave wrong answers.
        refused = {place: text for place, text in check.obstacles.items() if check.has_private_twin(place)}
        for place in sorted(check.obstacles.keys() - refused.keys()):
            warn("%s", check.obstacles[place])
        return refused

    def _was_accepted(self, stored: Interface) -> bool:
        return self.has_run_before and history.USAGE not in stored

    def _loss_check(self, own: ClassSchema, version: int, stored: Interface) -> losses.LossCheck:
        return losses.LossCheck(self._code.classes, own, self._code.usage, stored, is_newer=version < own.version)

    # Types

    def _changed_flags(self, own: ClassSchema, stored: Interface) -> list[str]:
        """After a load, describe the renumbered Flags that the state holds, or that callers send or get."""
        conflicts = list(losses.renumbered_flags(own.interface, stored))
        if not conflicts and not self._suspect_flags(stored):
            return []
        values = stored_flags([self._attributes(), self._state.timers.table])
        conflicts += self._renumbered_suspects(stored, values)
        held: set[type] = {type(value) for value in values}
        definition = self._state.definition
        classes = definition.types.classes()
        in_signatures = re.findall(r"\w+", str([*definition.writes.values(), *definition.reads.values()]))
        held.update(kind for kind in classes.values() if kind.__name__ in in_signatures)
        return [conflict.text for conflict in conflicts if classes[conflict.owner] in held]

    def _suspect_flags(self, stored: Interface) -> list[Conflict]:
        """Return the Flags that may have been renumbered since a state from before protocol 5."""
        if self._was_accepted(stored):
            return []
        return list(moved_flags.suspects(self._state.definition.types.classes(), stored))

    def _renumbered_suspects(self, stored: Interface, values: list[Any]) -> list[Conflict]:
        classes = self._state.definition.types.classes()
        return [
            suspect
            for suspect in self._suspect_flags(stored)
            if moved_flags.is_renumbered(classes[suspect.owner], stored["classes"][suspect.owner], values)
        ]

    def changed_types(self, stored: Interface) -> dict[str, str]:
        """Return the places of a state whose annotations this code changes, each with its earlier one."""
        recorded = history.recorded_types(stored)
        if recorded is None:
            return {}
        changed = self._code.stored_types.changed(recorded)
        if not changed or history.had_types(stored, self._code.stored_types.texts):
            return {}  # A rollback must always be possible.
        # A new place holds only what this code has put there.
        places = {*history.history_of(stored)["since"], *history.history_of(stored)["dropped"], *recorded}
        assigned = stored[history.USAGE]["assigned"]
        return {place: text for place, text in changed.items() if place in places or name_of(place) in assigned}

    def _unconverted_types(self, version: int, stored: Interface) -> dict[str, str]:
        """Return those of the changed annotations whose values no pending `migrate` may convert."""
        changed = self.changed_types(stored)
        if version == self._state.definition.version:
            return changed
        return {place: text for place, text in changed.items() if not self._code.usage.migrates(name_of(place))}

    def _misfits(self, version: int, stored: Interface) -> dict[str, str]:
        """After a load, return by place the changed annotations that stored values do not fit."""
        changed = self._unconverted_types(version, stored)
        found = self._code.stored_types.misfits(self._attributes(), self._state.timers.table, changed)
        remedy = "raise the version and convert the values in migrate, or let the annotation allow both types"
        return {place: f"{text}: {remedy}" for place, text in found.items()}

    # Upgrades

    def require_converted_values(self, schema: ClassSchema) -> None:
        """Fail a migration that leaves values which the changed annotations of its version do not allow."""
        types = self._code.stored_types
        logged = history.recorded_types(schema.interface) or {}
        changed = {}
        for place, text in self.changed_types(self._state.interface).items():
            # The running code may be of a still later version, with other annotations.
            if logged.get(place) == types.texts[place] and self._code.usage.migrates(name_of(place)):
                changed[place] = text
        found = types.misfits(self._attributes(), self._state.timers.table, changed)
        if found:
            raise refusal(f"{text}: convert every such value in migrate" for text in found.values())

    def require_visible_methods(self, schema: ClassSchema) -> None:
        """Fail a migration that leaves a dropped attribute under the name of a method of its version.

        Python finds the attribute of an instance before the method of its class, so the method could never be called.
        """
        if history.USAGE not in schema.interface:
            return
        subject = self._state.subject
        hidden = [name for name in losses.hidden_methods(subject, schema.interface) if name in schema.methods]
        for kind, name in losses.fields_turned_methods(self._code.layouts, schema.interface, self._state.interface):
            stored_objects = reached([vars(subject)], skipped=()).values()
            if any(isinstance(stored, kind) and name in vars(stored) for stored in stored_objects):
                hidden.append(f"{kind.__name__}.{name}")
        if hidden:
            raise InvalidArgument(f"the stored attribute {hidden[0]} would hide the method of that name: delete it")
