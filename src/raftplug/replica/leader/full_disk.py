"""Makes the other members elect a leader when this node's disk is full.

A replica that cannot write can neither lead nor campaign.  Its node still sends heartbeats, though, so the others would
be slow to notice.  `NodeLoop` calls these functions to prompt them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftplug.base.constants import LEADER, PRE_VOTE_RESPONSE, TIMEOUT_NOW
from raftplug.replica.leader.stuck import heard

if TYPE_CHECKING:
    from raftplug.replica.driver import Driver


def hand_over(driver: Driver, now: int) -> None:
    """Resign, and ask the voter with the longest log to campaign.  A normal transfer would block on the full disk."""
    raft = driver.raft
    was_leader = raft.role == LEADER
    if was_leader:
        one_timeout_ago = now - 1000 * driver.settings.election_timeout_ms
        candidates = heard(raft, one_timeout_ago, driver.divergences.known)
        if candidates:
            successor = max(candidates, key=lambda id: raft.progress[id].match)
            driver.send_item(successor, TIMEOUT_NOW, driver.core.Message(TIMEOUT_NOW, raft.term).encode())
    raft.resign()
    if was_leader:
        # Run the replica once more, so that hooks and waiting callers learn of the resignation now.  The disk write
        # that failed may have been the last step of this event loop iteration.
        driver.turn(now, False)


def wake_voters(driver: Driver) -> None:
    """Wake the other members of an idle group, so that their election timers run again.

    A quiesced group has no election timers.  Its members assume that the leader works as long as its node sends
    heartbeats, which this node still does.  Any Raft message wakes them, so send one that has no other effect: a
    pre-vote response with term 0.
    """
    for id in driver.raft.configuration.members():
        if id != driver.id:
            driver.send_item(id, PRE_VOTE_RESPONSE, driver.core.Message(PRE_VOTE_RESPONSE, 0).encode())
