"""Carries out membership changes, and tracks whether this member is a witness.

`plan` turns a request into its target configuration.  The leader checks that the target leaves a working quorum (see
`live_quorum`), and passes it to Raft, which goes through joint consensus (Ongaro 2014 §4.3).  The caller gets a
response once the final configuration is committed.  Each request includes the index of the configuration that its
caller has seen, so a delayed or replayed copy of the request cannot undo a later change.

A *witness* votes and stores the log, but has no state machine.  A joining node learns from the log whether it is a
witness, and applies nothing until it knows.  The role is fixed for the life of the data directory, because a witness
has no state from which it could continue as an ordinary member.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from raftplug.base.constants import MALFORMED, MOVED, OK, REFUSED_NOT_LEADER, UNKNOWN
from raftplug.base.ids import Id, as_known, is_client
from raftplug.base.operations import Administer
from raftplug.base.statuses import Status
from raftplug.core.error_texts import no_state
from raftplug.errors import ChangeRefused, InvalidArgument, NotLeader, Overloaded, WrongDirectory
from raftplug.replica.environment import Context
from raftplug.replica.members.acknowledgements import Acknowledgements
from raftplug.replica.members.backups import Backups
from raftplug.replica.members.live_quorum import LiveQuorum
from raftplug.replica.members.liveness import Liveness
from raftplug.replica.members.replacement import REMOVED, Replacement, role_of
from raftplug.wire import administration as requests
from raftplug.wire.administration import Action
from raftplug.wire.description import Description, description_of, with_description
from raftplug.wire.members import Members
from raftplug.wire.remote_caller import RemoteCaller

if TYPE_CHECKING:
    from raftplug.core import Configuration

_MAX_WAITING: Final = 10_000


class _ProbingChange(NamedTuple):
    """A change request that is waiting for the `LiveQuorum` check, and the configuration index its caller saw."""

    caller: RemoteCaller
    request: requests.Change
    seen_index: int


def plan(now: Configuration, action: Action, members: Sequence[Id]) -> Configuration:
    """Return the final (non-joint) configuration that results from applying `action` to `members`.

    A new voter starts as a learner that is marked as `joining`.  Raft promotes it once it has caught up, so that it
    does not delay commits in the meantime (Ongaro 2014 §4.2.1).

    Raises:
        InvalidArgument: the action does not apply to one of the members, or no voter eligible to lead would remain.
    """
    voters = set(now.voters)
    learners = set(now.learners)
    joining = set(now.joining)
    witnesses = set(now.witnesses)
    departed = dict(now.departed)
    for given in members:
        member = as_known(given, now.members())
        is_member = member in now.members()
        # VACATE removes a member only so that it can return with a new data directory, so remember its role.
        if action in (Action.REMOVE, Action.VACATE):
            departed[str(member)] = REMOVED if action == Action.REMOVE else role_of(now, member)
            voters.discard(member)
            learners.discard(member)
            joining.discard(member)
        elif is_member and (member in now.witnesses) != (action == Action.WITNESS):
            raise InvalidArgument(
                f"{member!r} cannot become a witness, nor cease to be one: "
                "remove it, then add it with a new data directory"
            )
        elif (action == Action.LEARN and member in voters) or (action == Action.DEMOTE and not is_member):
            fault = "a voter: demote it" if is_member else "not a member"
            raise InvalidArgument(f"{member!r} is {fault}")
        elif action in (Action.LEARN, Action.DEMOTE):
            voters.discard(member)
            learners.add(member)
            joining.discard(member)  # Cancel any pending promotion, so the member stays a learner.
        elif member not in voters:
            if action == Action.PROMOTE and member not in learners:
                raise InvalidArgument(f"{member!r} is not a learner: add it first")
            learners.add(member)
            joining.add(member)
            if action == Action.WITNESS:
                witnesses.add(member)
    target = type(now)(
        [*voters],
        learners=[*learners],
        joining=[*joining],
        directory_ids=now.directory_ids,
        witnesses=[*witnesses],
        cluster_id=now.cluster_id,
        departed=departed,
        description=now.description,
    )
    if not any(target.may_lead(voter) for voter in voters):
        raise InvalidArgument("cannot remove the last voter that is eligible to lead")
    return target


def describe(configuration: Configuration) -> Members:
    """Return the members of a configuration, by role."""
    return Members(*(list(getattr(configuration, role)) for role in Members._fields))


def _reply_with_members(caller: RemoteCaller, configuration: Configuration, index: int) -> None:
    caller.reply(OK, [*describe(configuration), index])


class Membership:
    """Handles one replica's membership requests, and tracks the replica's role.  Event loop thread only.

    Args:
        context: the objects shared by the parts of a replica.
        differing: the members whose state is known to be wrong.

    Attributes:
        acknowledgements: tracks which members keep up with this leader.
        backups: the group's record of its last backup.
        waiting: for each change that is logged but not complete, the index of its first entry, and its caller.
    """

    def __init__(self, context: Context, differing: Container[Id]) -> None:
        self.acknowledgements = Acknowledgements(context)
        self._differing = differing
        self._replica_status = context.replica_status
        self.waiting: list[tuple[int, RemoteCaller]] = []
        self.backups = Backups(context)
        self._group = context.group
        self._raft = context.raft
        self._cluster_identity = context.node.cluster_identity
        liveness = Liveness(context)
        self._replacement = Replacement(context, liveness)
        self._live_quorum = LiveQuorum(context, liveness)
        self._after_heartbeat = context.node.after_heartbeat
        self._probing: list[_ProbingChange] = []
        self._groups = context.node.groups

    def members(self) -> Members:
        """Return the members of the newest configuration, committed or not."""
        return describe(self._raft.configuration)

    def receive(self, caller: RemoteCaller, operation: Administer) -> None:
        """Handle a `raftplug.wire.administration` request.  A change gets its response later, once it is complete.

        Raises:
            InvalidArgument, ChangeRefused, NotLeader, Overloaded: nothing was changed.
        """
        now = self._raft.configuration
        index = operation.configuration_index
        request = requests.decode(operation.verb, operation.arguments)
        match request:
            case requests.Change():
                self._receive_change(caller, request, index)
            case requests.Join(directory_id):
                self._join(caller, directory_id)
            case requests.Renew(id):
                self._renew(caller, id, index)
            case requests.RecordBackup():
                self._change_description(caller, self.backups.record(request), index)
            case requests.ChangeGroup(name, remove, force):
                if self._groups is None:
                    raise InvalidArgument("this cluster has only one group")
                description = self._groups.change(self._group, now, name, remove, force)
                self._change_description(caller, description, index)
            case requests.ListGroups() if self._groups is not None:
                caller.reply(OK, self._groups.rows(now))
            case requests.ListMembers(known):
                self._check_known(known)
                self._list_members(caller, index)
            case _:
                self._list_members(caller, index)

    def _check_known(self, ids: Iterable[Id]) -> None:
        now = self._raft.configuration
        unknown = {*map(str, ids)} - {*now.departed, *map(str, now.members())}
        if unknown:
            raise InvalidArgument(f"{min(unknown)} is not a member of group {self._group}")

    def _list_members(self, caller: RemoteCaller, index: int) -> None:
        """Respond with the list of members.  Wait for an uncommitted configuration to commit, unless it is joint."""
        now = self._raft.configuration
        if now.outgoing:  # List a joint configuration immediately; only changes wait for it to end.
            _reply_with_members(caller, now, self._raft.configuration_index)
        else:
            self._reach(caller, now, index)

    def _receive_change(self, caller: RemoteCaller, request: requests.Change, index: int) -> None:
        """Validate a membership change, and start it.  `index` is the index of the configuration that the caller saw.

        Unless the change is forced, the leader first checks that enough responsive members would remain for a quorum.
        Until that check has a result, the request is set aside and tried again at each heartbeat.
        """
        raft = self._raft
        now = raft.configuration
        target = plan(now, request.action, request.ids)
        if not request.force and all(id in self._differing or id in target.witnesses for id in target.members()):
            raise ChangeRefused("no remaining member has the right state: try again once one has copied it")
        # Skip the quorum check if the change could not start anyway: another change is in progress, the caller saw an
        # outdated configuration, or too many requests are waiting.
        could_begin = not now.outgoing and index == raft.configuration_index and self._has_room()
        if self._after_heartbeat and not request.force and could_begin and not self._live_quorum.is_confirmed(target):
            self._probing.append(_ProbingChange(caller, request, index))
            self._after_heartbeat(self._group, self._retry_probing)
        else:
            self._reach(caller, target, index, request.dry_run)

    def _has_room(self) -> bool:
        return len(self.waiting) + len(self._probing) < _MAX_WAITING

    def _reach(self, caller: RemoteCaller, target: Configuration, index: int, dry_run: bool = False) -> None:
        """Change to the configuration `target` if necessary, and respond once it is committed.

        `index` is the index of the configuration that the caller has seen.
        """
        raft = self._raft
        now = raft.configuration
        if not self._has_room():
            raise Overloaded("too many membership changes are queued: try again later")
        if target != now and index != raft.configuration_index:
            caller.reply(MOVED, "the membership has changed since the request was made: check it, and try again")
        elif dry_run:
            _reply_with_members(caller, target, raft.configuration_index)
        elif target != now:
            first_index = self._begin(target, directory_ids={})
            self.waiting.append((first_index, caller))
        elif raft.commit < raft.configuration_index:  # The target is logged, but may still be rolled back.
            self.waiting.append((raft.configuration_index, caller))
        else:
            _reply_with_members(caller, now, raft.configuration_index)

    def _retry_probing(self) -> None:
        """Retry the change requests that are waiting until the leader knows which members respond.

        This runs outside any request handler, so it converts errors into replies itself.
        """
        changes = self._probing
        self._probing = []
        for caller, request, index in changes:
            try:
                self._receive_change(caller, request, index)
            except NotLeader:
                caller.reply(REFUSED_NOT_LEADER, self._raft.leader)
            except (ChangeRefused, Overloaded) as error:
                caller.reply(MOVED, str(error))
            except InvalidArgument as error:
                caller.reply(MALFORMED, str(error))

    def _change_description(self, caller: RemoteCaller, wanted: Description, index: int) -> None:
        """Log a new group description, and respond once it is committed."""
        now = self._raft.configuration
        if wanted == description_of(now):
            target = now.leave_joint()  # Nothing to change: use the current members as the target.
        else:
            target = with_description(now, wanted)
        self._reach(caller, target, index)

    def _begin(self, target: Configuration, directory_ids: dict[Id, bytes]) -> int:
        """Start the change to `target`, adding `directory_ids` to it.  Return the index of its first entry."""
        cluster_id = target.cluster_id
        if self._cluster_identity is not None:  # A joining node learns the cluster id from the entry that adds it.
            cluster_id = self._cluster_identity.id or b""
        target = type(target)(
            target.voters,
            learners=target.learners,
            joining=target.joining,
            directory_ids=target.directory_ids | directory_ids,
            witnesses=target.witnesses,
            cluster_id=cluster_id,
            departed=target.departed,
            description=target.description,
        )
        return self._raft.change(target)

    def _join(self, caller: RemoteCaller, directory_id: bytes) -> None:
        """Take the next step for a node that asks to join.  The node repeats the request until it is admitted."""
        if is_client(caller.source):
            raise InvalidArgument(requests.ONLY_NODES)
        decision = self._replacement.join(caller.source, directory_id)
        if decision.change is not None:
            target = plan(self._raft.configuration, decision.change.action, decision.change.ids)
            self._begin(target, directory_ids={caller.source: directory_id})
        caller.reply(OK, [decision.state.value, decision.reason])

    def _renew(self, caller: RemoteCaller, id: Id, index: int) -> None:
        """Take the next step of an operator's request to let a new data directory take over a member's id."""
        raft = self._raft
        now = raft.configuration
        decision = self._replacement.renew(as_known(id, now.members()))
        if decision.state == requests.JoinState.ADMITTED:
            _reply_with_members(caller, now, raft.configuration_index)
            return
        if decision.change is not None and index == raft.configuration_index:
            self._begin(plan(now, decision.change.action, decision.change.ids), directory_ids={})
        caller.reply(MOVED, decision.reason)  # The client asks again.

    def apply(self, index: int) -> None:
        """Apply the configuration committed at `index`, and respond to the callers whose change it completes.

        Raises:
            WrongDirectory: see `check_witness`.
        """
        configuration = self._raft.configuration_at(index)
        # Check the role against the latest committed configuration, not this one.  An old entry may describe a former
        # member that had the same id, but another data directory and role.
        self.learn_whether_witness()
        if configuration.outgoing:
            return  # A joint configuration is only the first half of a change.
        waiting = self.waiting
        self.waiting = []
        for first, caller in waiting:
            if first <= index:
                _reply_with_members(caller, configuration, index)
            # This caller's change was logged after `index`, so it is not complete yet.  That happens if the state
            # machine lags behind the commit index, and is only now applying an earlier change.
            else:
                self.waiting.append((first, caller))

    def step_down(self) -> None:
        """Respond to all waiting callers after losing leadership.  A logged change may or may not survive."""
        for _, caller in self.waiting:
            caller.reply(UNKNOWN, "the leader stepped down before the change was complete")
        self.waiting.clear()
        while self._probing:
            self._probing.pop().caller.reply(REFUSED_NOT_LEADER, self._raft.leader)

    def learn_whether_witness(self) -> None:
        """Learn from the committed configuration whether this member is a witness.

        Raises:
            WrongDirectory: see `check_witness`.
        """
        self.check_witness(self._raft.configuration_at(self._raft.applicable()))

    def check_witness(self, configuration: Configuration) -> None:
        """Learn from a committed configuration whether this member is a witness, and check that this has not changed.

        Raises:
            WrongDirectory: the member previously had the opposite role with this data directory.
        """
        id = self._raft.id
        if id not in configuration.members() or not self._means_this_directory(configuration):
            return
        found = id in configuration.witnesses
        if self._replica_status.is_witness not in (None, found):
            now, before = ("a", "no") if found else ("no", "a")
            raise WrongDirectory(
                f"group {self._group!r}: {id} is {now} witness now, and was {before} witness with this data "
                f"directory: run `raftplug members remove {id}`, move the directory aside, and add it again"
            )
        self.become(found)

    def _means_this_directory(self, configuration: Configuration) -> bool:
        """Return whether this node's id in `configuration` refers to this data directory rather than an earlier one.

        A joining node also receives old configurations, in which a former member may have had the same id and a
        different role.
        """
        raft = self._raft
        if not raft.joined or raft.directory_id is None:
            return True
        named = configuration.directory_ids.get(raft.id)
        if named is not None:
            return bool(named == raft.directory_id)
        # This configuration has no directory id for the member.  If the role is already known, an earlier entry has
        # named this directory, so the log is past any former members with this id.
        return self._replica_status.is_witness is not None

    def become(self, is_witness: bool) -> None:
        """Record whether this member is a witness.  That ends the JOINING status, in which it applies no entries."""
        self._replica_status.change(Status.WITNESS, is_witness, lambda: no_state(self._raft.id))
        self._replica_status.change(Status.JOINING, False)

    def forget_role(self) -> None:
        """Forget whether this member is a witness, and apply no entries until the log says so (the JOINING status).

        Called when a node with an empty data directory joins an existing cluster, instead of bootstrapping a new one.
        """
        self._replica_status.change(Status.JOINING, True)
