"""Quiesces idle groups (stops their heartbeats), so that a node with thousands of groups pays only for the busy ones.

A quiesced group sends no heartbeats, runs no quorum check and has no election timer.  Instead, the nodes monitor each
other.  Once per heartbeat interval, a node sends one empty item to each node with which it shares a group, unless busy
groups are sending heartbeats there anyway (see `NodeLoop`).  That one item stands for all groups.  The protocol never
affects terms, votes or entries, so a bug in it can delay an election, but cannot break Raft's safety:

* A leader is idle if everything is committed, and no read, transfer or membership change is in progress
  (`Raft.is_idle`).  After being idle for a while, it sends QUIESCE, with its term and last index, at each heartbeat to
  every follower that has its whole log.
* A follower of that leader and term agrees if its log ends at that index, is on disk, and is known to be committed.  It
  quiesces and replies with QUIESCE_RESPONSE.
* Once all followers have agreed, the leader quiesces before its next heartbeat.  A follower that lags or does not reply
  keeps the leader awake.  A member is left out only if the leader's node has lost contact with the member's node, and
  the members that agreed must form a quorum.

A group wakes when:

* any Raft message arrives, or the leader has work to do: a proposal, a read, a membership change or a transfer;
* another node is lost (silent for an election timeout), comes back, or has restarted (its frames carry a new nonce).
  This wakes all local groups that the other node leads, and all groups led by this node in which it is a member.

So a member that was left out rejoins: its node's first frame counts as coming back, and the leader's heartbeats follow.
If a member wakes on its own, it at worst starts a pre-vote, which wakes the leader.  A witness or learner never
campaigns, so it sends QUIESCE to its leader instead.  A follower that is still quiesced under a deposed leader lags
behind the new leader, which therefore stays awake and keeps sending.  The new leader may quiesce if it cannot hear that
follower's node, but the group wakes as soon as it does.

Like any leader, a quiesced leader may have been deposed.  It holds no lease and, as always, answers reads only after a
round trip to a quorum.
"""

from collections.abc import Callable
from struct import Struct

from raftplug.base.constants import FOLLOWER, LEADER, QUIESCE, QUIESCE_RESPONSE
from raftplug.base.ids import Id
from raftplug.base.settings import Settings
from raftplug.core import _cy as cython
from raftplug.errors import MalformedMessage

if not cython.compiled:
    from raftplug.core import Raft
    from raftplug.replica.environment import Send


_BODY = Struct("<QQ")  # term, last index


@cython.final
@cython.cclass
@cython.infer_types(True)
class Quiescence:
    """Quiesces and wakes one replica, as the leader or as a follower.  Event loop thread only.

    Args:
        raft: the replica's Raft core.
        settings: provides the idle time before quiescing, the heartbeat interval and the election timeout.
        send: queues an item for another process.
        heard_at: returns when a node was last heard from, µs.  None if nodes are not monitored, in which case the group
            never quiesces.
        is_lost: returns whether a node has been silent for an election timeout, and its return will be noticed.
        is_distant: returns whether a node responds so slowly that waking the group would cause an election.  Such a
            node is not asked to quiesce.

    Attributes:
        ask_from: the leader asks its followers to quiesce at the first heartbeat after this time, µs.
        agreed: the time at which each follower agreed to quiesce; None if no follower has.
    """

    ask_from: int = cython.declare(cython.longlong, visibility="readonly")
    agreed: dict[Id, int] | None = cython.declare(dict, visibility="readonly")
    _raft: Raft
    _settings: Settings
    _send: Send
    _heard_at: Callable[[Id], int] | None
    _is_lost: Callable[[Id], bool]
    _is_distant: Callable[[Id], bool]
    _heartbeat_us: cython.longlong
    _idle_us: cython.longlong
    _asked: tuple[Id, bytes] | None
    _patience_us: cython.longlong
    _reminded_at: cython.longlong

    def __init__(
        self,
        raft: Raft,
        settings: Settings,
        send: Callable[[Id, int, bytes], None],
        heard_at: Callable[[Id], int] | None,
        is_lost: Callable[[Id], bool],
        is_distant: Callable[[Id], bool],
    ) -> None:
        self._raft = raft
        self._settings = settings
        self._send = send
        self._heard_at = heard_at if settings.quiesce_after_ms else None
        self._is_lost = is_lost
        self._is_distant = is_distant
        self._heartbeat_us = 1000 * settings.heartbeat_ms
        self._idle_us = 1000 * settings.quiesce_after_ms
        self.ask_from = -self._heartbeat_us
        self.agreed = None
        self._asked = None  # The leader that sent QUIESCE in this loop iteration, and the message body.
        # How long a follower tolerates a silent leader.  A follower that may lead has campaigned within this time.
        self._patience_us = 2000 * settings.election_timeout_ms
        self._reminded_at = 0

    @cython.ccall
    def turn(self, now: cython.longlong) -> None:
        """As a follower, answer a request to quiesce.  As a leader that has been idle long enough, send such requests.

        Call this after the Raft messages of this event loop iteration have been sent.  `now` is in µs.
        """
        raft = self._raft
        if self._asked is not None:
            source, body = self._asked
            self._asked = None
            if raft.role == FOLLOWER and raft.leader == source and self._is_idle_at(body):
                raft.quiesce()
                self._send(source, QUIESCE_RESPONSE, body)
        if raft.quiesced or self._heard_at is None:
            return
        if raft.role != LEADER:
            if now - self._patience_us > max(raft.contact, self._reminded_at):
                self._remind_leader(now)
            return
        if not raft.is_idle():
            self.postpone(now)
            return
        next_heartbeat: cython.longlong = (self.ask_from // self._heartbeat_us + 1) * self._heartbeat_us
        if now >= next_heartbeat:
            self._ask_followers(now)
            self._quiesce_if_agreed(now)

    def _remind_leader(self, now: int) -> None:
        """As a witness or learner, wake the leader if it sends no heartbeats although its node is reachable.

        The leader may be quiesced while this member is awake.  Any other member would campaign, which wakes the leader.
        This member cannot campaign, so it sends QUIESCE instead, and the leader later asks it to quiesce again.

        Otherwise this member would stay awake until the group's next request.  That would keep all nodes from lowering
        their heartbeat rate, which they do only when idle.
        """
        raft = self._raft
        self._reminded_at = now
        if raft.configuration.may_lead(raft.id) or not raft.is_idle() or self._is_lost(raft.leader):
            return
        self._send(raft.leader, QUIESCE, _BODY.pack(raft.term, raft.log.last_index))

    def _ask_followers(self, now: int) -> None:
        """Send QUIESCE to each follower that has the whole log."""
        raft = self._raft
        self.ask_from = now
        last = raft.log.last_index
        body = _BODY.pack(raft.term, last)
        # Ask only followers that have responded recently.  A leader that receives no responses must not keep its
        # followers quiesced, because that would delay the election of a new leader.
        recent = now - 2000 * self._settings.heartbeat_ms  # Two heartbeats ago, µs.
        for peer, progress in raft.progress.items():
            if progress.match == last and progress.contact >= recent and not self._is_distant(peer):
                self._send(peer, QUIESCE, body)

    def receive(self, source: Id, kind: int, body: bytes) -> None:
        """Handle a QUIESCE or QUIESCE_RESPONSE message.

        Raises:
            MalformedMessage: the body has the wrong length.
        """
        if len(body) != _BODY.size:
            raise MalformedMessage("a quiescence message with a wrong length")
        raft = self._raft
        if self._heard_at is None:
            return
        if kind == QUIESCE and raft.role == LEADER and source in raft.progress:
            # A member sends QUIESCE to its leader to report that it is awake.  Resume the heartbeats, and ask the
            # member to quiesce again later.
            raft.unquiesce()
        elif kind == QUIESCE:
            # The leader asks this follower to quiesce.  Do not agree yet: replies to earlier Raft messages may still be
            # unsent, and would wake the leader if they arrived after the agreement.  `turn` responds after them.
            self._asked = source, body
        elif raft.role == LEADER and source in raft.progress and self._is_idle_at(body):
            raft.progress[source].contact = raft.now
            # A follower agrees to quiesce.  Ignore agreements from before the group last woke: they would make the
            # group quiesce too early and wake again, over and over.
            if not raft.quiesced and raft.now >= self.ask_from:
                self.agreed = self.agreed or {}
                self.agreed[source] = raft.now
                self._quiesce_if_agreed(raft.now)

    @cython.ccall
    def postpone(self, now: cython.longlong) -> None:
        """Restart the idle period, because the leader has work to do."""
        self.ask_from = now + self._idle_us
        self.agreed = None

    def _is_idle_at(self, body: bytes) -> bool:
        """Whether this replica is idle, and its term and last index match those in the message body."""
        raft = self._raft
        return _BODY.unpack(body) == (raft.term, raft.log.last_index) and bool(raft.is_idle())

    def _quiesce_if_agreed(self, now: int) -> None:
        """Quiesce if every member whose node is reachable has agreed, and those members form a quorum."""
        raft = self._raft
        oldest = now - 1000 * self._settings.election_timeout_ms
        agreed = {peer for peer, at in (self.agreed or {}).items() if at > oldest}
        awaited = [peer for peer in raft.progress if peer not in agreed and not self._is_lost(peer)]
        if not awaited and raft.configuration.has_quorum(agreed | {raft.id}):
            self.agreed = None
            raft.quiesce()

    @cython.ccall
    def refresh_contacts(self) -> None:
        """In a quiesced group, set each member's last contact to when its node was last heard from.

        Members send nothing while the group is quiesced, so a leader that wakes would otherwise consider them lost.
        Call this at the start of an event loop iteration.
        """
        if self._raft.quiesced and self._heard_at is not None:
            self.ask_from = self._raft.now + self._idle_us
            for peer, progress in self._raft.progress.items():
                progress.contact = max(progress.contact, self._heard_at(peer))

    def contact(self) -> int:
        """Return when the leader was last heard from, µs.  In a quiesced group, any contact with its node counts."""
        raft = self._raft
        if raft.quiesced and self._heard_at is not None:
            return int(self._heard_at(raft.leader))
        return int(raft.contact)

    def concerns(self, node: Id) -> bool:
        """Whether the group is quiesced, or about to be, and the loss or return of `node` must wake it."""
        raft = self._raft
        is_quiescing = raft.quiesced or self._asked is not None or self.agreed is not None
        return bool(is_quiescing) and (raft.leader == node or node in raft.progress)

    def unquiesce(self) -> None:
        """Wake the group, because one of its nodes was lost, has returned, or has restarted."""
        # Discard any request or agreement to quiesce, which may have come from the node's previous process.
        self._asked = None
        self.agreed = None
        self._raft.unquiesce(True)
