"""A node's summary of all groups, for the answer to a client's request for status.

It is bounded: it has the rows of the worst groups, and only counts the others.  One request examines a limited number
of groups, so that heartbeats go on; the client repeats it until the summary is there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from heapq import nsmallest
from typing import Any, Final

from raftplug._base.ids import Id
from raftplug.problems import Problem
from raftplug.replica.driver import Driver
from raftplug.replica.status import assess, own_problems
from raftplug.wire.obstacle import state_of
from raftplug.wire.overview import MOST_PROBLEMS, MOST_ROWS, GroupRow, rank

_AT_ONCE: Final = 250
_KEPT_US_PER_GROUP: Final = 200  # So that summaries take at most about a tenth of the loop's time.
_ABANDONED_US: Final = 5_000_000
_CHARACTERS: Final = 300


class Overview:
    """Only the thread that has the loop uses it.

    Args:
        drivers: those of the loop.
        machines: the name of each group's machine.
        clock: monotonic time, µs.
        misses: whether this node does not hear another.
        disks: the codes of the disks that take no writes, by node.
        problems: those of a group that its driver does not know.
        others: the machine and state of each group that this node does not run.
    """

    def __init__(
        self,
        *,
        drivers: Mapping[str, Driver],
        machines: Mapping[str, str],
        clock: Callable[[], int],
        misses: Callable[[Id], bool],
        disks: Callable[[], Mapping[Id, list[str]]],
        problems: Callable[[str], list[Problem]],
        others: Callable[[], Mapping[str, tuple[str, str]]],
    ) -> None:
        self._drivers, self._machines, self._clock = drivers, machines, clock
        self._misses, self._disks, self._problems, self._others = misses, disks, problems, others
        self._left: list[str] = []
        self._absent: Mapping[str, tuple[str, str]] = {}
        self._rows: list[GroupRow] = []
        self._counts: Counter[str] = Counter()
        self._asked_at = self._kept_until = 0

    def summary(self) -> dict[str, Any] | None:
        """{"counts": groups by state, "rows": the first ones by `rank`}; None if further calls are needed."""
        now = self._clock()
        if now - self._asked_at > _ABANDONED_US if self._left else now >= self._kept_until:
            self._absent = self._others()
            self._left, self._rows, self._counts = list({*self._drivers, *self._absent, *self._machines}), [], Counter()
        self._asked_at = now
        if self._left:
            rows = [row for group in self._left[-_AT_ONCE:] if (row := self._row(group)) is not None]
            del self._left[-_AT_ONCE:]
            self._counts.update(row.state for row in rows)
            self._rows = nsmallest(MOST_ROWS, self._rows + rows, key=rank)
            if self._left:
                return None
            count = self._counts.total()
            self._kept_until = now + _KEPT_US_PER_GROUP * count if count > _AT_ONCE else 0
        return {"counts": dict(self._counts), "rows": [list(row) for row in self._rows]}

    def _row(self, group: str) -> GroupRow | None:
        driver = self._drivers.get(group)
        if driver is None:
            machine, state = self._absent.get(group, ("", "removed"))
            return None if state == "removed" else GroupRow(group, state, machine)
        raft, problems = driver.raft, [*self._problems(group), *own_problems(driver)]
        voters = list(raft.configuration.voters)
        leader = raft.leader if raft.leader is not None and not self._misses(raft.leader) else None
        obstacle, up, _, _ = assess(driver, problems, self._misses, self._disks(), unheard={})
        if obstacle is None:
            state = "degraded" if problems or len(up) < len(voters) else "ok"
        elif obstacle.code == "group_failed":
            state, leader = "failed", None
        else:
            state = "unknown" if obstacle.code == "no_quorum" and not voters else state_of(obstacle)
        version = driver.applier.abilities.shown_version(driver.applier.sessions.tick.version)
        texts = [[each.code, each[:_CHARACTERS], each.remedy] for each in problems[:MOST_PROBLEMS]]
        return GroupRow(group, state, self._machines[group], version, leader, raft.term, voters, len(up), texts)
