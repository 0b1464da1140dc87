"""Ties each member of a group to its data directory, so that a lost disk cannot break Raft's guarantees.

Raft assumes that a member never forgets a vote or an acknowledged entry.  A node that returns with the same id on an
empty or different directory has forgotten both.  So each directory has a random id, which the node's frames carry, and
the leader *pins* these ids by logging them in the configuration.  From then on, responses from any other directory are
not counted, and the process that sends them is told to stop (DISPLACED).  `replacement` admits a new directory safely.

The first such entry also determines the cluster id: see `cluster_identity`.  The same entries keep the group's
description up to date.
"""

from __future__ import annotations

import contextlib
import logging
from typing import TYPE_CHECKING

from raftplug.base.constants import DISPLACED, LEADER, NEVER
from raftplug.base.ids import Id, incarnation
from raftplug.errors import ChangeRefused, MalformedMessage, NotLeader, WrongDirectory
from raftplug.replica.environment import Context
from raftplug.wire.description import description_of, with_description

if TYPE_CHECKING:
    from raftplug.core import Configuration, Message

_logger = logging.getLogger("raftplug")


class DirectoryIds:
    """Checks and logs the data directory ids of one group's members.  Event loop thread only.

    Args:
        context: the objects shared by the parts of a replica.
        joined: whether this member joined a group that already had a log, and so is not an initial member.

    Attributes:
        heard: the directory id of each member that responded in this term before its directory was pinned.
        lost: the members that lost entries in this term, and the last index that each had acknowledged.
    """

    def __init__(self, context: Context, joined: bool) -> None:
        self._complete: Configuration | None = None  # The last configuration in which `pin` found nothing missing.
        self.heard: dict[Id, bytes] = {}
        self.lost: dict[Id, int] = {}
        self._group = context.group
        self._raft = context.raft
        self._bootstrap_wait_us = 1000 * context.settings.election_timeout_ms // 2  # Half an election timeout.
        self._directory_id = context.node.directory_id
        self._cluster_identity = context.node.cluster_identity
        self._describe = context.node.describe
        self._groups = context.node.groups
        self.joined = joined
        self._touch = context.touch
        self._send = context.send
        self._on_event = context.on_event

    # -- answers -----------------------------------------------------------------------------------------------------

    def counts(self, answer: Message, source: Id, nonce: int, directory_id: bytes) -> bool:
        """Return whether a Raft response comes from the data directory that the group knows for its sender.

        If it does not, the leader tells the sending process to stop.

        Raises:
            MalformedMessage: the response comes from the wrong directory, and grants a vote or accepts entries.
        """
        if self._is_known(answer, source, directory_id):
            return True
        if self._groups is not None and self._groups.is_removed(self._group):
            # A group that was deleted still runs briefly after a restart.  Its membership is stale, so stop nobody.
            return False
        raft = self._raft
        # Never stop a process because of a configuration that may still be rolled back.
        is_committed = raft.commit >= raft.configuration_index
        if raft.role == LEADER and source in raft.configuration.directory_ids and is_committed:
            self._send(source, DISPLACED, incarnation(directory_id, nonce))
        if answer.flag:
            raise MalformedMessage(f"an answer of {source!r} with another data directory than the group knows")
        return False

    def _is_known(self, answer: Message, source: Id, directory_id: bytes) -> bool:
        """Return whether a Raft response from `source` comes from the data directory that is expected for that member.

        The expected id is the one in the configuration.  If the configuration has none yet, remember the first id with
        which the member responds in this term, and expect that one.
        """
        raft = self._raft
        pinned = raft.configuration.directory_ids.get(source)
        if pinned is not None:
            return bool(directory_id == pinned)
        # A response from another term, or to a message sent before the member was added, may come from the member's
        # previous directory.  So do not remember its id.  Passing it on to Raft is safe, because Raft counts it neither
        # as a vote nor as an acknowledgement.
        if answer.term != raft.term or raft.is_early(answer, source):
            return True
        if source not in raft.configuration.members():
            return True
        self._complete = None
        self._touch()
        return directory_id == self.heard.setdefault(source, directory_id)

    def notice_loss(self, source: Id, nonce: int, directory_id: bytes) -> None:
        """As the leader, report a member that has lost entries which it had acknowledged, and tell its node to stop."""
        progress = self._raft.progress.get(source)
        if progress is None or not progress.lost:
            return
        if self._raft.configuration.directory_ids.get(source) != directory_id:
            return  # A member that was removed and added again with a new directory has lost nothing.
        self._send(source, DISPLACED, incarnation(directory_id, nonce))
        if source not in self.lost:
            self.lost[source] = progress.lost
            _logger.error("group %s: %s", self._group, self._describe_loss(source))
            self._on_event("raftplug_lost_entries", replica=source, acknowledged=progress.lost)

    def problems(self) -> list[str]:
        """Return a status message for each member that has lost log entries which it had acknowledged."""
        return [self._describe_loss(member) for member in self.lost]

    def _describe_loss(self, member: Id) -> str:
        return (
            f"{member} has lost entries that it had acknowledged, up to {self.lost[member]}: its disk is damaged or "
            f"outdated. Run `raftplug members replace {member} {member}`, and while that command waits, start the node "
            "with join=True on a new data directory; keep its old directory until it has caught up"
        )

    def enter_term(self) -> None:
        """Forget the directory ids and lost entries that were observed in an earlier term."""
        self.heard.clear()
        self.lost.clear()
        self.reconsider()

    def reconsider(self) -> None:
        """Make the leader check again whether the group's metadata in the configuration is up to date (see `pin`)."""
        self._complete = None

    def change(self, before: Configuration, now: Configuration) -> None:
        """After a membership change from `before` to `now`, forget what was observed about added or removed members.

        A member that is removed and added again may return with a new data directory.
        """
        stay = set(now.members()).intersection(before.members())
        self.heard = {id: uuid for id, uuid in self.heard.items() if id in stay}
        self.lost = {id: index for id, index in self.lost.items() if id in stay}

    # -- the leader's entry --------------------------------------------------------------------------------------------

    def pin(self, elected_us: int) -> bool:
        """As the leader, log a new configuration if the current one is incomplete.

        Besides the members, a configuration stores each member's data directory id, the cluster id, and the group's
        description.  In a new cluster, the first such entry of one designated group also determines the cluster id.

        Args:
            elected_us: when this replica was elected, µs.

        Returns: whether an entry was appended.
        """
        raft = self._raft
        if self._directory_id is None or raft.role != LEADER:
            return False
        current = raft.configuration
        identity = self._cluster_identity
        must_fix_id = not current.cluster_id and identity is not None and self._group == identity.group
        has_all_ids = (
            not must_fix_id and raft.id in current.directory_ids and self.heard.keys() <= current.directory_ids.keys()
        )
        if has_all_ids and self._complete is current:
            return False  # The usual case.
        if raft.commit < raft.configuration_index or current.outgoing:
            return False  # Raft allows one change at a time.
        is_described = self._describe(self._group, current) == description_of(current)
        if has_all_ids and is_described:
            self._complete = current
            return False

        members = current.members()
        known = {raft.id: self._directory_id, **self.heard, **current.directory_ids}  # Logged ids take precedence.
        directory_ids = {id: uuid for id, uuid in known.items() if id in members}
        cluster_id = current.cluster_id
        if identity is not None and identity.id is not None:
            # Every group's configuration stores the cluster id, because a node may join only that group.
            cluster_id = identity.id
        elif identity is not None and must_fix_id:
            # Give all initial members a moment to report their directory ids.  Until a member's directory id is logged,
            # the group would not notice if that member lost its disk.
            if raft.now < elected_us + self._bootstrap_wait_us and len(directory_ids) < len(members):
                return False
            cluster_id = identity.fix(directory_ids)
        has_new_directory = len(directory_ids) != len(current.directory_ids)
        if not must_fix_id and is_described and not has_new_directory:
            return False
        return self._append(directory_ids, cluster_id, is_described)

    def _append(self, directory_ids: dict[Id, bytes], cluster_id: bytes, is_described: bool) -> bool:
        """Append a configuration with the current members and these ids.  Return whether Raft accepted it.

        Unless `is_described` is true, also update the group's metadata that the configuration stores.
        """
        raft = self._raft
        current = raft.configuration
        target = type(current)(
            current.voters,
            learners=current.learners,
            joining=current.joining,
            directory_ids=directory_ids,
            witnesses=current.witnesses,
            cluster_id=cluster_id,
            departed=current.departed,
            description=current.description,
        )
        if not is_described:
            target = with_description(target, self._describe(self._group, target))
        with contextlib.suppress(ChangeRefused, NotLeader):  # Raft refuses until an entry of this term is committed.
            raft.change(target)
            raft.unquiesce()
            return True
        return False

    def is_settled(self) -> bool:
        """Return whether this node knows the cluster id and, if it leads, has nothing left to add to the configuration.

        A leader adds the members' data directory ids and the group's metadata.
        """
        if self.awaits_cluster_id():
            return False
        return self._raft.role != LEADER or self._directory_id is None or self._complete is self._raft.configuration

    def deadline(self, elected_us: int) -> int:
        """Return when a new cluster's leader stops waiting for the initial members' data directory ids, µs.

        The leader, elected at `elected_us`, then computes the cluster id from the directory ids that it has.
        """
        due = elected_us + self._bootstrap_wait_us
        if self.awaits_cluster_id() and self._raft.role == LEADER and due > self._raft.now:
            return due
        return NEVER

    # -- the cluster's id ----------------------------------------------------------------------------------------------

    def awaits_cluster_id(self) -> bool:
        """Return whether this node does not know the cluster's id yet.  Until then, no write is acknowledged."""
        return self._cluster_identity is not None and self._cluster_identity.id is None

    def learn_cluster_id(self) -> None:
        """Adopt the cluster id once the entry that determines it is committed."""
        cluster_identity = self._cluster_identity
        leader = self._raft.leader
        if cluster_identity is None or cluster_identity.id is not None or leader is None:
            return
        found = self._raft.configuration_at(self._raft.commit).cluster_id
        # A disaster recovery gives a cluster a new id, so a joining node may first find a former id in the log.  Adopt
        # the id only if the leader's messages do not carry a different one.  Otherwise wait for a later entry.
        if found and (leader == self._raft.id or cluster_identity.may_be(found, leader)):
            cluster_identity.id = found

    def check_initial_member(self) -> None:
        """Stop a node that considers itself an initial member, if the cluster knows it by a different data directory.

        That happens when a node has lost its disk, and is started with `bootstrap` again.

        Raises:
            WrongDirectory: this is such a node.  It has not acknowledged or written any of that cluster's data.
        """
        raft = self._raft
        if not self.joined and raft.configuration.cluster_id and raft.is_displaced():
            raise WrongDirectory(
                f"group {self._group!r} was bootstrapped with another data directory of {raft.id}: if that directory "
                f"is lost, run `raftplug members replace {raft.id} {raft.id}`, and while that command waits, start the "
                "node with join=True on a new directory; or start it with auto_join=True, which does all that"
            )
