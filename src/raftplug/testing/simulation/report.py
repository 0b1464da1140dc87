"""The result of a simulation run, and the history of its client operations."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from raftplug.base.ids import Id
from raftplug.testing import linearizability

PATHS = {
    "fast_turn": "a loop iteration runs entirely on the fast path",
    "full_turn": "a loop iteration takes the general path",
    "commit_in_loop": "the loop thread commits a write to storage",
    "commit_in_thread": "the storage thread commits a write to storage",
    "job_in_loop": "the loop thread runs a state machine",
    "job_in_thread": "a slow state machine runs in its own thread",
    "handover_in_commit": "another thread takes over the loop during a slow storage commit",
    "handover_in_job": "another thread takes over the loop during a slow state machine call",
    "pause_in_turn": "the loop thread is suspended in the middle of an iteration",
    "journal_commit": "the journal encodes and writes a transaction",
    "tail_commit": "the journal's compiled fast path encodes a transaction",
    "journal_reopened": "a node starts with the journal files left by a crash",
}


class Violation(Exception):
    """Raised when an invariant does not hold.  The message begins with the name of the invariant."""


@dataclass(slots=True)
class Report:
    """The result of a simulation run.

    Args:
        seed: the run's seed.
        events: the number of simulated events.
        violation: a description of the violated invariant, with the number of the event; None if the run passed.
        faults: how often each fault was injected.
        chosen: the names of the faults that were enabled.
        acknowledged: the number of client operations that were acknowledged.
        unknown: the number of client operations whose outcome is unknown.
        history: every client operation: see `raftplug.testing.linearizability`.
        trace_sha256: the checksum of the trace.  The compiled core and the pure Python core give the same checksum.
        trace: the lines of the trace; empty unless the run was created with `keep_trace`.
        paths: how often each code path of `PATHS` ran.
    """

    seed: int
    events: int = 0
    violation: str | None = None
    faults: Counter[str] = field(default_factory=Counter)
    chosen: tuple[str, ...] = ()
    acknowledged: int = 0
    unknown: int = 0
    history: list[Recorded] = field(default_factory=list)
    trace_sha256: str = ""
    trace: list[str] = field(default_factory=list)
    paths: Counter[str] = field(default_factory=Counter)


@dataclass(slots=True, eq=False)
class Recorded:
    """One client operation in the history of a run.

    Args:
        client: the id of the caller.
        operation: the request, with the keys "op" and "key", and for some operations "value" and "expect".
        called: the simulated time of the call, in µs.
        answered: the simulated time of the response, in µs; None if the outcome is unknown.
        result: the result that the caller received.
    """

    client: Id
    operation: dict[str, Any]
    called: int
    answered: int | None = None
    result: Any = None

    def as_operation(self) -> linearizability.Operation:
        """Convert the operation to the type that the linearizability checker takes."""
        operation, known = self.operation, self.answered is not None
        return linearizability.Operation(
            self.client,
            operation["key"],
            operation["op"],
            operation.get("value"),
            operation.get("expect"),
            self.called,
            self.answered,
            self.result,
            known,
        )
