"""The result of a run, and the history of its clients."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from raftplug._base.ids import Id
from raftplug.testing import linearizability

PATHS = {
    "fast_turn": "a turn takes the fast path to its end",
    "full_turn": "a turn takes the general path",
    "commit_in_loop": "the loop's thread commits",
    "commit_in_thread": "the storage's thread commits",
    "job_in_loop": "the loop's thread runs a state machine",
    "job_in_thread": "a slow state machine runs in its own thread",
    "handover_in_commit": "another thread takes over the loop during a commit",
    "handover_in_job": "another thread takes over the loop during a job of a state machine",
    "pause_in_turn": "the loop's thread is suspended inside a turn",
    "journal_commit": "the journal encodes and writes a transaction",
    "tail_commit": "the compiled tail encodes a transaction",
    "journal_reopened": "a node starts on the journal files that a crash left",
}


class Violation(Exception):
    """An invariant does not hold; the first word of the message names it."""


@dataclass(slots=True)
class Report:
    """The result of a run.

    Args:
        seed: the run's seed.
        events: the number of simulated events.
        violation: None, or the invariant that does not hold, and the number of the event.
        faults: how often each fault was injected.
        chosen: the faults that were enabled.
        acknowledged, unknown: how many operations of clients had that outcome.
        history: every client operation: see `raftplug.testing.linearizability`.
        trace_sha256: the checksum of the trace, which is the same on both cores.
        trace: its lines, with `keep_trace`.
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
    """One operation of a client, with the times of its call and its answer; `answered` is None if that is unknown."""

    client: Id
    operation: dict[str, Any]
    called: int
    answered: int | None = None
    result: Any = None

    def as_operation(self) -> linearizability.Operation:
        """The operation in the form of the checker."""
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
