"""Tells state machines that clients cannot reach this node, so that their leases do not expire meanwhile.

While Redis is down, no client can renew a lease.  A group with several voters then loses its leader, which stops its
logged time, so no deadline passes.  But a group with one voter keeps its leader, and its logged time keeps advancing.
So the node repeatedly proposes the state machine's optional `offline_transition`, which can extend the leases.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Final

from raftplug.base.constants import LEADER, NEVER
from raftplug.codec import encode
from raftplug.core import Future
from raftplug.inspection.foreign import log_raised
from raftplug.problems import coded
from raftplug.replica.driver import Driver
from raftplug.transport.cluster import Cluster, problems_of

_logger = logging.getLogger("raftplug")
_INTERVAL_US: Final = 500_000


def report(
    drivers: Iterable[Driver], cluster: Cluster, propose: Callable[[Driver, bytes, Future, int], None], now: int
) -> int:
    """While Redis is unreachable, propose each state machine's `offline_transition`, which can extend its leases.

    This applies only to groups with a single voter.  Other groups lose their leader, which stops their leases from
    expiring.

    Args:
        drivers: the node's replicas.
        cluster: the transport.
        propose: called with a driver, a transition, the future for its result, and a deadline.
        now: the current time, µs.

    Returns: when to call this again, µs.  That is NEVER if no single-voter group has an `offline_transition` method.
    Even then, the event loop calls this whenever it renews the node's discovery record.
    """
    sole_voters = [
        driver
        for driver in drivers
        if hasattr(type(driver.machine), "offline_transition") and len(driver.raft.configuration.voters) == 1
    ]
    if not sole_voters:
        return NEVER
    next_at = now + _INTERVAL_US
    is_offline = any(problem.code == "redis_unreachable" for problem in coded("transport", problems_of(cluster)))
    if not is_offline:
        return next_at
    for driver in sole_voters:
        if driver.raft.role != LEADER:
            continue
        try:
            transition = driver.machine.offline_transition()
            if transition is not None:
                # Nobody waits for the result.  The proposal expires when the next one is due, which replaces it.
                unawaited = Future()
                deadline = next_at
                propose(driver, encode(transition), unawaited, deadline)
        except Exception as error:  # An error in user code must not stop the node.
            log_raised(_logger, error, "offline_transition failed")
    return next_at
