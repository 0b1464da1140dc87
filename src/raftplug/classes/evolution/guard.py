"""Runs the checks that keep edited code from losing stored values, at the points of a load or upgrade where they fit.

A refused load stops one node of a rollout and changes nothing, whereas a lost value is lost on all replicas alike, so
that no checksum notices.  The rules themselves are in `edits.py` and `losses.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftplug.classes.evolution import edits, history, losses
from raftplug.classes.evolution.own_code import OwnCode
from raftplug.classes.evolution.schemas import ClassSchema, Interface
from raftplug.classes.rules import PRESENT
from raftplug.classes.snapshots import Loader
from raftplug.classes.tracking.carried import reached
from raftplug.errors import InvalidArgument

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
        """Refuse a state with this interface if its declarations conflict with this code's.

        A conflict that matters only for the objects of one class is left to the loader, which raises if it meets one.
        """
        loader.refusals = self._state.check_interface(loader.header["version"], interface)
        for name, had in interface.get("fields", {}).items():
            if name in self._code.nested:
                edits.check_inner(name, self._code.layouts[name].kind, had, self._code.nested[name].names)

    @contextmanager
    def watching_load(self, loader: Loader) -> Iterator[None]:
        """Watch a block that loads a snapshot, and raise InvalidArgument if this code would lose one of its values."""
        state = self._state
        version = loader.header["version"]
        stored = loader.header["interface"]
        own = self._code.schema(PRESENT)  # Only under the present rules does a schema list the names that are used.
        if own is None or self._was_accepted(stored):
            yield
            return
        losses.check_flags(own.interface, stored)
        losses.check_steps(self._code.kind.__name__, own, stored, version)
        check = self._loss_check(own, version, stored)
        if not check.is_needed():
            yield
            return
        loader.extend = check.note
        yield
        check.finish(vars(state.subject).keys() - state.commit.hidden_attributes)
        check.require_defaults(self._code.nested)

    def could_lose_values(self, version: int, stored: Interface) -> bool:
        """Return whether `watching_load` could refuse a state with this version and interface, for what it holds."""
        own = self._code.schema(PRESENT)
        if own is None or self._was_accepted(stored):
            return False
        check = self._loss_check(own, version, stored)
        return check.could_refuse(self._code.nested, may_be_migrated=version > 1)

    def _was_accepted(self, stored: Interface) -> bool:
        return self.has_run_before and history.USAGE not in stored

    def _loss_check(self, own: ClassSchema, version: int, stored: Interface) -> losses.LossCheck:
        classes = {history.MACHINE_OWNER: self._code.kind}
        classes |= {name: layout.kind for name, layout in self._code.layouts.items()}
        return losses.LossCheck(classes, own, self._code.usage, stored, is_newer=version < own.version)

    def needs_migrated_state(self) -> bool:
        """Return whether this code's methods would miss stored values, or be hidden by them, until `migrate` ran."""
        state = self._state
        if history.USAGE not in state.interface or not state.rules.guards_values:
            return False  # Nothing records what the earlier code has used.
        own = self._code.schema(state.rules)
        if own is None:
            return False
        if losses.hidden_methods(state.subject, own.interface):
            return True
        if losses.fields_turned_methods(self._code.layouts, own.interface, state.interface):
            return True
        return losses.needs_migrated_state(self._code.usage, state.interface)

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
