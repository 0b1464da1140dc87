"""`InspectedMachine`: keyed objects that are loaded and migrated singly, so that one failure hides no other object."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from raftplug._machine.apply_context import ApplyContext
from raftplug.classes import local_keys
from raftplug.classes.keyed.machine import KeyedMachine
from raftplug.classes.machine import ReplicatedMachine
from raftplug.classes.tracking.current import here


class InspectedMachine(KeyedMachine):
    """Its methods change no row.  Their argument `at` is the entry at which the class's version would take effect."""

    def _check_objects(self, keys: Iterable[str]) -> None:
        """Refuse no object at the start: the caller tries each, and hears of all that fail."""

    @contextmanager
    def _carrying(self, key: str, at: ApplyContext) -> Iterator[None]:
        outer, here.key = here.key, key
        try:
            self._load(key, self._table.get(key), 0)
            self._editions.check_loaded()
            if (shape := self.state.shaper.own) is not None and self.state.has_shape():
                self.state.shaper.reshape(shape, at.time_us)
                self._shape = shape
            self._migrate(key, at.index, at.epoch, at.time_us, at.wall_us, b"", self.version)
            yield
        finally:
            here.key = outer

    def rehearse(self, key: str, at: ApplyContext) -> None:
        """Load an object, migrate it, encode it and load it again."""
        with self._carrying(key, at):
            self.state.load(self.state.capture(), by_shapes=self.state.has_shape())

    def copy(self, key: str, at: ApplyContext) -> Any:
        """Return a migrated copy of an object, which no replica drives."""
        machine = ReplicatedMachine.around(type(self.subject), (), {})
        with self._carrying(key, at):
            machine.state.shaper.code.reuse(self.state.shaper.code)  # It costs several times as much as the copy.
            machine.load_snapshot(at.index, 0, self.state.capture())
        machine.detach(at)
        local_keys.assign(machine.subject, key)
        return machine.subject
