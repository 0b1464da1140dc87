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
"""The number of objects from which on a state counts as large."""
TURN: Final = 4_096
"""The number of values that compiled code handles between two calls of `give_turn`."""
_SLOW_S: Final = 0.03


def give_turn() -> None:
    """Let a waiting thread have the GIL.  Compiled code gives it up only by calling an interpreted function."""


class _Collector:
    """Decides when to freeze and thaw.  There is one for the process, since all states share its garbage collector."""

    def __init__(self) -> None:
        self._large_states: WeakKeyDictionary[Any, int] = WeakKeyDictionary()  # The number of objects of each.
        self._collection_began = 0.0
        self._has_frozen = False
        self._lowest_ratio = float("inf")  # Of allocated blocks to live objects, since the first freeze.
        self._objects_since_check = 0  # The sum of the exact numbers since the heap was last measured.

    def note(self, state: object, objects: int, is_exact: bool) -> None:
        """Record a state's number of objects, or an upper bound if not `is_exact`."""
        if objects < LARGE:
            self._large_states.pop(state, None)
        else:
            self._large_states[state] = objects
            if self._on_collection not in gc.callbacks:
                gc.callbacks.append(self._on_collection)
        # An upper bound includes garbage, and would distort the ratio.
        if not (is_exact and self._has_frozen):
            return
        # Measuring the heap walks all of it.  That is too slow for each snapshot of a small state, such as those of
        # a pass over keyed objects.
        self._objects_since_check += objects
        if self._objects_since_check >= LARGE or not self._large_states:
            self._objects_since_check = 0
            self._thaw_if_leaking()

    def _thaw_if_leaking(self) -> None:
        """Thaw the frozen objects if the heap has outgrown the states, or if no large state is left."""
        live_objects = sum(self._large_states.values())
        ratio = sys.getallocatedblocks() / max(1, live_objects)
        self._lowest_ratio = min(self._lowest_ratio, ratio)
        if ratio > 2 * self._lowest_ratio or not self._large_states:
            self._has_frozen = False
            self._lowest_ratio = float("inf")
            gc.unfreeze()

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        """Time each full collection, and freeze the survivors of a slow one."""
        is_full_collection = info["generation"] >= 2
        if not is_full_collection:
            return
        # The thread's CPU time does not count the pauses of a loaded host, against which freezing would not help.
        if phase == "start":
            self._collection_began = time.thread_time()
        elif self._large_states and time.thread_time() - self._collection_began > _SLOW_S:
            self._has_frozen = True
            gc.freeze()


note: Final = _Collector().note
