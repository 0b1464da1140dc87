"""Spreads the leaders of many groups over the nodes, since a leader does more work than a follower.

After a restart, a node leads no groups.  So a node that leads far fewer groups than another asks that node to transfer
some, in steps that are a few election timeouts apart.  There is no coordinator: each node asks only for itself.

A node balances only for a while after some node has started, returned or joined, and never asks for a group whose
leadership it has transferred away.  So leaders that an operator has placed stay in place until the cluster changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from raftplug.base.ids import Id, group_number
from raftplug.base.operations import TransferLeadership
from raftplug.base.settings import Settings
from raftplug.base.statuses import Status
from raftplug.core import Future
from raftplug.replica.driver import Driver

# A leadership transfer delays the group's writes.  So a node balances only if another node leads at least 5 more groups
# than it does, and that gap is at least a tenth of the groups that it could lead.
_MIN_GAP: Final = 5
_GAP_DIVISOR: Final = 10
_MAX_TRANSFERS_PER_STEP: Final = 50
_STEP_TIMEOUTS: Final = 4  # Election timeouts to wait before each step, so that earlier transfers can complete.
_IDLE_STEPS: Final = 5  # Balancing ends after this many steps without a group to ask for.


class Balance:
    """Asks other nodes to transfer leadership of groups to this node, until it leads its fair share.

    Event loop thread only.  Times are in µs.

    Args:
        id, settings: the node's id and settings.
        drivers: the drivers, by group.
        mark_ready: makes the current loop iteration visit a driver.
    """

    def __init__(
        self, id: Id, settings: Settings, drivers: Mapping[str, Driver], mark_ready: Callable[[Driver], None]
    ) -> None:
        self._id = id
        self._settings = settings
        self._drivers = drivers
        self._mark_ready = mark_ready
        self._timeout_us = 1000 * settings.election_timeout_ms
        self._steps_left = 0
        self._next_step_at = 0
        self._asked: set[str] = set()  # Each group is requested only once, so a failed transfer is not retried.

    def begin(self, now: int) -> None:
        """Start balancing, because a node has started, was lost or has returned."""
        if len(self._drivers) < _MIN_GAP or self._settings.lead_reluctance:
            return
        self._steps_left = _IDLE_STEPS
        self._next_step_at = now + _STEP_TIMEOUTS * self._timeout_us
        self._asked = set()

    def tick(self, now: int) -> None:
        """Take the next balancing step, if it is due.  Call it once per heartbeat."""
        if not self._steps_left or now < self._next_step_at:
            return
        self._steps_left -= 1
        self._next_step_at = now + _STEP_TIMEOUTS * self._timeout_us
        if any(self._is_joining(driver) for driver in self._drivers.values()):
            self._steps_left = _IDLE_STEPS  # This node may be allowed to lead more groups soon.

        eligible = [driver for driver in self._drivers.values() if self._could_lead(driver)]
        led_by = Counter(driver.leader for driver in eligible)
        gap = max(led_by.values(), default=0) - led_by[self._id]
        if gap >= max(_MIN_GAP, len(eligible) // _GAP_DIVISOR):
            self._ask_for_share(eligible, led_by, now)

    def _is_joining(self, driver: Driver) -> bool:
        # While a replica is joining, it does not know its role yet, and `is_witness` is None.
        is_role_unknown = driver.is_witness is None
        return self._id in driver.raft.configuration.joining or is_role_unknown

    def _could_lead(self, driver: Driver) -> bool:
        return driver.leader is not None and driver.raft.configuration.may_lead(self._id)

    def _ask_for_share(self, eligible: list[Driver], led_by: Counter[Id | None], now: int) -> None:
        """Ask for leadership of groups whose leaders lead more groups than this node, up to this node's fair share.

        Args:
            eligible: the replicas of the groups that this node could lead.
            led_by: how many of those groups each node leads.  It is updated as if every transfer succeeded.
            now: the current time.
        """
        step_limit = led_by[self._id] + _MAX_TRANSFERS_PER_STEP
        # Each node uses a different order, so that two nodes seldom ask for the same group.
        for driver in sorted(eligible, key=lambda driver: group_number(f"{self._id} {driver.group}")):
            fair_share = len(eligible) // len(driver.raft.configuration.voters) + 1
            if led_by[self._id] >= min(step_limit, fair_share):
                continue
            if led_by[driver.leader] <= led_by[self._id] + 1:
                continue  # The transfer would only swap the two nodes' loads.
            # Never ask for a group that this node has itself transferred away.  A transfer sets the deadline
            # `moves_until`, which keeps its value even after that time has passed.
            was_handed_over = driver.leadership.moves_until > 0
            if driver.group in self._asked or was_handed_over:
                continue
            # Keep balancing even if this replica is not ready to lead yet: it may be ready in a later step.
            self._steps_left = _IDLE_STEPS
            if _is_ready_to_lead(driver):
                led_by[driver.leader] -= 1
                led_by[self._id] += 1
                self._ask(driver, now)

    def _ask(self, driver: Driver, now: int) -> None:
        """Ask a group's leader to transfer leadership to this node."""
        self._asked.add(driver.group)
        self._mark_ready(driver)
        # The leader complies only if it has started no other transfer in this term.  The response is ignored.
        request = TransferLeadership(target=self._id, term=driver.raft.term, transfers=0)
        driver.requester.ask(request, Future(), now + self._timeout_us)


def _is_ready_to_lead(driver: Driver) -> bool:
    """Return whether a replica could take over as leader without delaying the group.

    It must be healthy and have caught up.  It must also run the same state machine code as the group, or it would have
    to step down again.
    """
    raft = driver.raft
    verifier = driver.agreement.verifier
    has_caught_up = raft.leader_commit - driver.applied <= driver.settings.keep_entries and not raft.repairing
    leader_report = driver.agreement.reports.current().get(raft.leader)
    has_leaders_code = leader_report is not None and leader_report.code == verifier.code.id
    # The code matches if it is the leader's code, or if the log has a grant for it.
    computes_alike = verifier.trail.is_granted or has_leaders_code
    gravest_status = driver.replica_status.statuses[0]
    return has_caught_up and computes_alike and gravest_status is Status.SERVING
