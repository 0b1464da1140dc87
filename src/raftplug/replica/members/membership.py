"""The members of a group: a planned change, the callers that wait for it, and whether this member is a witness."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Final

from raftplug._base.constants import MALFORMED, MOVED, OK, REFUSED_NOT_LEADER, UNKNOWN
from raftplug._base.ids import Id, as_known, is_client
from raftplug._base.operations import Administer
from raftplug._base.statuses import Status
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

_MOST_WAITING: Final = 10_000
_IN_PLACE: Final = "{!r} cannot become a witness, nor cease to be one: remove it, then add it with a new data directory"


def plan(now: Configuration, action: Action, members: Sequence[Id]) -> Configuration:
    """The configuration that a change leads to, without the joint phase.  A new voter is a learner first.

    Raises:
        InvalidArgument: the action does not fit a member, or no voter would be left that may lead.
    """
    voters, learners, joining, witnesses = map(set, (now.voters, now.learners, now.joining, now.witnesses))
    departed = dict(now.departed)
    for member in (as_known(each, now.members()) for each in members):
        is_member = member in now.members()
        if action in (Action.REMOVE, Action.VACATE):
            departed[str(member)] = REMOVED if action == Action.REMOVE else role_of(now, member)
            voters, learners, joining = voters - {member}, learners - {member}, joining - {member}
        elif is_member and (member in now.witnesses) != (action == Action.WITNESS):
            raise InvalidArgument(_IN_PLACE.format(member))
        elif (action == Action.LEARN and member in voters) or (action == Action.DEMOTE and not is_member):
            raise InvalidArgument(f"{member!r} is {'a voter: demote it' if is_member else 'no member'}")
        elif action in (Action.LEARN, Action.DEMOTE):  # A learner that waits for its promotion stays a learner.
            voters, learners, joining = voters - {member}, learners | {member}, joining - {member}
        elif member not in voters:
            if action == Action.PROMOTE and member not in learners:
                raise InvalidArgument(f"{member!r} is not a learner: add it first")
            learners, joining = learners | {member}, joining | {member}
            if action == Action.WITNESS:
                witnesses.add(member)
    target = type(now)(
        *([*voters], (), [*learners], [*joining], now.directory_ids, [*witnesses]),
        *(now.cluster_id, departed, now.description),
    )
    if not any(target.may_lead(voter) for voter in voters):
        raise InvalidArgument("cannot remove the last voter that is eligible to lead")
    return target


def describe(configuration: Configuration) -> Members:
    """The members of a configuration."""
    return Members(*(list(getattr(configuration, role)) for role in Members._fields))


class Membership:
    """This member's kind, and the changes of the members that are under way.  The loop's thread calls all of it.

    Args:
        context: see `Context`.
        differing: the members whose state is known to be wrong.

    Attributes:
        acknowledgements: which members keep up with this leader.
        backups: the group's record of its last backup.
        waiting: the index of the first entry of each change, and its caller.
    """

    def __init__(self, context: Context, differing: Container[Id]) -> None:
        self.acknowledgements = Acknowledgements(context)
        self._differing = differing
        self._standing = context.standing
        self.waiting: list[tuple[int, RemoteCaller]] = []
        self.backups = Backups(context)
        self._group = context.group
        self._raft = context.raft
        self._cluster_identity = context.node.cluster_identity
        liveness = Liveness(context)
        self._replacement, self._live_quorum = Replacement(context, liveness), LiveQuorum(context, liveness)
        self._after_heartbeat = context.node.after_heartbeat
        self._held: list[tuple[RemoteCaller, requests.Change, int]] = []  # Until `_live_quorum` has decided.
        self._groups = context.node.groups

    def members(self) -> Members:
        """Return the members of the newest configuration, committed or not."""
        return describe(self._raft.configuration)

    def receive(self, caller: RemoteCaller, operation: Administer) -> None:
        """Answer a request of `raftplug.wire.administration`; a change once it is over.

        Raises:
            InvalidArgument, ChangeRefused, NotLeader, Overloaded: nothing was changed.
        """
        now, index = self._raft.configuration, operation.configuration_index
        match request := requests.decode(operation.verb, operation.arguments):
            case requests.Change():
                self._change(caller, request, index)
            case requests.Join(directory_id):
                self._join(caller, directory_id)
            case requests.Renew(id):
                self._renew(caller, id, index)
            case requests.RecordBackup():
                self._describe(caller, self.backups.record(), index)
            case requests.ChangeGroup(name, remove, force):
                if self._groups is None:
                    raise InvalidArgument("this cluster has only one group")
                self._describe(caller, self._groups.change(self._group, now, name, remove, force), index)
            case requests.ListGroups() if self._groups is not None:
                caller.reply(OK, self._groups.rows(now))
            case requests.ListMembers(known) if ids := {*map(str, known)} - {*now.departed, *map(str, now.members())}:
                raise InvalidArgument(f"{min(ids)} is not a member of group {self._group}")
            case _ if now.outgoing:  # Only a list shows a change that is under way.
                caller.reply(OK, [*describe(now), self._raft.configuration_index])
            case _:
                self._reach(caller, now, index)

    def _change(self, caller: RemoteCaller, request: requests.Change, index: int) -> None:
        raft, now, force = self._raft, self._raft.configuration, request.force
        target = plan(now, request.action, request.ids)
        if not force and all(id in self._differing or id in target.witnesses for id in target.members()):
            raise ChangeRefused("no remaining member has the right state: try again once one has copied it")
        is_probed = not (force or now.outgoing) and index == raft.configuration_index
        if self._after_heartbeat and is_probed and self._has_room() and not self._live_quorum.is_confirmed(target):
            self._held.append((caller, request, index))
            self._after_heartbeat(self._group, self._try_again)
        else:
            self._reach(caller, target, index, request.dry_run)

    def _has_room(self) -> bool:
        return len(self.waiting) + len(self._held) < _MOST_WAITING

    def _reach(self, caller: RemoteCaller, target: Configuration, index: int, dry_run: bool = False) -> None:
        """Answer once `target` is committed.  A recorded request has an old `index`, and changes nothing."""
        raft, now = self._raft, self._raft.configuration
        if not self._has_room():
            raise Overloaded("too many membership changes are queued: try again later")
        if target != now and index != raft.configuration_index:
            caller.reply(MOVED, "the membership has changed since the request was made: check it, and try again")
        elif dry_run:
            caller.reply(OK, [*describe(target), raft.configuration_index])
        elif target != now:
            self.waiting.append((self._begin(target, {}), caller))
        elif raft.commit < raft.configuration_index:  # It may be rolled back yet.
            self.waiting.append((raft.configuration_index, caller))
        else:
            caller.reply(OK, [*describe(now), raft.configuration_index])

    def _try_again(self) -> None:
        held, self._held = self._held, []
        for request in held:
            try:
                self._change(*request)
            except NotLeader:
                request[0].reply(REFUSED_NOT_LEADER, self._raft.leader)
            except (ChangeRefused, Overloaded) as error:
                request[0].reply(MOVED, str(error))
            except InvalidArgument as error:
                request[0].reply(MALFORMED, str(error))

    def _describe(self, caller: RemoteCaller, wanted: Description, index: int) -> None:
        now = self._raft.configuration
        self._reach(
            caller, now.leave_joint() if wanted == description_of(now) else with_description(now, wanted), index
        )

    def _begin(self, target: Configuration, directory_ids: dict[Id, bytes]) -> int:
        """Begin the change to `target` with these further directories; returns the index of its first entry."""
        cluster_id = target.cluster_id
        if self._cluster_identity is not None:  # A node that joins learns the id from the entry that names it.
            cluster_id = self._cluster_identity.id or b""
        target = type(target)(
            *(target.voters, (), target.learners, target.joining),
            target.directory_ids | directory_ids,
            *(target.witnesses, cluster_id, target.departed, target.description),
        )
        return self._raft.change(target)

    def _join(self, caller: RemoteCaller, directory_id: bytes) -> None:
        if is_client(caller.source):
            raise InvalidArgument(requests.ONLY_NODES)
        state, reason, change = self._replacement.join(caller.source, directory_id)
        if change is not None:
            self._begin(plan(self._raft.configuration, change.action, change.ids), {caller.source: directory_id})
        caller.reply(OK, [state.value, reason])

    def _renew(self, caller: RemoteCaller, id: Id, index: int) -> None:
        raft, now = self._raft, self._raft.configuration
        step = self._replacement.renew(as_known(id, now.members()))
        if step.state == requests.JoinState.ADMITTED:
            caller.reply(OK, [*describe(now), raft.configuration_index])
            return
        if step.change is not None and index == raft.configuration_index:
            self._begin(plan(now, step.change.action, step.change.ids), {})
        caller.reply(MOVED, step.reason)  # The client asks again.

    def apply(self, index: int) -> None:
        """Take a configuration that was committed at `index`: if it is not joint, a change is over.

        Raises:
            WrongDirectory: see `check_witness`.
        """
        configuration = self._raft.configuration_at(index)
        self.learn_whether_witness()  # Not from this entry, which may be older than the directory.
        if configuration.outgoing:
            return
        waiting, self.waiting = self.waiting, []
        for first, caller in waiting:
            if first <= index:
                caller.reply(OK, [*describe(configuration), index])
            else:  # An earlier change is over: the state machine may be behind what is committed.
                self.waiting.append((first, caller))

    def step_down(self) -> None:
        """This replica does not lead any more: the outcome of changes is unknown to it."""
        for _, caller in self.waiting:
            caller.reply(UNKNOWN, "the leader stepped down before the change was complete")
        self.waiting.clear()
        while self._held:
            self._held.pop()[0].reply(REFUSED_NOT_LEADER, self._raft.leader)

    def learn_whether_witness(self) -> None:
        """Learn from the committed configuration whether this member is a witness.

        Raises:
            WrongDirectory: see `check_witness`.
        """
        self.check_witness(self._raft.configuration_at(self._raft.applicable()))

    def check_witness(self, configuration: Configuration) -> None:
        """Learn from a committed configuration whether this member is a witness; that never changes.

        Raises:
            WrongDirectory: it was the opposite with this data directory.
        """
        id = self._raft.id
        if id not in configuration.members() or not self._means_this_directory(configuration):
            return
        found = id in configuration.witnesses
        if self._standing.is_witness not in (None, found):
            now, before = ("a", "no") if found else ("no", "a")
            raise WrongDirectory(
                f"group {self._group!r}: {id} is {now} witness now, and was {before} witness with this data "
                f"directory: raftplug members remove {id}, move the directory aside, and add it again"
            )
        self.become(found)

    def _means_this_directory(self, configuration: Configuration) -> bool:
        """Until the log names a directory that has joined, its id may be that of a former member."""
        raft = self._raft
        if not raft.joined or raft.directory_id is None:
            return True
        named = configuration.directory_ids.get(raft.id)
        return self._standing.is_witness is not None if named is None else bool(named == raft.directory_id)

    def become(self, is_witness: bool) -> None:
        """This member is known to be a witness, or none."""
        self._standing.change(Status.WITNESS, is_witness, lambda: no_state(self._raft.id))
        self._standing.change(Status.JOINING, False)

    def forget_role(self) -> None:
        """This directory has no entries, and gives up its bootstrap configuration to join the group."""
        self._standing.change(Status.JOINING, True)
