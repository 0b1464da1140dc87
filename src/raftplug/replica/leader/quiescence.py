"""Idle groups quiesce, so that a node with thousands of groups costs no more than its busy ones.

A quiesced group sends no heartbeats, checks no quorum and has no election timer.  Instead the *nodes* watch each other:
with each heartbeat a node sends every other one with which it shares a group one empty item, for all groups together,
unless heartbeats of busy groups go there anyway (`NodeLoop`).  The protocol never affects terms, votes or entries,
so a fault in it can delay an election but not break Raft's safety:

* A leader that was idle for a while (`Raft.is_idle`: all committed, no read, transfer or change under way) asks every
  follower that holds its whole log, with each heartbeat: QUIESCE, with its term and last index.
* A follower of that leader and term agrees if its log ends there, is on its disk and known to be committed.  It
  quiesces and answers: QUIESCE_RESPONSE.
* Once all have agreed, before its next heartbeat, the leader quiesces.  A follower that lags, or does not answer,
  keeps it awake.  Only a member whose *node* is lost to the leader's is left out; those that agreed are a quorum.

The group wakes on:

* any message of the rules that arrives, and whatever a leader has to do: a proposal, a read, a change, a transfer;
* a node that is lost (not heard for an election timeout), comes back, or is another process than before (its frames
  carry another nonce): all groups that it leads here, and all that are led here and have it as a member.

So a member that was left out is found again: its node's first frame is a return, and the leader's heartbeats follow.  A
member that wakes alone at worst campaigns by pre-vote, which wakes the leader.  A witness or a learner never campaigns,
so it sends QUIESCE to its leader instead.  A follower that is quiesced under a deposed leader lags for the new leader,
which therefore does not quiesce and keeps sending, unless it does not hear that follower's node; once it does, the
group wakes.

A quiesced leader may have been deposed, as any leader may: it answers reads only after a round of a quorum, as always,
and holds no lease.
"""

from collections.abc import Callable
from struct import Struct

from raftplug._base.constants import FOLLOWER, LEADER, QUIESCE, QUIESCE_RESPONSE
from raftplug._base.ids import Id
from raftplug._base.settings import Settings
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
    """Quiesces and wakes one replica, as the leader or as a follower.  Only the loop's thread uses it.

    Args:
        raft: its rules.
        settings: when a group quiesces, the heartbeat and the election timeout.
        send: queues an item for another process.
        heard_at: when a node was last heard, microseconds; None where the nodes are not watched: then the group never
            quiesces.
        is_lost: whether a node has not been heard for an election timeout, and its return will be noticed.
        is_distant: whether a node answers so late that waking the group would cost an election; it is not asked.

    Attributes:
        ask_from: the leader asks its followers at the first heartbeat after this time, µs.
        agreed: the followers that have agreed, and when; None if none has.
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
        self._asked = None  # The leader that asked in this turn, and its message.
        self._patience_us = 2000 * settings.election_timeout_ms  # A follower that may lead has campaigned by then.
        self._reminded_at = 0

    @cython.ccall
    def turn(self, now: cython.longlong) -> None:
        """As a follower, answer a request to quiesce; as a leader that was idle for long enough, send one.

        Call it after the turn's Raft messages were sent.  `now` is in µs.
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
        """Wake a leader that is silent although its node is heard, if this member cannot do so by a campaign.

        Otherwise this member would stay awake until the group's next request, and no node could rest.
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
        # A leader that hears no answers must not keep its followers quiesced: they would elect another too late.
        recent = now - 2000 * self._settings.heartbeat_ms  # Two heartbeats ago, µs.
        for peer, progress in raft.progress.items():
            if progress.match == last and progress.contact >= recent and not self._is_distant(peer):
                self._send(peer, QUIESCE, body)

    def receive(self, source: Id, kind: int, body: bytes) -> None:
        """Take a QUIESCE or a QUIESCE_RESPONSE.

        Raises:
            MalformedMessage: it is not one.
        """
        if len(body) != _BODY.size:
            raise MalformedMessage("a quiescence message with a wrong length")
        raft = self._raft
        if self._heard_at is None:
            return
        if kind == QUIESCE and raft.role == LEADER and source in raft.progress:
            raft.unquiesce()  # That member is awake.  It gets heartbeats, and is asked again.
        elif kind == QUIESCE:
            # `turn` answers, after the replies to earlier Raft messages.  Arriving later, those would wake the leader.
            self._asked = source, body
        elif raft.role == LEADER and source in raft.progress and self._is_idle_at(body):
            raft.progress[source].contact = raft.now
            # An answer from before the group woke would make it quiesce too early, and wake, again and again.
            if not raft.quiesced and raft.now >= self.ask_from:
                self.agreed = self.agreed or {}
                self.agreed[source] = raft.now
                self._quiesce_if_agreed(raft.now)

    @cython.ccall
    def postpone(self, now: cython.longlong) -> None:
        """Begin the idle period anew, because the leader has work."""
        self.ask_from = now + self._idle_us
        self.agreed = None

    def _is_idle_at(self, body: bytes) -> bool:
        """Whether this replica is idle, at the term and last index that a message names."""
        raft = self._raft
        return _BODY.unpack(body) == (raft.term, raft.log.last_index) and bool(raft.is_idle())

    def _quiesce_if_agreed(self, now: int) -> None:
        """Quiesce once every member whose node is heard has agreed."""
        raft = self._raft
        oldest = now - 1000 * self._settings.election_timeout_ms
        agreed = {peer for peer, at in (self.agreed or {}).items() if at > oldest}
        awaited = [peer for peer in raft.progress if peer not in agreed and not self._is_lost(peer)]
        if not awaited and raft.configuration.has_quorum(agreed | {raft.id}):
            self.agreed = None
            raft.quiesce()

    @cython.ccall
    def refresh_contacts(self) -> None:
        """Count the members of a quiesced group as heard when their nodes were.  Call it first in a turn.

        They have sent nothing while the group was quiesced, so a leader that wakes would otherwise take them for lost.
        """
        if self._raft.quiesced and self._heard_at is not None:
            self.ask_from = self._raft.now + self._idle_us
            for peer, progress in self._raft.progress.items():
                progress.contact = max(progress.contact, self._heard_at(peer))

    def contact(self) -> int:
        """Return when the leader was last heard, µs; in a quiesced group, when its node was."""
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
        # What the node's earlier process asked or agreed to no longer counts.
        self._asked = None
        self.agreed = None
        self._raft.unquiesce(True)
