"""Replaces a leader that is silent or reported gone, without waiting for the random election timers.

In each group that the lost node led, the remaining voters take turns to start a pre-vote.  They all compute the same
order, so their votes do not split.  A *round* gives each voter one turn.  If a few rounds elect nobody, the random
timers take over.  A false alarm costs some pre-votes that the other voters refuse, or an election if a quorum has the
same false alarm.

Voters notice the loss at different times, which could make their turns coincide.  So the first voter to notice tells
the others when its rounds begin, and they adopt its schedule.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from raftplug.base.constants import NEVER
from raftplug.base.ids import Id, group_number
from raftplug.base.settings import Settings
from raftplug.node.peers.campaigns import ELECTION_US
from raftplug.node.peers.lateness import Lateness
from raftplug.node.peers.probes import Probes
from raftplug.replica.driver import Driver

# One round may not be enough, since a voter refuses pre-votes until it has noticed the loss of the leader itself.
_ROUNDS: Final = 3


class _Schedule(NamedTuple):
    """The schedule in which voters take turns to campaign: when the first turn begins, and how long each lasts."""

    origin: int
    step_us: int


class _PreVote(NamedTuple):
    """A scheduled pre-vote.

    `term` and `contact` are the replica's term and its last contact with a leader or candidate, as of scheduling.
    """

    at: int
    group: str
    term: int
    contact: int


class Succession:
    """After a leader fails, lets the voters take turns to start a pre-vote.

    This class schedules this node's turns, and starts each pre-vote when it is due.

    Event loop thread only.  Times are in µs.

    Args:
        settings: the node's settings.
        probes: tracks which peers are suspected, and the round-trip times.
        lateness: asks the transport about late leaders; it shares this class's timer.
        drivers: the drivers, by group.
        mark_ready: makes the current loop iteration visit a driver.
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
        self._least_step_us = self._timeout_us // 25  # The minimum and maximum length of a voter's turn.
        self._most_step_us = self._timeout_us // 2
        self._lateness = lateness
        self._drivers = drivers
        self._mark_ready = mark_ready
        self._send = send
        self._schedules: dict[str, _Schedule] = {}  # The schedules that other voters have announced, by group.
        self._plan: list[_PreVote] = []  # A heap.

    def on_report(self, id: Id, now: int) -> None:
        """Handle the transport's report that node `id` is gone, by scheduling elections for the groups that it led.

        The report may be false.  Leader leases rely on voters waiting a full election timeout, so if they are enabled,
        no election starts early.
        """
        if self._probes.suspect(id, now) and not self._settings.lease_ms:
            self.begin(id, now)
            if self._plan and self._plan[0].group in self._drivers:
                self._lateness.spread(self._plan[0].group)  # The other voters may not have noticed yet.

    def begin(self, leader: Id, now: int) -> None:
        """Schedule elections for the groups that `leader` led, as many as fit into half an election timeout.

        The other groups are left to their random timers, since more simultaneous elections would only time out.
        """
        groups = sorted(group for group, driver in self._drivers.items() if driver.raft.leader == leader)
        starts = range(now, now + self._timeout_us // 2, ELECTION_US)
        for group, start in zip(groups, starts, strict=False):
            driver = self._drivers[group]
            if driver.raft.configuration.is_voter(driver.id):
                self._mark_ready(driver)
                driver.quiescence.unquiesce()
                driver.raft.doubt_leader()
                # Do not campaign within an election timeout of the last contact with the leader.  This matters only
                # with leader leases; without them, `doubt_leader` has just backdated that contact.  Installing a
                # snapshot may have moved the contact time past the leader's last message.
                self._plan_rounds(driver, max(start, driver.raft.contact + self._timeout_us), now)

    def receive(self, note: object, now: int) -> None:
        """Record the schedule of turns that another voter has announced for an election.  Ignore other messages."""
        match note:
            case ["rounds", str(group), int(delay_us), int(step_us)] if group in self._drivers:
                is_valid_step = self._least_step_us <= step_us <= self._most_step_us
                if 0 <= delay_us <= self._timeout_us and is_valid_step:
                    self._schedules[group] = _Schedule(now + delay_us, step_us)

    def due(self) -> int:
        """Return when to call `run` next, to start a pre-vote or to check on a leader that is unusually silent."""
        next_pre_vote = self._plan[0].at if self._plan else NEVER
        return min(next_pre_vote, self._lateness.due)

    def run(self, now: int, may_campaign: Callable[[Driver, int], bool]) -> None:
        """Start the pre-votes that are due, unless the replica has heard from a leader or a candidate meanwhile."""
        self._lateness.run(now)
        if self._schedules:  # Expire old schedules, so that they are not used for the next failure.
            oldest = now - self._timeout_us
            self._schedules = {group: told for group, told in self._schedules.items() if told.origin > oldest}
        while self._plan and self._plan[0].at <= now:
            planned = heapq.heappop(self._plan)
            driver = self._drivers.get(planned.group)
            if driver is None or driver.raft.quiesced:
                continue
            if driver.raft.term != planned.term or driver.raft.contact != planned.contact:
                continue
            if may_campaign(driver, now):
                self._mark_ready(driver)
                driver.raft.set_timeout(now)

    def _plan_rounds(self, driver: Driver, begin: int, now: int) -> None:
        """Schedule this replica's turn to campaign in each round of a group's election, no earlier than `begin`.

        If no other voter has announced a schedule, this node creates one and sends it to the others.
        """
        raft = driver.raft
        members = raft.configuration
        order = sorted((id for id in members.voters if members.may_lead(id) and not self._probes.misses(id)), key=str)
        if driver.id not in order or self._settings.lead_reluctance:
            return
        # A candidate needs time for the pre-vote's round trip, a disk write, and the delivery of its vote requests.
        longest_round_trip_us = max(self._probes.round_trip_us(id) or 0 for id in order)
        step_us = self._least_step_us + 2 * longest_round_trip_us
        if step_us > self._most_step_us:
            return  # On such a slow network, taking turns would be no faster than the random timers.

        schedule = self._schedules.pop(driver.group, None)
        if schedule is None:  # This voter is the first to notice the loss.
            schedule = _Schedule(begin, step_us)
            for id in order:
                if id != driver.id:
                    self._send(id, ["rounds", driver.group, begin - now, step_us])

        # Rotate the order by group, so that the groups get different leaders.
        rank = (order.index(driver.id) + group_number(driver.group)) % len(order)
        turns = self._turns(schedule, rank, len(order), begin)
        raft.set_timeout(max(raft.deadline(), turns[0]))  # The random timer must not fire in another voter's turn.
        for turn in turns:
            heapq.heappush(self._plan, _PreVote(turn, driver.group, raft.term, raft.contact))

    def _turns(self, schedule: _Schedule, rank: int, voters: int, begin: int) -> list[int]:
        """Return the time of one voter's turn in each round.  No time is before `begin`.

        `rank` is the voter's position in the order of turns, and `voters` is the number of turns in a round.
        """
        round_us = voters * schedule.step_us
        first = schedule.origin + rank * schedule.step_us
        earliest = begin - schedule.step_us // 2  # A turn may be taken during its first half.
        if first < earliest:  # That turn is over, so skip as many whole rounds as it takes.
            first = earliest + (first - earliest) % round_us
        margin_us = self._timeout_us // 250  # The voters do not notice the loss at exactly the same time.
        return [max(begin, first + number * round_us) + margin_us for number in range(_ROUNDS)]
