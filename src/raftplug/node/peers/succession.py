"""Elects the successors of a node that is silent or reported gone, without waiting for random election timers.

The remaining voters of each group that it led start their pre-votes one after another, in an order that all compute
alike, so their votes do not split.  If a few rounds elect nobody, the random timers take over.  A false alarm costs
pre-votes that the other voters refuse or, if a quorum shares it, an election.

Voters notice the loss at different times, which could make their turns coincide.  So the first one tells the others
when its rounds begin, and they take their turns in those.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Mapping
from typing import Any, Final

from raftplug._base.constants import NEVER
from raftplug._base.ids import Id, group_number
from raftplug._base.settings import Settings
from raftplug.node.peers.campaigns import ELECTION_US
from raftplug.node.peers.lateness import Lateness
from raftplug.node.peers.probes import Probes
from raftplug.replica.driver import Driver

_ROUNDS: Final = 3  # A voter refuses a pre-vote that arrives before it misses the leader itself.


class Succession:
    """Only the thread that has the loop uses it.  Times are µs.

    Args:
        settings: the node's.
        probes: knows which peers are missing, and the round trips.
        lateness: prompts the reports; its timer runs with the plan.
        drivers: by group.
        mark_ready: has this turn visit a driver.
        send: queues a note for a node.
    """

    def __init__(
        self,
        settings: Settings,
        probes: Probes,
        lateness: Lateness,
        drivers: Mapping[str, Driver],
        mark_ready: Callable[[Driver], None],
        send: Callable[[Id, list[Any]], None],
    ) -> None:
        self._settings = settings
        self._timeout_us = 1000 * settings.election_timeout_ms
        self._probes = probes
        self._lateness = lateness
        self._drivers = drivers
        self._mark_ready = mark_ready
        self._send = send
        self._told: dict[str, tuple[int, int]] = {}  # By group: the beginning and the step of another voter's rounds.
        self._plan: list[tuple[int, str, int, int]] = []  # A heap: when, group, and its term and contact then.

    def on_report(self, id: Id, now: int) -> None:
        """The transport reports a node gone.  That may be false, so with leases every wait stays as it is."""
        if self._probes.suspect(id, now) and not self._settings.lease_ms:
            self.begin(id, now)
            if self._plan and self._plan[0][1] in self._drivers:
                self._lateness.spread(self._plan[0][1])  # The other voters may not have checked.

    def begin(self, leader: Id, now: int) -> None:
        """Plan the elections of the groups that a node led, as many as fit into half an election timeout."""
        groups = sorted(group for group, driver in self._drivers.items() if driver.raft.leader == leader)
        for group, at in zip(groups, range(now, now + self._timeout_us // 2, ELECTION_US), strict=False):
            driver = self._drivers[group]
            if driver.raft.configuration.is_voter(driver.id):
                self._mark_ready(driver)
                driver.quiescence.unquiesce()
                driver.raft.doubt_leader()
                # With leases the contact stands, and installing a snapshot may have renewed it after the last frame.
                self._plan_rounds(driver, max(at, driver.raft.contact + self._timeout_us), now)

    def receive(self, note: object, now: int) -> None:
        """Take a note of a peer; an invalid or unknown one is ignored."""
        match note:
            case ["rounds", str(group), int(delay), int(step)] if group in self._drivers:
                if 0 <= delay <= self._timeout_us and self._timeout_us // 25 <= step <= self._timeout_us // 2:
                    self._told[group] = now + delay, step

    def due(self) -> int:
        """When `run` has something to do."""
        return min(self._plan[0][0] if self._plan else NEVER, self._lateness.due)

    def run(self, now: int, may_campaign: Callable[[Driver, int], bool]) -> None:
        """Start the pre-votes that are due, unless the group has heard a leader or a candidate meanwhile."""
        self._lateness.run(now)
        if self._told:
            self._told = {group: told for group, told in self._told.items() if now < told[0] + self._timeout_us}
        while self._plan and self._plan[0][0] <= now:
            _, group, term, contact = heapq.heappop(self._plan)
            driver = self._drivers.get(group)
            if driver is None or driver.raft.quiesced or (driver.raft.term, driver.raft.contact) != (term, contact):
                continue
            if may_campaign(driver, now):
                self._mark_ready(driver)
                driver.raft.set_timeout(now)

    def _plan_rounds(self, driver: Driver, begin: int, now: int) -> None:
        raft, members = driver.raft, driver.raft.configuration
        order = sorted((id for id in members.voters if members.may_lead(id) and not self._probes.misses(id)), key=str)
        if driver.id not in order or self._settings.lead_reluctance:
            return
        # One candidate needs the pre-vote's round trip, a write to its disk, and the way of its request for votes.
        step = self._timeout_us // 25 + 2 * max(self._probes.round_trip_us(id) or 0 for id in order)
        rank = (order.index(driver.id) + group_number(driver.group)) % len(order)  # Groups get different leaders.
        if step > self._timeout_us // 2:
            return
        margin = self._timeout_us // 250  # The voters do not notice the loss at exactly the same time.
        origin, step = self._told.get(driver.group, (begin, step))
        if self._told.pop(driver.group, None) is None:
            for id in order:
                if id != driver.id:
                    self._send(id, ["rounds", driver.group, begin - now, step])
        earliest = begin - step // 2  # A turn may be taken during its first half.
        first, period = origin + rank * step, len(order) * step
        if first < earliest:
            first = earliest + (first - earliest) % period
        times = [max(begin, first + number * period) + margin for number in range(_ROUNDS)]
        raft.set_timeout(max(raft.deadline(), times[0]))
        for at in times:
            heapq.heappush(self._plan, (at, driver.group, raft.term, raft.contact))
