"""Loads and upgrades a state after a code change, with or without a schema.

Once a group has logged a schema, only log entries extend its state; `Shaper` handles that case.  A group whose members
are too old for schemas keeps the legacy behavior, in which each load adds whatever is new in that replica's code.  This
module chooses between the two.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import cached_property
from typing import Any, Protocol

from raftplug.classes.evolution.edits import timer_calls
from raftplug.classes.evolution.own_code import NestedDefaults
from raftplug.classes.evolution.parameters import PARAMETERS, check_parameters, public_parameters
from raftplug.classes.evolution.schemas import ClassSchema
from raftplug.classes.shaper import Shaper
from raftplug.classes.snapshots import Loader
from raftplug.classes.state import State
from raftplug.classes.tracking.current import here
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import type_name


class WithoutSchema(Protocol):
    """Legacy implementation of the corresponding `EvolvingState` methods, for groups that have logged no schema."""

    def keep_early(self) -> None: ...

    def load(self, loader: Loader) -> None: ...

    def upgrading(self, time_us: int) -> AbstractContextManager[None]: ...


class EvolvingState(State):
    """A `State` that can load snapshots written by different code, and can be upgraded to a later class version.

    Args:
        subject, initialize: the object, not yet initialized, and a function that calls its `__init__`.
        without_schema, earlier_defaults: the behavior of earlier releases, which `legacy.new_state` supplies.
    """

    def __init__(
        self,
        subject: Any,
        initialize: Callable[[], None],
        without_schema: Callable[[State], WithoutSchema],
        earlier_defaults: NestedDefaults,
    ) -> None:
        self._without_schema = without_schema
        self._earlier_defaults = earlier_defaults
        super().__init__(subject, initialize)

    @cached_property
    def shaper(self) -> Shaper:
        return Shaper(self, self._earlier_defaults)

    def keep_early(self) -> None:
        """During a rollout, start storing the attributes and fields that only the new class version has.

        The new version is not in effect yet, but a call may already write to them, and those writes would otherwise be
        lost.  So call this before applying an entry.  If the state has a schema, they are already stored.
        """
        if not self.has_schema():
            self._without_schema(self).keep_early()

    def load(
        self,
        pieces: Iterator[bytes],
        *,
        schema_follows: bool = False,
        checks: bool = True,
        header: dict[str, Any] | None = None,
    ) -> None:
        """Replace the state with a snapshot.  If this raises, the state is unchanged.

        Args:
            pieces: the snapshot.
            schema_follows: whether the caller will apply a schema next.  Normally, loading a state that has never
                had a schema adds the running code's new attributes and fields.  With this flag, it adds nothing.
            checks: whether to reject a state that the running code cannot use.  A state without a schema is always
                checked.
            header: the decoded header, if `pieces` lacks it.
        """
        with self.replacing():
            loader = self.loader(pieces, header)
            version = loader.header["version"]
            interface = loader.header["interface"]
            if version > self.definition.version:  # A migration cannot be undone.
                raise InvalidArgument(
                    f"the state has version {version}, and {type_name(self.subject)} has version "
                    f"{self.definition.version}"
                )
            is_keyed = here.key is not None
            if schema_follows or "shape" in interface:
                self.shaper.load(loader, checks)
            elif is_keyed:
                # The group stores one object per key.  Such an object may have been saved many code changes ago, and
                # each of those changes was accepted at the time.  So skip the checks for data loss (`EditGuard`).
                self._without_schema(self).load(loader)
            else:
                with self.shaper.guard.watching_load(loader):
                    self._without_schema(self).load(loader)
            # Check that the arguments of pending timers still fit their methods.  For a group with one object per key,
            # `EditCheck` does this instead, with one record of parameters for all objects.
            if checks and not is_keyed:
                calls = timer_calls(self.timers.pending())
                parameters = loader.header.get(PARAMETERS, public_parameters(interface))
                self.parameters = check_parameters(type(self.subject), calls, parameters)
        self.effects = self.changes = 0  # Reset the checksums of recent changes: no log entry caused this load.

    def apply_own_schema(self, time_us: int) -> ClassSchema | None:
        """Prepare a dry run of `migrate`: apply the running code's schema to this temporary copy, and return it.

        In a real upgrade, this schema would be logged and applied first.  A state without a schema is left as it is.
        """
        schema = self.shaper.own if self.has_schema() else None
        if schema is not None:
            self.shaper.apply_schema(schema, time_us)
        return schema

    def upgrading(self, schema: ClassSchema | None, time_us: int) -> AbstractContextManager[None]:
        """Return a context manager that upgrades the state to a new class version.

        The caller runs `migrate` in the `with` block, which works on a copy of the state.  `schema` is the new
        version's schema, if any, and `time_us` is the time in the upgrade's log entry.
        """
        if schema and self.has_schema():
            return self.shaper.upgrading(schema, time_us)
        return self._without_schema(self).upgrading(time_us)
