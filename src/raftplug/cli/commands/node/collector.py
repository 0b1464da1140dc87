"""Schedules garbage collections in `raftplug node`, so that its memory levels off and long pauses are rare.

Reference counting frees almost everything.  The rest are cycles, such as failed TLS connections, or deleted records
whose parts refer back to them.  A collection holds the GIL, which stalls heartbeats, so its cost decides when it runs:

- The *young* generation, the objects that are new since the last call, is collected at every call.
- The *middle* generation is collected before it gets expensive, or when the process has grown by a quarter.  Its
  survivors become old, so collecting it more often would turn more open connections into old garbage.
- The *old* generation includes the whole state.  A full collection runs only when the heap far exceeds what the
  node needs.  `Need` tracks that amount, and raises it for growth that the node's own data explains.

Freezing the survivors of slow collections (`gc.freeze`) would avoid every long pause.  But it also freezes future
garbage, so a state with cycles would keep growing.
"""

from __future__ import annotations

import gc
import logging
import time
from collections.abc import Callable
from typing import Final

from raftplug.cli.commands.node import memory
from raftplug.cli.commands.node.memory import Heap
from raftplug.node.monitoring.footprint import Footprint

_logger = logging.getLogger("raftplug")

_MIDDLE_S: Final = 0.01  # The middle generation is due once young collections have taken this much CPU time.
_MIDDLE_GROWTH: Final = 1.25  # It is also due once the resident size has grown by this factor.
_FULL_GROWTH: Final = 2  # A full collection is due once the heap exceeds the need by this factor.
_HARMLESS_GROWTH: Final = 1.5  # The same for the resident size, while a needless collection would be harmless.
_SMALL_BLOCKS: Final = 500_000  # Scanning a heap this small takes about 0.1 s.
_UNMEASURED_INTERVAL_S: Final = 10  # Between full collections of a small heap whose resident size is unknown.
_HEAP_PER_STATE_BYTE: Final = 16  # The most memory that one more byte of state explains.
_HEAP_PER_BUFFER_BYTE: Final = 2
_MIN_STATE_BYTES: Final = 1 << 20  # Added to each state, so that the relative growth of a tiny one means nothing.
_LISTENER_BYTES: Final = 640 << 20  # What a listener may hold for stalled clients.  No footprint includes it.
_HARMLESS_BLOCKS: Final = 1_500_000  # Up to this size, a collection without garbage rarely causes an election.

_AVOID_CYCLES: Final = "avoid reference cycles in the state, for example by referring to objects by id"
_REPORT_SIZE: Final = "define state_sizes() in your state machine, so that its growth is not taken for garbage"


class Need:
    """The heap that a node needs: its size after the last full collection, plus the growth that its data explains.

    The need of a large heap does not fall with its data, since freed memory often stays resident.

    Args:
        heap: the size after a full collection.
        footprint: the node's data at that time.
    """

    def __init__(self, heap: Heap, footprint: Footprint) -> None:
        self.blocks, self.resident = heap
        self._peak_states = dict(footprint.states)
        self._peak_buffers = footprint.buffers

    def follow(self, heap: Heap, footprint: Footprint) -> None:
        """Raise the need for data that has grown beyond its peak, but never above the actual heap."""
        blocks, resident = self.blocks, self.resident
        for group, size in footprint.states.items():
            peak = self._peak_states.get(group, 0)
            if size > peak:
                self._peak_states[group] = size
                # A state that grows by a tenth explains at most a tenth of the heap.  Otherwise slow growth would hide
                # a leak for good.
                share = (size - peak) / (peak + _MIN_STATE_BYTES)
                blocks += int(share * self.blocks)
                resident += min(int(share * self.resident), _HEAP_PER_STATE_BYTE * (size - peak))
        if footprint.buffers > self._peak_buffers:
            resident += _HEAP_PER_BUFFER_BYTE * (footprint.buffers - self._peak_buffers)
            self._peak_buffers = footprint.buffers
        self.blocks = max(self.blocks, min(blocks, heap.blocks))
        self.resident = max(self.resident, min(resident, heap.resident))


class Collector:
    """Collects each generation when it is due.  Call `start` before the node starts, and then `run` regularly.

    Args:
        footprint: returns the size of the node's data, or None if that is unknown at the moment.
        election_timeout_ms: the setting of that name.  A collection that takes half as long is logged.
        has_listeners: whether the node serves HTTP, gRPC or another protocol.
    """

    def __init__(
        self, footprint: Callable[[], Footprint | None], election_timeout_ms: int, *, has_listeners: bool
    ) -> None:
        self._footprint = footprint
        self._election_timeout_ms = election_timeout_ms
        self._spare_bytes = _LISTENER_BYTES if has_listeners else 0
        self._need = Need(Heap(0, 0), Footprint({}))
        self._young_s = 0.0  # Predicts how long a collection of the middle generation would take.
        self._lowest_resident = 0  # Since the last such collection.
        self._resident_limit = 0.0  # As of that collection.
        self._collected_at = time.monotonic()  # The time of the last full collection.

    def start(self) -> None:
        """Record the heap of a node that has no data yet."""
        self._need = Need(Heap.measure(), Footprint({}))

    def run(self) -> None:
        """Collect the young generation, and older ones if they are due.

        Python's own threshold counts allocations minus deallocations, so objects that merely replace others never
        trigger a collection.  They would pile up and eventually cause one long pause.
        """
        resident = memory.resident_bytes()
        self._lowest_resident = min(self._lowest_resident, resident) or resident
        has_reached_limit = self._lowest_resident <= self._resident_limit < resident
        has_grown = has_reached_limit or resident > _MIDDLE_GROWTH * self._lowest_resident
        began = time.thread_time()
        if self._young_s <= _MIDDLE_S and not has_grown:
            gc.collect(0)
            self._young_s += time.thread_time() - began
            return

        garbage = gc.collect(1)
        # While many objects survive, the next collection is due too.  Objects then become old without a second scan.
        self._young_s = time.thread_time() - began
        if garbage and has_grown:
            memory.release_free_pages()
        footprint = self._footprint()
        heap = Heap.measure()
        if self._is_old_due(heap, footprint):
            self._collect_old(heap, footprint)
        self._lowest_resident = memory.resident_bytes()
        self._resident_limit = self._resident_limit_for(heap)

    def _is_old_due(self, heap: Heap, footprint: Footprint | None) -> bool:
        """Update the need, and return whether a full collection should run."""
        need = self._need
        if heap.resident:
            need.resident = need.resident or heap.resident  # An earlier measurement has failed.
        if 0 < heap.blocks <= _SMALL_BLOCKS:  # Collecting is cheap, so no growth is excused.
            need.resident = min(need.resident, heap.resident)
            if not heap.resident and time.monotonic() > self._collected_at + _UNMEASURED_INTERVAL_S:
                return True
        elif footprint is None:
            return False
        else:
            need.follow(heap, footprint)
        return heap.blocks > _FULL_GROWTH * need.blocks or heap.resident > self._resident_limit_for(heap)

    def _resident_limit_for(self, heap: Heap) -> float:
        """Return the resident size above which a full collection of this heap is due.

        The need is only an estimate, so a large heap gets a wide margin, which includes the buffers of listeners.
        """
        needed = self._need.resident
        if 0 < heap.blocks <= _HARMLESS_BLOCKS:
            return _HARMLESS_GROWTH * needed
        return max(_FULL_GROWTH * needed, needed + self._spare_bytes)

    def _collect_old(self, before: Heap, footprint: Footprint | None) -> None:
        began = time.monotonic()
        gc.unfreeze()  # A plugin or a library may have frozen objects that are garbage by now.
        garbage = gc.collect()
        self._collected_at = time.monotonic()
        memory.release_free_pages()  # Otherwise the garbage would count as needed, and the limit would creep up.
        after = Heap.measure()
        self._need = Need(after, footprint or Footprint({}))
        has_shrunk = before.blocks > _MIDDLE_GROWTH * after.blocks or before.resident > _MIDDLE_GROWTH * after.resident
        had_garbage = has_shrunk and garbage > 0  # Releasing pages that were already free shrinks the process too.
        if had_garbage and after.blocks > _HARMLESS_BLOCKS:
            self._spare_bytes = 0  # The next growth is probably garbage too.

        pause_ms = 1000 * (self._collected_at - began)
        if pause_ms > self._election_timeout_ms / 2:
            _logger.warning(
                "a full garbage collection paused the node for %.0f ms, and freed %d objects; a pause longer than "
                "election_timeout_ms (%d) causes an election: raise that setting, or %s",
                pause_ms,
                garbage,
                self._election_timeout_ms,
                _AVOID_CYCLES if had_garbage else _REPORT_SIZE,
            )
