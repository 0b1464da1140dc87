"""How many elections a node may have under way at once, and how far apart the groups begin them.

Thousands of groups that campaign at the same instant answer each other after their election timeouts, and begin again.
A node that does not keep up has one campaign at a time: the groups that it leads then quiesce, which makes room.

Repeated failed elections back off, so that a group finds a leader even if a round trip exceeds the election timeout.
"""

from __future__ import annotations

import random
from typing import Final

from raftplug._base.constants import CANDIDATE, LEADER, PRE_CANDIDATE
from raftplug.replica.driver import Driver

_MOST: Final = 32  # At once, while the node keeps up.
_DOUBLINGS: Final = 2
ELECTION_US: Final = 3_000  # An upper estimate of what one costs where three nodes share two cores.


class Campaigns:
    """The elections that the replicas of one node have begun.  Only the thread that has the loop uses it.

    Args:
        timeout_us: the election timeout, µs.
        leaderless: how many groups have no known leader.  The owner keeps this attribute up to date.
        generator: the source of randomness.

    Attributes:
        round_trip_us: to the nearest peer; 0 if it is unknown.  The owner keeps it up to date.
    """

    def __init__(self, timeout_us: int, leaderless: int, generator: random.Random) -> None:
        self.round_trip_us = 0
        self._random = generator
        self._first_terms: dict[str, int] = {}
        self._extended: dict[str, int] = {}  # The last term in which each group backed off.
        self.leaderless = leaderless
        self.extended: dict[str, int] = {}  # By group: see `LoopView`.
        self._timeout_us = timeout_us
        self._began: dict[Driver, int] = {}  # Of campaigns that may be under way.
        self._counted_at = 0
        self._most = _MOST

    def add(self, driver: Driver) -> None:
        """Count the failed elections of a replica from its present term on."""
        self._first_terms[driver.group] = driver.raft.term

    def back_off(self, driver: Driver, now: int) -> bool:
        """An election timer has expired: extend it, once a term, if earlier terms failed.  Returns whether it did."""
        raft = driver.raft
        extra_us = self._backoff_us(driver)
        if not extra_us or raft.leader is not None or self._extended.get(driver.group) == raft.term:
            return False
        self._extended[driver.group] = raft.term
        raft.set_timeout(now + self._random.randint(extra_us // 4, extra_us))
        return True

    def extend_quorum_check(self, driver: Driver, now: int) -> None:
        """While elections back off, a leader also waits longer for the first answers of its followers."""
        if driver.raft.role == LEADER and not driver.raft.quiesced and (extra_us := self._backoff_us(driver)):
            driver.raft.set_timeout(now + self._timeout_us + extra_us)
            self.extended[driver.group] = now + extra_us

    def _backoff_us(self, driver: Driver) -> int:
        """Doubles with each earlier term that committed nothing.  Pre-votes raise no term, so outages do not count."""
        raft = driver.raft
        failed = raft.term - max(self._first_terms[driver.group], raft.log.term_at(raft.commit)) - 1
        if 2 * self.round_trip_us > self._timeout_us:  # There is no need to fail first.
            return min(3 * self.round_trip_us, 2 * self._timeout_us << _DOUBLINGS)
        return self._timeout_us << min(failed - 1, _DOUBLINGS) if failed > 0 else 0

    def adjust(self, keeps_up: bool) -> None:
        """Allow one more, or half as many; called once a heartbeat."""
        self._most = min(_MOST, self._most + 1) if keeps_up else max(1, self._most // 2)

    def may_begin(self, driver: Driver, now: int) -> bool:
        """Whether the replica may campaign at `now`, µs; if so, its campaign counts from then on."""
        if len(self._began) >= self._most and self._counted_at != now:
            self._counted_at = now
            recent = now - self._timeout_us // 2
            self._began = {
                each: at
                for each, at in self._began.items()
                if at == now or (at > recent and each.raft.role in (PRE_CANDIDATE, CANDIDATE))
            }
        if len(self._began) >= self._most:
            return False
        self._began[driver] = now
        return True

    def spread_us(self, has_no_leader: bool) -> int:
        """The random part of an election timeout, µs.

        For a group without a leader it is as long as the elections of all such groups take.
        """
        return max(self._timeout_us, ELECTION_US * self.leaderless) if has_no_leader else self._timeout_us
