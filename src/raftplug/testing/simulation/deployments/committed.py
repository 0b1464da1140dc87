"""Checks that a replica exposes only committed entries, although a leader may execute others (Rule Ahead)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from raftplug.base.constants import SESSION_TRANSITION, TICK, TRANSITION
from raftplug.base.ids import Name
from raftplug.testing.simulation.report import Violation

if TYPE_CHECKING:
    from raftplug.replica.driver import Driver


class _Executed(NamedTuple):
    """The last entry in a replica's state, and the log's checksum there.  Each load replaces the session table."""

    sessions: Any = None
    applied: int = 0
    checksum: int = 0

    def is_overwritten(self, log: Any) -> bool:
        return bool(self.applied >= log.base_index and log.checksum_at(self.applied) != self.checksum)


class CommittedStates:
    """Checks the replicas of one node after each event loop iteration, without relying on their own bookkeeping."""

    def __init__(self, id: str) -> None:
        self._id = id
        self._executed: dict[Name, _Executed] = {}
        # For each running job: when it began, and the checksums of the entries that were uncommitted then.
        self._jobs: dict[Name, tuple[int, dict[int, int]]] = {}

    def check(self, drivers: Iterable[Driver]) -> None:
        for driver in drivers:
            if fault := self._fault(driver):
                raise Violation(f"ahead: only committed entries may show, but {driver.group} on {self._id} {fault}")

    def _follow(self, driver: Driver) -> bool:
        """Take note of what a replica has executed, and return whether any of that was overwritten."""
        group, log, applied = driver.group, driver.raft.log, driver.execution.applied
        began, checksums = self._jobs.pop(group, (None, {}))
        executed = self._executed.get(group, _Executed())
        if executed.sessions is not driver.sessions:
            executed = _Executed(driver.sessions, applied, log.checksum_at(applied))
        elif applied != executed.applied and not executed.is_overwritten(log):
            executed = _Executed(driver.sessions, applied, checksums.get(applied, log.checksum_at(applied)))
        self._executed[group] = executed
        if (since := driver.job.since) is not None:
            uncommitted = range(driver.raft.commit + 1, log.last_index + 1)
            self._jobs[group] = since, checksums if since == began else {i: log.checksum_at(i) for i in uncommitted}
        return executed.is_overwritten(log)

    def _fault(self, driver: Driver) -> str:
        raft, log, applied = driver.raft, driver.raft.log, driver.execution.applied
        is_overwritten = self._follow(driver)
        if driver.replica_status.may_answer and is_overwritten:
            return "would answer from an overwritten entry"
        if driver.compaction.saved_index() > raft.commit:
            return f"has saved a state beyond {raft.commit}"
        if driver.applied > raft.commit:
            return f"reports {driver.applied} as applied, beyond {raft.commit}"
        if applied <= raft.commit:
            return ""
        if driver.replica_status.may_answer:
            return f"would answer from the uncommitted entry {applied}"
        if not driver.abilities.tracks:
            return f"has given the uncommitted entry {applied} to a StateMachine"
        uncommitted = () if is_overwritten else range(raft.commit + 1, min(applied, log.last_index) + 1)
        if any(log.kind_at(index) not in (TRANSITION, SESSION_TRANSITION, TICK) for index in uncommitted):
            return "has executed an uncommitted entry that needs no seal"
        return ""
