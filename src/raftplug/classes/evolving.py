"""The entry point for loading a state with edited code, and for upgrading it to a later version of its class.

Once a group has logged a *schema* (the attributes, fields and timers of its class), only log entries add to its state:
`Shaper` does that.  A group whose members are too old for schemas keeps the earlier way, in which each load adds what
the replica's own code has gained.  This module chooses between the two.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import cached_property
from typing import Any, Protocol

from raftplug._util.foreign import type_name
from raftplug.classes.evolution.edits import timer_calls
from raftplug.classes.evolution.own_code import NestedDefaults
from raftplug.classes.evolution.parameters import PARAMETERS, check_parameters, public_parameters
from raftplug.classes.evolution.schemas import ClassSchema
from raftplug.classes.shaper import Shaper
from raftplug.classes.snapshots import Loader
from raftplug.classes.state import State
from raftplug.classes.tracking.current import here
from raftplug.errors import InvalidArgument


class WithoutSchema(Protocol):
    """Does the work of `EvolvingState`'s methods of the same names for a state whose group has logged no schema."""

    def keep_early(self) -> None: ...

    def load(self, loader: Loader) -> None: ...

    def upgrading(self, time_us: int) -> AbstractContextManager[None]: ...


class EvolvingState(State):
    """A `State` that can load the snapshots of other forms of its class, and can be upgraded.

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
        """Make what a later version of the class adds a part of the stored state, before an entry can change it.

        Otherwise the writes to it during a rollout would be lost.  Where there is a schema, that has done so already.
        """
        if not self.has_schema():
            self._without_schema(self).keep_early()

    def load(self, pieces: Iterator[bytes], *, schema_follows: bool = False, checks: bool = True) -> None:
        """Replace the state by that of a snapshot.  If this raises, the state is as before.

        Args:
            pieces: the snapshot.
            schema_follows: whether a schema will be applied next, so that a state that has had none gains nothing.
            checks: whether to refuse a state that this code could not run.  One without schemas is always checked.
        """
        with self.replacing():
            loader = self.loader(pieces)
            version = loader.header["version"]
            interface = loader.header["interface"]
            if version > self.definition.version:  # A migration cannot be undone.
                raise InvalidArgument(
                    f"the state has version {version}, and {type_name(self.subject)} has version "
                    f"{self.definition.version}"
                )
            parameters = loader.header.get(PARAMETERS, public_parameters(interface))
            is_keyed = here.key is not None
            if schema_follows or "shape" in interface:
                self.shaper.load(loader, checks)
            elif is_keyed:
                # No guard: the row may date from before any number of edits, which were accepted in their time.
                self._without_schema(self).load(loader)
            else:
                with self.shaper.guard.watching_load(loader):
                    self._without_schema(self).load(loader)
            if checks and not is_keyed:  # Keyed objects share one record of parameters, which `EditCheck` compares.
                calls = timer_calls(self.timers.pending())
                self.parameters = check_parameters(type(self.subject), calls, parameters)
        self.effects = self.changes = 0  # The checksums of recent changes: a load is no entry's change.

    def upgrading(self, schema: ClassSchema | None, time_us: int) -> AbstractContextManager[None]:
        """Return a context in which `migrate` runs on a copy of the state.  It puts the new version into effect."""
        if schema and self.has_schema():
            return self.shaper.upgrading(schema, time_us)
        return self._without_schema(self).upgrading(time_us)
