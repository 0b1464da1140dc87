"""Decides whose answers a leader needs before it raises the protocol version or the state machine version.

A member that has not answered may run an older release or older code, and raising a version would lock it out.  But a
group must also tolerate a missing member, and its first calls must follow today's rules.  So one rule serves both
kinds of version:

* A *new* group starts at the versions of the quorum that founds it.  It serves no caller until they are committed.
* Any other group waits for every member that has ever taken part in it, as during a rolling upgrade.

In both cases, a member that has answered with an older version holds the group back.  An older member that turns up
after the version has risen stops, and says what it needs.
"""

from __future__ import annotations

from raftplug.base.constants import SEAL, SESSION_TRANSITION, TICK, TRANSITION
from raftplug.base.ids import Id
from raftplug.base.protocol import HAS_SEALS, Protocol
from raftplug.replica.environment import Context


class Founding:
    """Tells from the log whether a group has logged its first versions yet.  Event loop thread only.

    Args:
        context: the objects shared by the parts of a replica.
        has_time: whether the state machine gets ticks, the entries that carry its version.
    """

    def __init__(self, context: Context, has_time: bool) -> None:
        self._raft = context.raft
        self._node = context.node
        self._has_time = has_time
        self._election_us = 1000 * context.settings.election_timeout_ms
        self._has_state = False
        self._term = 0  # The term in which this leader began to wait for the running members.
        self._waits_until = 0

    def has_state(self) -> bool:
        """Whether the log has ever contained a transition, or begins with a snapshot."""
        if not self._has_state:
            log = self._raft.log
            self._has_state = bool(log.base_index or log.find(TRANSITION, 1) or log.find(SESSION_TRANSITION, 1))
        return self._has_state

    def is_new(self) -> bool:
        """Whether the group's first versions have yet to be logged."""
        return self._negotiates() and not self.has_state() and not self._founded_at()

    def is_over(self) -> bool:
        """Whether the group's first versions are committed, so that every later request sees them."""
        return not self._negotiates() or self.has_state() or 0 < self._founded_at() <= self._raft.commit

    def _negotiates(self) -> bool:
        """Whether the group negotiates its versions, which little-raft's `Replica` does not."""
        return self._node.protocol_of(self._raft.id) >= HAS_SEALS

    def _founded_at(self) -> int:
        """Return the index of the entry that completes the founding, or 0 if the log has none.

        The leader logs the protocol version, then the first SEAL entry, and then a tick with the machine's version.
        """
        log = self._raft.log
        if not self._has_time:
            return log.find(SEAL, 1)
        index = log.find(TICK, 1)
        while index and Protocol.in_tick(log.payload_at(index)):  # Skip the entries with limits or an epoch.
            index = log.find(TICK, index + 1)
        return index

    def has_enough(self, answered: set[Id]) -> bool:
        """Whether the leader may raise a version without an answer from any member outside `answered`."""
        raft = self._raft
        configuration = raft.configuration
        silent = set(configuration.members()) - answered
        if not silent:
            return True
        if not configuration.has_quorum(answered):
            return False
        if self.is_new():
            return not self._expects_answer(silent)
        # A member's directory id is logged once it has responded.  While not even the leader's is, a missing id proves
        # nothing.
        have_run = configuration.directory_ids
        return raft.id in have_run and silent.isdisjoint(have_run)

    def _expects_answer(self, silent: set[Id]) -> bool:
        """Whether one of the `silent` members is running, and has had less than an election timeout to answer.

        The wait needs a limit, because a running node may not run this group.
        """
        raft = self._raft
        if self._term != raft.term:
            self._term = raft.term
            self._waits_until = raft.now + self._election_us
        is_running = any(self._node.nonce_of(id) and not self._node.is_lost(id) for id in silent)
        return is_running and raft.now < self._waits_until
