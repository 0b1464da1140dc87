"""A leader's per-term state: whether it may accept requests, what time it logs, and leadership transfers.

**Accepting requests.**  Winning the election is not enough.  The cluster must have its id, and this replica's state
must not be known to be wrong.  A new group must have committed its versions.  To accept proposals, the leader also
needs code that is allowed to execute them, and a trustworthy wall clock.

**Logged time.**  State machines and sessions have no clock, since all replicas must compute the same results.  They use
the time that the leader writes into entries.  A new leader continues from the last time in its log, using its own
monotonic clock.  So logged time never runs backwards, and stands still while the group has no leader.  A quiesced group
may log nothing for weeks, so a new leader adds the time for which it saw the group quiesced after the last entry.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from raftplug.base.constants import LEADER, NEVER
from raftplug.core import _cy as cython
from raftplug.errors import InvalidArgument, NotLeader

if not cython.compiled:
    from raftplug.core import Raft
    from raftplug.replica.apply.applier import Applier
    from raftplug.replica.environment import Context
    from raftplug.replica.leader.founding import Founding
    from raftplug.replica.members.directory_ids import DirectoryIds
    from raftplug.replica.replica_status import ReplicaStatus


@cython.final
@cython.cclass
@cython.infer_types(True)
class Leadership:
    """Tracks this replica's term as the leader.  Event loop thread only.

    Args:
        context: the objects shared by the parts of a replica.
        applier: its session table holds the last logged time.
        directory_ids: reports whether the cluster has an id.
        founding: reports whether a new group has committed its versions.

    Attributes:
        elected_us: when this replica was elected, µs.
        transfers: the number of leadership transfers requested in this term.
        moves_until: the time until which a successor is expected after a transfer, µs.
        open_term: the last term in which this replica may accept proposals; NEVER allows all terms.  `Sealer` lowers it
            while this replica's code is not allowed to execute new entries.
        holds_ticks: whether ticks are suppressed, because this leader must not run timers.  Set by `Sealer`.
        screen: an optional function that takes a `Propose` request, and returns the reason why it must wait, or None.
            Set by `Sealer`.
        pause: None unless a backup has paused proposals.  It then returns when the pause ends, in µs, or 0 if it has
            just ended.  Set by `Cuts`.
        wall_us: the wall-clock time to log in this event loop iteration, in µs since 1970, as read by `knows_time`;
            None if the clock is in doubt.
    """

    elected_us: int = cython.declare(cython.longlong, visibility="readonly")
    transfers: int = cython.declare(cython.longlong, visibility="readonly")
    moves_until: int = cython.declare(cython.longlong, visibility="readonly")
    open_term: int = cython.declare(cython.longlong, visibility="public")
    holds_ticks: bool = cython.declare(cython.bint, visibility="public")
    screen: Any = cython.declare(object, visibility="public")
    pause: Any = cython.declare(object, visibility="public")
    wall_us: Any = cython.declare(object, visibility="readonly")
    _raft: Raft
    _election_us: cython.longlong
    _directory_ids: DirectoryIds
    _founding: Any  # None once the founding is over, to avoid rechecking.
    _replica_status: ReplicaStatus
    _applier: Applier
    _term: cython.longlong  # The term to which `elected_us` belongs.
    _cluster_id_term: cython.longlong  # A term in which the cluster is known to have an id, to avoid rechecking.
    _logged_at_election_us: cython.longlong
    _rest_position: tuple[int, int]  # The term and last index at which this follower was last quiesced.
    _rest_began_us: cython.longlong  # When it quiesced at that position.
    _rested_us: cython.longlong  # How long it kept hearing from its leader after that.
    _logs_time: cython.bint
    _time_to_log: Callable[[], int | None]
    _wall_read_at: cython.longlong
    _has_wrong_clock: Callable[[Any], bool]

    def __init__(self, context: Context, applier: Applier, directory_ids: DirectoryIds, founding: Founding) -> None:
        self.elected_us = 0
        self.transfers = 0
        self.moves_until = 0
        self.open_term = NEVER
        self.holds_ticks = False
        self.screen = None
        self.pause = None
        self._raft = context.raft
        self._election_us = 1000 * context.settings.election_timeout_ms
        self._directory_ids = directory_ids
        self._founding = founding
        self._replica_status = context.replica_status
        self._applier = applier
        self._term = 0
        self._cluster_id_term = -1
        self._logged_at_election_us = 0
        self._rest_position = 0, 0
        self._rest_began_us = 0
        self._rested_us = 0
        self._logs_time = applier.abilities.has_time
        self._time_to_log = context.environment.wall_us
        if context.node.time_to_log is not None:
            self._time_to_log = partial(context.node.time_to_log, context.group)
        self._wall_read_at = 0
        self._has_wrong_clock = partial(context.node.has_wrong_clock, context.group)
        self.wall_us = None

    def require(self) -> None:
        """Raise NotLeader unless this replica is the leader and may answer requests."""
        if self._raft.role != LEADER or not self.may_acknowledge():
            raise NotLeader

    @cython.ccall
    def require_proposals(self) -> None:
        """Raise NotLeader unless this replica accepts proposals.

        Even a request that only opens a session needs this check.  To respond to it, the leader would have to execute
        all earlier entries, which it may not be allowed to do now.
        """
        if not self.takes_proposals():
            raise NotLeader

    @cython.ccall
    def may_acknowledge(self) -> cython.bint:
        """Whether this replica may answer callers: its state is not known to be wrong, and the cluster has an id.

        A new cluster gets its id when the entry that lists its members' data directories is committed.  Until then the
        bootstrap is not final, so nothing may be promised to a caller.
        """
        return not self.awaits_cluster_id() and self._replica_status.may_lead

    @cython.ccall
    def awaits_cluster_id(self) -> cython.bint:
        """Whether this node does not know the cluster's id yet."""
        if self._cluster_id_term != self._raft.term:
            if self._directory_ids.awaits_cluster_id():
                return True
            self._cluster_id_term = self._raft.term
        return False

    @cython.ccall
    def is_founding(self) -> cython.bint:
        """Whether the group is new, and has yet to commit its versions.  Writes and linearizable reads wait."""
        if self._founding is not None and self._founding.is_over():
            self._founding = None
        return self._founding is not None

    @cython.ccall
    def takes_proposals(self) -> cython.bint:
        """Whether this replica leads, may execute new entries, and knows the time if its state machine needs it."""
        if self.pause is not None and self.pause():
            return False
        is_open = self._raft.role == LEADER and self.open_term >= self._raft.term and self.may_acknowledge()
        return is_open and not self.is_founding() and (not self._logs_time or self.knows_time())

    @cython.ccall
    def knows_time(self) -> cython.bint:
        """Update `wall_us`, and return whether this leader has a wall-clock time that it may log.

        One reading serves the whole event loop iteration.  So the time that is logged is the time that was checked,
        even if the clock is adjusted in between.
        """
        if self.wall_us is None or self._wall_read_at != self._raft.now:
            self.wall_us = self._time_to_log()
            self._wall_read_at = self._raft.now
        return self.wall_us is not None

    def _is_paused(self) -> bool:
        """Whether this replica leads, but temporarily accepts no proposals, for example because its clock is in doubt.

        Either this leader or a successor will accept them later.
        """
        return self._raft.role == LEADER and self._replica_status.may_write and not self.takes_proposals()

    def await_successor(self) -> None:
        """Extend the wait for a new leader to one election timeout from now.  Requests are held during that wait.

        Called in each event loop iteration during a leadership transfer.
        """
        self.moves_until = self._raft.now + self._election_us

    def is_moving(self) -> bool:
        """Whether incoming requests should be held for now, instead of being refused or redirected.

        That is the case while this leader temporarily accepts no proposals, during a leadership transfer, and for a
        short time after a transfer while no new leader is known.
        """
        raft = self._raft
        if self._is_paused():
            return True
        return raft.transferee is not None or (raft.leader is None and raft.now < self.moves_until)

    def deadline(self) -> int:
        """Return when to stop holding requests for the new leader that is expected after a leadership transfer, µs.

        Return NEVER while this node lacks the cluster id, or leads but temporarily accepts no proposals.  Those waits
        end with an event, and have no timeout.  The exception is a backup's pause, whose end is returned.
        """
        if self.pause is not None:
            return int(self.pause())
        if self.awaits_cluster_id() or self._is_paused():
            return NEVER
        return self.moves_until

    @cython.ccall
    def logged_us(self) -> cython.longlong:
        """Return the time to write into log entries now, µs.

        This *logged time* is the clock of the state machine and of the sessions.  A new leader continues from the last
        time in the log, and adds the monotonic time that has passed since its election.
        """
        raft = self._raft
        if raft.term != self._term:
            # This is the first call in a new term.  Record the election time here, because a request may arrive before
            # the rest of the replica has noticed the election.  Counting from an earlier election would make logged
            # time jump by the whole interval between the two elections, and expire every session.
            self._term = raft.term
            self.elected_us = raft.now
            self._logged_at_election_us = self._applier.sessions.now_us + self._unlogged_us()
        elapsed_us = raft.now - self.elected_us
        # Entries that this replica had not applied when it was elected may carry a later time.
        self._logged_at_election_us = max(self._logged_at_election_us, self._applier.sessions.now_us - elapsed_us)
        return self._logged_at_election_us + elapsed_us

    def note_rest(self, contact_us: int) -> None:
        """As a follower in a quiesced (idle) group, measure how long the group has been idle with a live leader.

        Such a group does not log the time.  If this follower is elected next, it adds the measured period to the last
        time in the log.  `contact_us` is when the leader was last heard from.

        Call this before the event loop iteration updates `raft.now`.
        """
        raft = self._raft
        position = raft.term, raft.log.last_index
        if position != self._rest_position:
            self._rest_position = position
            self._rest_began_us = raft.now
        self._rested_us = max(0, contact_us - self._rest_began_us)

    def _unlogged_us(self) -> int:
        """Return how much time passed under the previous leader after its last log entry, µs; 0 if that is unknown.

        A quiesced group does not log the time.  So this replica measured the idle period while it was a
        follower, and as the new leader adds that period to the last time in the log.
        """
        raft = self._raft
        _, index = self._rest_position
        if not raft.log.base_index <= index < raft.log.last_index or raft.log.term_at(index + 1) != raft.term:
            return 0  # Other entries followed the quiesced period, and their time may already include it.
        _, due = self._applier.ticks.deadline
        if self._applier.sessions.now_us + self._rested_us >= due:
            # A timer expired during the idle period, and a running leader would have logged the time at that point.  So
            # the previous leader's process must have been suspended.  Such a pause does not count: see `leave_out`.
            return 0
        return self._rested_us

    def leave_out(self, paused_us: int) -> None:
        """Subtract `paused_us`, for which this process was suspended, from the time that this leader logs.

        Leases expire by the time in the log, and nobody could renew a lease while the leader was suspended.
        """
        self._logged_at_election_us -= paused_us

    def transfer(self, target: Any) -> Any:
        """Start a leadership transfer to `target`, or to a voter that Raft chooses if it is None.  Return the target.

        Raises:
            InvalidArgument: the target is not a voter, is a witness, or has a wrong clock.
            ChangeRefused: another transfer is in progress.
        """
        raft = self._raft
        if target == raft.id:
            return target
        if target is not None and target not in raft.configuration.voters:
            raise InvalidArgument(f"{target!r} is not a voter")
        if target in raft.configuration.witnesses:
            raise InvalidArgument(f"{target!r} is a witness: it never leads")
        # A leader whose wall clock disagrees with most voters would immediately transfer leadership again.
        if self._logs_time and self._has_wrong_clock(target):
            raise InvalidArgument(f"the clock of {target!r} differs from those of most voters: synchronize it first")
        raft.transfer(target)
        self.transfers += 1
        return raft.transferee
