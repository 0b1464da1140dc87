"""Checks the running code against a state's interface.

Both nodes and the `rehearse` command use these checks.

Rejecting a load is the safe choice: it stops one node of a rollout and changes nothing.  A lost value, in contrast, is
lost on all replicas alike, so no checksum detects it.  The rules are in `edits.py`, `losses.py` and `stored_types.py`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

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
from raftplug.inspection.foreign import described
from raftplug.machine.failures import stops

if TYPE_CHECKING:
    from raftplug.classes.state import State


class EditGuard:
    """Checks the running code against each snapshot that a `State` loads, and rejects code that would lose data.

    Attributes:
        has_run_before: whether the log shows that the group ran this class before protocol 5.  If so, the code change
            was accepted back then, and a snapshot from before it must still load: rejecting it would save no data.
    """

    def __init__(self, state: State, code: OwnCode, decide: Callable[..., Any]) -> None:
        self._state = state
        self._decide = decide
        self._code = code
        self.has_run_before = False

    def check_declarations(self, loader: Loader, interface: Interface) -> None:
        """Raise if the running code's attributes or fields conflict with those in `interface`, as after a rename.

        If a conflict affects only the instances of one class, the loader is set up to raise when it meets an instance.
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
        """Wrap a block that loads a snapshot, and raise one InvalidArgument that lists all conflicts with this code."""
        version = loader.header["version"]
        stored = loader.header["interface"]
        # Describe the running code as the current release does, even if the group still follows an older release's
        # behavior.  Descriptions in the older formats do not list the names that the code uses.
        own = self._code.schema(PRESENT)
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
                    fields.setdefault(conflict.name, None)  # Let the load continue, to find the other problems.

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
        """Wrap a load whose checks come later, and turn a KeyError for a missing field into an error with a remedy.

        A named tuple that lacks a field fails during the load itself, before any check could run.
        """
        try:
            yield
        except KeyError as raised:
            conflicts = self._declarations(loader.header["version"], loader.header["interface"]).conflicts
            owners = {conflict.owner for conflict in conflicts if conflict.name in raised.args}
            if not owners:
                raise
            raise refusal(conflict.text for conflict in conflicts if conflict.owner in owners) from None

    def check_sent(self, version: int, stored: Interface, is_kept: Callable[[str], bool]) -> None:
        """Raise if the running code conflicts with an object in an outbox message or in a cached call result.

        Such objects are stored outside the state, so loading the state does not check them.

        Args:
            version, stored: the class version and the interface of the state.
            is_kept: returns whether any such message or result contains an instance of the class with a given name.
        """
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
        """Return whether this code might be rejected for some state with this class version and interface.

        This looks at no stored values.  If it returns False, the caller need not load the state to check it.
        """
        if self.has_other_types(version, stored) or self._suspect_flags(stored):
            return True
        own = self._code.schema(PRESENT)
        if own is None or self._was_accepted(stored):
            return False
        check = self._loss_check(own, version, stored)
        return check.could_refuse(self._code.nested, may_be_migrated=version > 1)

    def _attributes(self) -> dict[str, Any]:
        """Return the stored attributes of the root object (the `Replicated` instance)."""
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
        """After a load, return a message for each attribute or field whose values would be lost or missing."""
        if self._was_accepted(stored) or not check.is_needed():
            return {}
        check.finish(self._attributes(), vars(self._state.subject))
        if history.USAGE in stored:
            check.require_defaults(self._code.nested)
            return check.obstacles
        # The state is from before protocol version 5.  The release that wrote it accepted such code changes, and its
        # backups must stay restorable with the same program, so only warn.  Still reject a rename like `balance` to
        # `_balance`, for which that release returned wrong results.
        refused = {place: text for place, text in check.obstacles.items() if check.has_private_twin(place)}
        for place in sorted(check.obstacles.keys() - refused.keys()):
            warn("%s", check.obstacles[place])
        return refused

    def _was_accepted(self, stored: Interface) -> bool:
        """Return whether an older release has already accepted this code, so that newer checks must not reject it.

        That requires two things: the log shows that the group ran this class before protocol version 5, and the state
        is from before that version too.  Rejecting the code now would save no data.
        """
        return self.has_run_before and history.USAGE not in stored

    def _loss_check(self, own: ClassSchema, version: int, stored: Interface) -> losses.LossCheck:
        return losses.LossCheck(self._code.classes, own, self._code.usage, stored, is_newer=version < own.version)

    # Types

    def _changed_flags(self, own: ClassSchema, stored: Interface) -> list[str]:
        """After a load, return a message for each renumbered Flag that the state holds or a method signature uses."""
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
        """Return a tentative conflict for each `enum.Flag` class whose members may have been renumbered.

        This applies only to states from before protocol version 5, which record the members' order but not their
        values.
        """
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
        """Return the attributes and fields whose annotations this code changes, mapped to their old annotations."""
        recorded = history.recorded_types(stored)
        if recorded is None:
            return {}
        changed = self._code.stored_types.changed(recorded)
        if not changed or history.had_types(stored, self._code.stored_types.texts):
            # If the state had these annotations earlier, the code is being rolled back, which must always be possible.
            return {}
        # Skip new attributes and fields: they hold only values that this code has stored.
        places = {*history.history_of(stored)["since"], *history.history_of(stored)["dropped"], *recorded}
        assigned = stored[history.USAGE]["assigned"]
        return {place: text for place, text in changed.items() if place in places or name_of(place) in assigned}

    def _unconverted_types(self, version: int, stored: Interface) -> dict[str, str]:
        """Return the attributes and fields whose annotations changed, and that `migrate` is not going to convert.

        Each maps to its old annotation.  If the state's `version` is older than the class's, `migrate` has yet to run,
        and is assumed to convert every name that it mentions.
        """
        changed = self.changed_types(stored)
        if version == self._state.definition.version:
            return changed
        return {place: text for place, text in changed.items() if not self._code.usage.migrates(name_of(place))}

    def _misfits(self, version: int, stored: Interface) -> dict[str, str]:
        """After a load, return a message for each attribute or field whose values do not fit its new annotation."""
        changed = self._unconverted_types(version, stored)
        found = self._code.stored_types.misfits(self._attributes(), self._state.timers.table, changed)
        remedy = "raise the version and convert the values in migrate, or let the annotation allow both types"
        return {place: f"{text}: {remedy}" for place, text in found.items()}

    # Upgrades

    def require_converted_values(self, schema: ClassSchema) -> None:
        """After `migrate` has run, raise if it left values that do not fit their changed annotations.

        `schema` describes the class version that the state is being upgraded to.  Only the attributes and fields that
        `migrate` mentions are checked.
        """
        changed = self._decide(self._converted_types, self._state.interface, schema)
        found = self._code.stored_types.misfits(self._attributes(), self._state.timers.table, changed)
        if found:
            raise refusal(f"{text}: convert every such value in migrate" for text in found.values())

    def _converted_types(self, stored: Interface, schema: ClassSchema) -> dict[str, str]:
        types = self._code.stored_types
        logged = history.recorded_types(schema.interface) or {}
        changed = {}
        for place, text in self.changed_types(stored).items():
            # The running code may be of an even later version than `schema`.  Skip annotations on which they disagree.
            if logged.get(place) == types.texts[place] and self._code.usage.migrates(name_of(place)):
                changed[place] = text
        return changed

    def require_visible_methods(self, schema: ClassSchema) -> None:
        """Raise if `migrate` has left a dropped attribute in place that has the name of a method in the new version.

        An instance attribute shadows a method of its class, so the method could never be called.
        """
        if history.USAGE not in schema.interface:
            return
        subject = self._state.subject
        hidden = [name for name in losses.hidden_methods(subject, schema.interface) if name in schema.methods]
        turned = self._decide(losses.fields_turned_methods, self._code.layouts, schema.interface, self._state.interface)
        for kind, name in turned:
            stored_objects = reached([vars(subject)], skipped=()).values()
            if any(isinstance(stored, kind) and name in vars(stored) for stored in stored_objects):
                hidden.append(f"{kind.__name__}.{name}")
        if hidden:
            raise InvalidArgument(f"the stored attribute {hidden[0]} would hide the method of that name: delete it")
