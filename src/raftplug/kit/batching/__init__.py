"""Batches concurrent requests to a `Node` or a `Client`, and lets many watchers share one waiting query."""

from raftplug.base.metering import counted_as
from raftplug.kit.batching.batcher import RETRY, Batcher, Ended, SerialBatcher, batches
from raftplug.kit.batching.machines import apply_each, reads, writes
from raftplug.kit.batching.waits import Waits, nothing

__all__ = [
    "RETRY",
    "Batcher",
    "Ended",
    "SerialBatcher",
    "Waits",
    "apply_each",
    "batches",
    "counted_as",
    "nothing",
    "reads",
    "writes",
]
