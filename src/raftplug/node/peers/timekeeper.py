"""Keeps a wrong wall clock out of the log, where it would fire timers early and give callers a wrong date.

A node is *outvoted* in a group if a majority of the voters agree on a time that is far from the node's own.  A leader
acts as follows:

| the voters' clocks                                | the leader                                                    |
|---------------------------------------------------|---------------------------------------------------------------|
| too few are far off or unknown to outvote it      | logs its own time                                             |
| some are unknown, as after startup or a jump      | waits briefly for measurements, then logs its own time        |
| they outvote it                                   | transfers leadership; if that fails, logs the majority's time |
| no majority agrees on any time                    | logs its own time, and `status` reports the problem           |

A jump of this node's wall clock invalidates the measurements in `clocks`.  A leader whose state machine does not use
the time never waits or transfers leadership.

So clock problems never stop a group for long.  An outvoted node still campaigns, since no other may be able to win.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from statistics import median_low
from typing import Final, NamedTuple

from raftplug.base.constants import LEADER
from raftplug.base.ids import Id
from raftplug.node.peers.clocks import FAR_US, JUMP_US, Clocks
from raftplug.node.peers.peers import Peers
from raftplug.problems import Problem
from raftplug.replica.driver import Driver
from raftplug.replica.leader.stuck import heard

_logger = logging.getLogger("raftplug")
_AT_ONCE: Final = 50  # The maximum number of leadership transfers started per heartbeat.
# In election timeouts:
_MAX_WAIT_TIMEOUTS: Final = 4  # The maximum wait for a time to log.  A leader without a quorum steps down sooner.
_FIRST_PAUSE: Final = 2  # The initial delay between a group's transfers.  It doubles, since each may delay writes.
_MAX_PAUSE: Final = 512
_CALM: Final = 20  # The delay is reset if no transfer is needed for this long after the last delay has ended.


class _Pause(NamedTuple):
    """A group's leadership transfer backoff: when the next transfer is allowed, and how many were tried in a row."""

    until: int = 0
    attempts: int = 0


class Timekeeper:
    """Decides which wall-clock time a leader logs: its own, unless it is outvoted by most voters' clocks.

    Event loop thread only.  Times are in µs.

    Args:
        clocks: the measured differences from the peers' clocks.
        peers: tracks which nodes are lost.
        drivers: the drivers, by group.
        timeout_us: the election timeout.
        mark_ready: makes the current loop iteration visit a driver.
        end_rest: makes a resting node resume normal heartbeats; see `Rest.wake`.
    """

    def __init__(
        self,
        clocks: Clocks,
        peers: Peers,
        drivers: Mapping[str, Driver],
        *,
        timeout_us: int,
        mark_ready: Callable[[Driver], None],
        end_rest: Callable[[int], None],
    ) -> None:
        self._clocks = clocks
        self._peers = peers
        self._drivers = drivers
        self._timeout_us = timeout_us
        self._mark_ready = mark_ready
        self._end_rest = end_rest
        self._waiting: dict[str, None] = {}  # An ordered set of the groups for which `time_to_log` returned None.
        self._pauses: dict[str, _Pause] = {}

    # -- the time ----------------------------------------------------------------------------------------------------

    def wall_us(self, group: str) -> int:
        """Return this node's wall-clock time, or the majority's time if most of the group's voters contradict it."""
        own_us = self._clocks.read()
        driver = self._drivers.get(group)
        # The group may have been removed since this call was queued.
        if driver is None:
            return own_us
        return own_us + _correction_us(self._opponents(driver))

    def time_to_log(self, group: str) -> int | None:
        """Return the wall-clock time that the group's leader should write to its log, or None if it must wait.

        If most voters' clocks contradict this node's, the result is their time.  A leader that has to wait is woken
        later to ask again.
        """
        own_us = self._clocks.read()
        driver = self._drivers.get(group)
        if driver is None or not self._may_be_outvoted(driver):
            return own_us
        opponents = self._opponents(driver)
        if self._must_wait(driver, is_outvoted=bool(opponents)):
            self._waiting[group] = None
            return None
        return own_us + _correction_us(opponents)

    def _may_be_outvoted(self, driver: Driver) -> bool:
        """Return whether the clocks of most voters are far from this node's, or not measured yet."""
        clocks = self._clocks
        voters = driver.raft.configuration.voters
        doubtful = [id for id in voters if id != driver.id and (clocks.is_far(id) or clocks.is_awaited(id))]
        return 2 * len(doubtful) > len(voters)

    def _must_wait(self, driver: Driver, is_outvoted: bool) -> bool:
        """Return whether a leader whose clock is in doubt should wait before it logs a time.

        An outvoted leader waits while it can try to transfer leadership.  Any other waits until the voters' clocks
        have been measured.  Both waits end a few election timeouts after the election or the clock's last jump.
        """
        raft = driver.raft
        driver.leadership.logged_us()  # Sets `elected_us` if the election was won in this loop iteration.
        began = max(driver.leadership.elected_us, self._clocks.jumped_at)
        if raft.now >= began + _MAX_WAIT_TIMEOUTS * self._timeout_us:
            return False
        if is_outvoted:
            return self._may_hand_over(driver, raft.now)
        return any(self._clocks.is_awaited(id) for id in raft.configuration.voters if id != driver.id)

    def _opponents(self, driver: Driver) -> dict[Id, int]:
        """Return the voters that outvote this node's clock, each with how far its clock is ahead of this node's.

        They are a majority of the voters, whose clocks agree with each other but are far from this node's.  If there is
        no such majority, the result is empty.

        An unreachable voter counts with its last known clock.  Otherwise, whenever a node with a correct clock
        restarted, a node with a wrong clock would be free to log its time.
        """
        clocks = self._clocks
        voters = driver.raft.configuration.voters
        of_lost = {id: difference for id, difference in clocks.predictions.items() if id in self._peers.lost}
        known = of_lost | clocks.differences
        far = {id: known[id] for id in voters if id in known and abs(known[id]) > FAR_US}
        # Clocks agree if they lie within `FAR_US` of each other.  Try each one as the earliest of such a set.
        for earliest in far.values():
            agreeing = {id: difference for id, difference in far.items() if 0 <= difference - earliest <= FAR_US}
            # After this node's clock has jumped, the differences of unreachable voters are only estimates: their clocks
            # may have jumped too.  So require at least one difference that was measured since the jump.
            if 2 * len(agreeing) > len(voters) and any(map(clocks.is_far, agreeing)):
                return agreeing
        return {}

    def is_outvoted(self) -> bool:
        """Return whether, in any of this node's groups, most voters agree on a time that is far from its own."""
        return self._sees_difference() and any(map(self._opponents, self._drivers.values()))

    def has_wrong_clock(self, group: str, id: Id) -> bool:
        """Return whether a peer's clock is far from this node's, and most voters of the group agree with this node."""
        clocks = self._clocks
        driver = self._drivers.get(group)
        if driver is None:
            return False
        voters = driver.raft.configuration.voters
        near = {driver.id} | {peer for peer in clocks.differences if not clocks.is_far(peer)}
        return clocks.is_far(id) and 2 * len(near.intersection(voters)) > len(voters)

    def _sees_difference(self) -> bool:
        """Return whether any peer's clock is far off.  This cheap check saves a loop over all groups if none is."""
        return any(map(self._clocks.is_far, self._clocks.differences))

    # -- events ------------------------------------------------------------------------------------------------------

    def tick(self, now: int) -> None:
        """Transfer leadership of the groups in which this node's clock is outvoted.  Call it once per heartbeat.

        Also wake the leaders that are waiting for a time to log, so that they try again.
        """
        self._clocks.tick()
        if self._waiting:
            # Resume normal heartbeats.  With the reduced rate of idle nodes, a waiting leader would notice too late
            # that it is cut off.
            self._end_rest(now)
        if self._sees_difference():
            timed = [driver for driver in self._drivers.values() if driver.abilities.has_time]
            led = [driver for driver in timed if driver.raft.role == LEADER]
            outvoted = [driver for driver in led if self._may_hand_over(driver, now) and self._opponents(driver)]
            for driver in outvoted[:_AT_ONCE]:
                self._hand_over(driver, now)
        self._wake_waiting()

    def receive(self, source: Id, note: object) -> None:
        """Handle a peer's clock message.  If the measured difference has changed, wake the leaders that depend on it.

        Other messages are ignored.
        """
        before = self._clocks.differences.get(source)
        self._clocks.receive(source, note)
        after = self._clocks.differences.get(source)
        if after is None:
            return
        has_changed = before is None or abs(after - before) > JUMP_US
        if not has_changed:
            return
        self._wake_waiting()
        for driver in self._drivers.values():
            if driver.raft.role == LEADER and driver.ticks is not None and driver.ticks.has_alarm():
                # This leader is waiting for a wall-clock time.  The correction to its clock may have changed, and so
                # may the remaining wait.
                self._mark_ready(driver)

    def _wake_waiting(self) -> None:
        waiting = self._waiting
        self._waiting = {}
        for group in waiting:
            if group in self._drivers:
                self._mark_ready(self._drivers[group])

    # -- leadership transfer -----------------------------------------------------------------------------------------

    def _may_hand_over(self, driver: Driver, now: int) -> bool:
        return now >= self._pauses.get(driver.group, _Pause()).until

    def _hand_over(self, driver: Driver, now: int) -> None:
        """Transfer leadership of a group in which this node's clock is outvoted, to a voter of the majority."""
        raft = driver.raft
        if raft.transferee is not None or not driver.leadership.may_acknowledge():
            return  # A transfer is in progress, or this leader may not answer callers, as during bootstrap.
        self._mark_ready(driver)
        attempts = self._begin_pause(driver.group, now)
        opponents = self._opponents(driver)
        unwilling = [id for id, report in driver.agreement.reports.current().items() if not report.may_lead]
        answering = heard(raft, now - self._timeout_us, [*driver.divergences.known, *unwilling])
        successors = [id for id in answering if id in opponents and id not in self._peers.lost]
        if successors:
            successor = successors[attempts % len(successors)]  # Rotate, since a successor may be unable to win.
            _logger.warning(
                "group %s: %s; %s is transferring leadership to %s", driver.group, _own(opponents), driver.id, successor
            )
            raft.transfer(successor)

    def _begin_pause(self, group: str, now: int) -> int:
        """Record an attempt to transfer a group's leadership, and delay the next attempt with exponential backoff.

        Returns: the number of consecutive attempts before this one.
        """
        last = self._pauses.get(group, _Pause())
        attempts = last.attempts if now < last.until + _CALM * self._timeout_us else 0
        timeouts = min(_FIRST_PAUSE << attempts, _MAX_PAUSE)
        self._pauses[group] = _Pause(now + timeouts * self._timeout_us, attempts + 1)
        return attempts

    # -- status ------------------------------------------------------------------------------------------------------

    def problems(self, group: str) -> list[Problem]:
        """Return the group's clock problems, for `status`.

        If this node is outvoted, that is the only problem.  Otherwise there is one for each reachable member whose
        clock is far from this node's.
        """
        driver = self._drivers.get(group)
        if driver is None:
            return []
        opponents = self._opponents(driver)
        if opponents:
            return [Problem("clock_differs", _own(opponents))]
        members = driver.raft.configuration.members()
        return [
            Problem("clock_differs", f"the clock of {id} is {_distance(difference)} this node's")
            for id, difference in self._clocks.reachable().items()
            if id in members and self._clocks.is_far(id)
        ]


def _correction_us(opponents: Mapping[Id, int]) -> int:
    """Return the offset to add to this node's clock to get the time that most voters agree on.

    `opponents` maps each voter of that majority to how far its clock is ahead.  If it is empty, the offset is 0.
    """
    return median_low(opponents.values()) if opponents else 0


def _own(opponents: Mapping[Id, int]) -> str:
    """Describe how wrong this node's clock is.  `opponents` has the clock offsets of the majority of voters."""
    return f"this node's clock is {_distance(-_correction_us(opponents))} those of most voters"


def _distance(ahead_us: int) -> str:
    """Return a phrase such as "3 h ahead of" or "12 s behind"."""
    seconds = abs(ahead_us) / 1e6
    direction = "ahead of" if ahead_us > 0 else "behind"
    for unit, length in (("days", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit} {direction}"
    return f"{seconds:.1f} s {direction}"
