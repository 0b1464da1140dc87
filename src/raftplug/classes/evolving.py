"""`EvolvingState`: a `State` that can be loaded by edited code, and upgraded."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager
from functools import cached_property

from raftplug._compat.filling import Filling
from raftplug._util.foreign import type_name
from raftplug.classes.evolution.edits import timer_calls
from raftplug.classes.evolution.parameters import PARAMETERS, check_parameters, public_parameters
from raftplug.classes.evolution.shapes import ClassShape
from raftplug.classes.shaper import Shaper
from raftplug.classes.state import State
from raftplug.classes.tracking.current import here
from raftplug.errors import InvalidArgument


class EvolvingState(State):
    """Chooses between `Shaper` and, until the state's first shape, `Filling`."""

    @cached_property
    def shaper(self) -> Shaper:
        return Shaper(self)

    def keep_early(self) -> None:
        """Before an entry of a group with seals, while the class has a later version."""
        if not self.has_shape():
            Filling(self).keep_early()

    def load(self, pieces: Iterator[bytes], *, by_shapes: bool = False, checks: bool = True) -> None:
        """Replace the state by that of a snapshot, unless this raises.

        Args:
            pieces: the snapshot.
            by_shapes: whether a shape follows, so that nothing is added to a state that has had none.
            checks: whether to refuse a state that this code could not run; one without shapes always is.
        """
        with self.replacing():
            loader = self.loader(pieces)
            if (version := loader.header["version"]) > self.definition.version:
                raise InvalidArgument(
                    f"the state has version {version}, and {type_name(self.subject)} has version "
                    f"{self.definition.version}"
                )
            parameters = loader.header.get(PARAMETERS, public_parameters(loader.header["interface"]))
            if by_shapes or "shape" in loader.header["interface"]:
                self.shaper.load(loader, checks)
            elif here.key is None:
                with self.shaper.guarding_values(loader):
                    Filling(self).load(loader)
            else:  # Without shapes, a row may date from before any number of edits, which were accepted in their time.
                Filling(self).load(loader)
            if checks and here.key is None:  # Keyed objects share one record, which `EditCheck` compares.
                self.parameters = check_parameters(type(self.subject), timer_calls(self.timers.pending()), parameters)
        self.effects = self.changes = 0

    def upgrading(self, shape: ClassShape | None, time_us: int) -> AbstractContextManager[None]:
        """Let the class's version take effect, with this shape if the state has one.  The block migrates a copy."""
        return self.shaper.upgrading(shape, time_us) if shape and self.has_shape() else Filling(self).upgrading(time_us)
