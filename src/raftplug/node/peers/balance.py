"""Spreads the leaders of many groups: a node that leads far fewer than another one asks it for some.

It does so only for a while after a node has started, returned or joined, and never for a group that it has handed over
itself.  So leaders that an operator has placed stay until the cluster changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from raftplug._base.ids import Id, group_number
from raftplug._base.operations import TransferLeadership
from raftplug._base.settings import Settings
from raftplug._base.statuses import Status
from raftplug.core import Future
from raftplug.replica.driver import Driver

_LEAST_GAP: Final = 5  # A smaller difference in the number of led groups is not worth a transfer …
_GAP_SHARE: Final = 10  # … nor is one below the groups divided by this.
_AT_ONCE: Final = 50
_STEP_TIMEOUTS: Final = 4  # Election timeouts before each step.
_IDLE_STEPS: Final = 5  # After so many without a group to ask for, it rests.


class Balance:
    """Only the thread that has the loop uses it.  Times are µs.

    Args:
        id, settings: the node's.
        drivers: by group.
        mark_ready: has this turn visit a driver.
    """

    def __init__(
        self, id: Id, settings: Settings, drivers: Mapping[str, Driver], mark_ready: Callable[[Driver], None]
    ) -> None:
        self._id, self._settings, self._drivers, self._mark_ready = id, settings, drivers, mark_ready
        self._timeout_us = 1000 * settings.election_timeout_ms
        self._steps = self._step_at = 0
        self._asked: set[str] = set()

    def begin(self, now: int) -> None:
        """A node has started, or has been lost or found."""
        if len(self._drivers) >= _LEAST_GAP and not self._settings.lead_reluctance:
            self._steps, self._step_at, self._asked = _IDLE_STEPS, now + _STEP_TIMEOUTS * self._timeout_us, set()

    def tick(self, now: int) -> None:
        """Once a heartbeat."""
        if not self._steps or now < self._step_at:
            return
        self._steps, self._step_at = self._steps - 1, now + _STEP_TIMEOUTS * self._timeout_us
        drivers = self._drivers.values()
        if any(self._id in each.raft.configuration.joining or each.is_witness is None for each in drivers):
            self._steps = _IDLE_STEPS  # It may lead more groups soon.
        shared = [each for each in drivers if each.leader is not None and each.raft.configuration.may_lead(self._id)]
        led = Counter(each.leader for each in shared)
        if max(led.values(), default=0) - led[self._id] < max(_LEAST_GAP, len(shared) // _GAP_SHARE):
            return
        # Each node has an order of its own, so that two seldom ask for the same group.
        most = led[self._id] + _AT_ONCE
        for driver in sorted(shared, key=lambda each: group_number(f"{self._id} {each.group}")):
            has_share = led[self._id] >= min(most, len(shared) // len(driver.raft.configuration.voters) + 1)
            if has_share or led[driver.leader] <= led[self._id] + 1:
                continue
            if driver.group not in self._asked and not driver.leadership.moves_until:
                self._steps = _IDLE_STEPS
                if _is_fit(driver):
                    led[driver.leader] -= 1
                    led[self._id] += 1
                    self._ask(driver, now)

    def _ask(self, driver: Driver, now: int) -> None:
        self._asked.add(driver.group)
        self._mark_ready(driver)
        driver.requester.ask(TransferLeadership(self._id, driver.raft.term, 0), Future(), now + self._timeout_us)


def _is_fit(driver: Driver) -> bool:
    """Whether a replica could take over without a pause, and would not have to yield to other code."""
    raft, verifier = driver.raft, driver.agreement.verifier
    is_near = raft.leader_commit - driver.applied <= driver.settings.keep_entries and not raft.repairing
    of_leader = driver.agreement.reports.current().get(raft.leader)
    is_alike = verifier.trail.is_granted or (of_leader is not None and of_leader.code == verifier.code.id)
    return is_near and is_alike and driver.standing.statuses[0] is Status.SERVING
