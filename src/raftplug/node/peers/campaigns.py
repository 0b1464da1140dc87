"""Prevents election storms on a node that has many groups or a slow network.

If thousands of groups campaign at the same instant, the responses arrive only after the election timeouts, and the
elections start over.  So a node limits its concurrent elections.  An overloaded node runs one at a time.  The groups
that it leads then quiesce, which frees capacity for more elections.

Repeatedly failing elections back off, so that a group gets a leader even if a round trip exceeds the election timeout.
"""

from __future__ import annotations

import random
from typing import Final

from raftplug.base.constants import CANDIDATE, LEADER, PRE_CANDIDATE
from raftplug.replica.driver import Driver

_MAX_CONCURRENT: Final = 32
_MAX_DOUBLINGS: Final = 2  # How often the backoff may double.
ELECTION_US: Final = 3_000
"""An upper estimate of the time that one election takes when three nodes share two CPU cores."""


class Campaigns:
    """Limits the concurrent elections of a node's replicas, and makes them back off after failures.

    Event loop thread only.  Times are in µs.

    Args:
        timeout_us: the election timeout.
        leaderless: how many groups have no known leader.  The event loop keeps this attribute up to date.
        generator: the source of randomness.

    Attributes:
        round_trip_us: the round-trip time to the nearest peer; 0 if unknown.  The event loop keeps it up to date.
        extended: for each group, the time until which its leader last postponed the check-quorum timer.
    """

    def __init__(self, timeout_us: int, leaderless: int, generator: random.Random) -> None:
        self.round_trip_us = 0
        self.leaderless = leaderless
        self.extended: dict[str, int] = {}
        self._timeout_us = timeout_us
        self._random = generator
        self._first_terms: dict[str, int] = {}  # By group, its term when this process started it.
        self._backed_off_in: dict[str, int] = {}  # By group, the last term in which it backed off.
        self._began_at: dict[Driver, int] = {}  # The start times of the elections that may still be in progress.
        self._pruned_at = 0
        self._limit = _MAX_CONCURRENT

    def add(self, driver: Driver) -> None:
        """Start counting a replica's failed elections, from its current term on."""
        self._first_terms[driver.group] = driver.raft.term

    def back_off(self, driver: Driver, now: int) -> bool:
        """Delay a replica's next election if earlier ones have failed, or the network is slow.

        Call it when the election timer has expired.  The timer is extended only once per term, or the replica would
        never campaign.

        Returns: whether the timer was extended.
        """
        raft = driver.raft
        extra_us = self._backoff_us(driver)
        if not extra_us or raft.leader is not None or self._backed_off_in.get(driver.group) == raft.term:
            return False
        self._backed_off_in[driver.group] = raft.term
        raft.set_timeout(now + self._random.randint(extra_us // 4, extra_us))
        return True

    def extend_quorum_check(self, driver: Driver, now: int) -> None:
        """Let a new leader wait longer for its followers' first responses, if elections have been failing or slow.

        A leader steps down if it does not hear from a quorum in time.  Without the extension, the slow network that
        made the elections fail would also make the winner step down.
        """
        if driver.raft.role != LEADER or driver.raft.quiesced:
            return
        extra_us = self._backoff_us(driver)
        if extra_us:
            driver.raft.set_timeout(now + self._timeout_us + extra_us)
            self.extended[driver.group] = now + extra_us

    def _backoff_us(self, driver: Driver) -> int:
        """Return the maximum extra wait before an election, which doubles with each failed election.

        An election counts as failed if its term committed no entry.  Pre-votes do not increase the term, so an outage
        does not count as a series of failed elections.
        """
        if 2 * self.round_trip_us > self._timeout_us:  # The network is known to be slow: no need to fail first.
            longest_us = (2 * self._timeout_us) << _MAX_DOUBLINGS
            return min(3 * self.round_trip_us, longest_us)
        raft = driver.raft
        last_good_term = max(self._first_terms[driver.group], raft.log.term_at(raft.commit))
        failed_terms = raft.term - last_good_term - 1  # The current term may still succeed.
        if failed_terms <= 0:
            return 0
        return self._timeout_us << min(failed_terms - 1, _MAX_DOUBLINGS)

    def adjust(self, keeps_up: bool) -> None:
        """Adapt the limit on concurrent elections to the load.  Call it once per heartbeat.

        The limit grows by one if the event loop is on time (`keeps_up`), and is halved otherwise.
        """
        if keeps_up:
            self._limit = min(_MAX_CONCURRENT, self._limit + 1)
        else:
            self._limit = max(1, self._limit // 2)

    def may_begin(self, driver: Driver, now: int) -> bool:
        """Return whether the replica may campaign now.  If so, its election counts against the limit."""
        # Prune at most once per loop iteration, since thousands of groups may ask in the same iteration.
        if len(self._began_at) >= self._limit and self._pruned_at != now:
            self._forget_finished(now)
        if len(self._began_at) >= self._limit:
            return False
        self._began_at[driver] = now
        return True

    def _forget_finished(self, now: int) -> None:
        """Stop counting elections against the limit if they are over, or so old that they probably lack a quorum."""
        self._pruned_at = now
        oldest = now - self._timeout_us // 2
        for driver, began_at in list(self._began_at.items()):
            is_undecided = began_at > oldest and driver.raft.role in (PRE_CANDIDATE, CANDIDATE)
            # Keep an election that was allowed in this iteration: its replica has not become a candidate yet.
            if began_at != now and not is_undecided:
                del self._began_at[driver]

    def spread_us(self, has_no_leader: bool) -> int:
        """Return the width of the range from which the random part of an election timeout is drawn.

        If the group has no leader, the range grows with the number of such groups on this node, so that few of their
        elections coincide.
        """
        if has_no_leader:
            return max(self._timeout_us, ELECTION_US * self.leaderless)
        return self._timeout_us
