"""Keeps full garbage collections short beside a large state: one holds the GIL, and so stops the heartbeats.

Once a state has many objects, the survivors of each slow collection are frozen (`gc.freeze`), so that later ones skip
them.  Frozen objects are still freed by their reference counts.  Cycles among them are not, so they are thawed for one
collection when the heap has doubled in proportion to the live state.
"""

from __future__ import annotations

import gc
import sys
import time
from typing import Any, Final
from weakref import WeakKeyDictionary

LARGE: Final = 50_000
"""Objects from which on a state counts as large."""
TURN: Final = 4_096
"""Values that are handled without giving other threads a turn."""
_SLOW_S: Final = 0.03


def give_turn() -> None:
    """Let a waiting thread have the GIL.  Compiled code gives it up only by calling an interpreted function."""


class _Collector:
    def __init__(self) -> None:
        self._live: WeakKeyDictionary[Any, int] = WeakKeyDictionary()  # By machine, as of its last snapshot.
        self._began = 0.0
        self._has_frozen = False
        self._best = float("inf")  # The fewest allocated blocks per live object.

    def note(self, machine: object, objects: int, is_exact: bool) -> None:
        """A state has so many objects; unless `is_exact`, at most so many."""
        if objects < LARGE:
            self._live.pop(machine, None)
        else:
            self._live[machine] = objects
            if self._observe not in gc.callbacks:
                gc.callbacks.append(self._observe)
        if is_exact and self._has_frozen:
            blocks = sys.getallocatedblocks() / max(1, sum(self._live.values()))
            self._best = min(self._best, blocks)
            if blocks > 2 * self._best or not self._live:
                self._has_frozen, self._best = False, float("inf")
                gc.unfreeze()

    def _observe(self, phase: str, info: dict[str, int]) -> None:
        if info["generation"] < 2:
            return
        if phase == "start":
            self._began = time.thread_time()
        elif self._live and time.thread_time() - self._began > _SLOW_S:
            self._has_frozen = True
            gc.freeze()


note: Final = _Collector().note
