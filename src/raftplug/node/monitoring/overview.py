"""Builds a node's summary of all groups, for the response to a client's status request.

The summary has a bounded size: it has rows for the groups in the worst state, and only counts the others.  Each request
examines a limited number of groups, so that heartbeats are not delayed.  The client repeats the request until the
summary is complete.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from heapq import nsmallest
from typing import Any, Final

from raftplug.base.ids import Id
from raftplug.problems import Problem
from raftplug.replica.driver import Driver
from raftplug.replica.status import assess, failing_only_the_request, own_problems
from raftplug.wire.obstacle import state_of
from raftplug.wire.overview import MOST_PROBLEMS, MOST_ROWS, GroupRow, rank

_AT_ONCE: Final = 250  # The number of groups that one request examines.
_KEPT_US_PER_GROUP: Final = 200  # Cache time per group, so that summaries take at most about 10% of the loop's time.
_ABANDONED_US: Final = 5_000_000  # A partial summary is discarded after this long without a request.
_CHARACTERS: Final = 300  # The maximum length of a problem's text.


class Overview:
    """Builds the summary of all groups over several requests, and briefly caches it if there are many groups.

    Event loop thread only.

    Args:
        drivers: the event loop's drivers, by group.
        machines: the name of each group's state machine.
        clock: monotonic time, µs.
        misses: returns whether this node has stopped hearing from the given node.
        disks: returns, by node, the problem codes that explain why its disk accepts no writes.
        problems: returns a group's problems that its driver does not know about.
        others: returns the state machine name and the state of each group that this node does not run.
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
        self._drivers = drivers
        self._machines = machines
        self._clock = clock
        self._misses = misses
        self._disks = disks
        self._problems = problems
        self._others = others
        self._unexamined: list[str] = []
        # The groups that this node does not run, as `others` returned them when this summary was started.
        self._absent: Mapping[str, tuple[str, str]] = {}
        self._rows: list[GroupRow] = []
        self._counts: Counter[str] = Counter()
        self._asked_at = 0
        self._kept_until = 0

    @failing_only_the_request()
    def summary(self) -> dict[str, Any] | None:
        """Examine some more groups, and return the summary if it is complete.  If not, return None: call it again.

        The summary is `{"counts": the number of groups in each state, "rows": details of the least healthy groups}`.
        """
        now = self._clock()
        if self._is_outdated(now):
            self._begin()
        self._asked_at = now
        if self._unexamined:
            self._examine_some()
            if self._unexamined:
                return None
            count = self._counts.total()
            # A summary that one request can build is cheap, so it is not cached.
            self._kept_until = now + _KEPT_US_PER_GROUP * count if count > _AT_ONCE else 0
        return {"counts": dict(self._counts), "rows": [list(row) for row in self._rows]}

    def _is_outdated(self, now: int) -> bool:
        if self._unexamined:
            return now - self._asked_at > _ABANDONED_US
        return now >= self._kept_until

    def _begin(self) -> None:
        self._absent = self._others()
        self._unexamined = list({*self._drivers, *self._absent, *self._machines})
        self._rows = []
        self._counts = Counter()

    def _examine_some(self) -> None:
        rows = [row for row in map(self._row, self._unexamined[-_AT_ONCE:]) if row is not None]
        del self._unexamined[-_AT_ONCE:]
        self._counts.update(row.state for row in rows)
        self._rows = nsmallest(MOST_ROWS, self._rows + rows, key=rank)

    def _row(self, group: str) -> GroupRow | None:
        """Return a group's row of the summary: its health, leader and problems.  None if the group was removed."""
        driver = self._drivers.get(group)
        if driver is None:
            if group not in self._absent:
                return None  # The group was configured on this node, but has since been removed.
            machine, state = self._absent[group]
            return None if state == "removed" else GroupRow(group, state, machine)

        raft = driver.raft
        problems = [*self._problems(group), *own_problems(driver)]
        voters = list(raft.configuration.voters)
        leader = raft.leader
        if leader is not None and self._misses(leader):
            leader = None
        obstacle, up, _, _ = assess(driver, problems, self._misses, self._disks(), unheard={})
        if obstacle is None:
            state = "degraded" if problems or len(up) < len(voters) else "ok"
        elif obstacle.code == "group_failed":
            state = "failed"
            leader = None
        elif obstacle.code == "no_quorum" and not voters:
            state = "unknown"  # This replica has no configuration yet, so it cannot judge the group.
        else:
            state = state_of(obstacle)
        version = driver.applier.abilities.shown_version(driver.applier.sessions.tick.version)
        texts = [[problem.code, problem[:_CHARACTERS], problem.remedy] for problem in problems[:MOST_PROBLEMS]]
        return GroupRow(group, state, self._machines[group], version, leader, raft.term, voters, len(up), texts)
