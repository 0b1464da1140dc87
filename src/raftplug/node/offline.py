"""Tells state machines that clients cannot reach this node.

A group with one voter keeps its leader and its logged time without a Redis, so its leases would expire.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Final

from raftplug._base.constants import LEADER, NEVER
from raftplug._util.foreign import log_raised
from raftplug.codec import encode
from raftplug.core import Future
from raftplug.problems import coded
from raftplug.replica.driver import Driver
from raftplug.transport.cluster import Cluster

_logger = logging.getLogger("raftplug")
_EVERY_US: Final = 500_000


def report(
    drivers: Iterable[Driver], cluster: Cluster, propose: Callable[[Driver, bytes, Future, int], None], now: int
) -> int:
    """While the Redis is unreachable, propose the machines' `offline_transition`.  Returns when to call again, µs."""
    alone = [
        driver
        for driver in drivers
        if hasattr(type(driver.machine), "offline_transition") and len(driver.raft.configuration.voters) == 1
    ]
    if alone and any(each.code == "redis_unreachable" for each in coded("transport", cluster.problems())):
        for driver in alone:
            try:
                if driver.raft.role == LEADER and (transition := driver.machine.offline_transition()) is not None:
                    propose(driver, encode(transition), Future(), now + _EVERY_US)
            except Exception as error:
                log_raised(_logger, error, "offline_transition failed")
    return now + _EVERY_US if alone else NEVER
