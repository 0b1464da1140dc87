"""By which data directory the group knows each member, and which id the cluster has.

Another directory may lack what the first one acknowledged, so its answers are not counted.  The leader writes the ids
of the directories into the configuration, once it has heard them; the first time, that fixes the cluster's id.
"""

from __future__ import annotations

import contextlib
import logging
from typing import TYPE_CHECKING

from raftplug._base.constants import DISPLACED, LEADER, NEVER
from raftplug._base.ids import Id, incarnation
from raftplug.errors import ChangeRefused, MalformedMessage, NotLeader, WrongDirectory
from raftplug.replica.environment import Context
from raftplug.wire.description import description_of, with_description

if TYPE_CHECKING:
    from raftplug.core import Configuration, Message

_logger = logging.getLogger("raftplug")


class DirectoryIds:
    """The data directories of a group's members.  The loop's thread calls all of it.

    Args:
        context: see `Context`.
        joined: whether this member joined a group that had a log.

    Attributes:
        heard: the directories of the members that answered in this term.
        lost: the members that lost entries in this term, and the last index that each had acknowledged.
    """

    def __init__(self, context: Context, joined: bool) -> None:
        self._pinned: Configuration | None = None  # It lacks no directory that was heard, and no description.
        self.heard: dict[Id, bytes] = {}
        self.lost: dict[Id, int] = {}
        self._group = context.group
        self._raft = context.raft
        self._patience_us = 500 * context.settings.election_timeout_ms
        self._directory_id = context.node.directory_id
        self._cluster_identity = context.node.cluster_identity
        self._describe, self._groups = context.node.describe, context.node.groups
        self.joined = joined
        self._touch = context.touch
        self._send = context.send
        self._on_event = context.on_event

    # -- answers -----------------------------------------------------------------------------------------------------

    def counts(self, answer: Message, source: Id, nonce: int, directory_id: bytes) -> bool:
        """Whether an answer is of the directory by which the group knows its sender.

        If it is not, the leader has the process that sent it stop.

        Raises:
            MalformedMessage: it is not, and grants or accepts something.
        """
        if self._is_known(answer, source, directory_id):
            return True
        if self._groups is not None and self._groups.is_removed(self._group):
            return False  # It runs briefly after a restart, with the members that it had at its removal.
        raft, configuration = self._raft, self._raft.configuration
        if raft.role == LEADER and source in configuration.directory_ids and raft.commit >= raft.configuration_index:
            self._send(source, DISPLACED, incarnation(directory_id, nonce))
        if answer.flag:
            raise MalformedMessage(f"an answer of {source!r} with another data directory than the group knows")
        return False

    def _is_known(self, answer: Message, source: Id, directory_id: bytes) -> bool:
        """Whether `directory_id` is the one by which the group knows the member, or else the one that answered first.

        An answer of another term, or to a message from before the member was added, is not counted by the rules, and
        may be of a directory that the member had before; nor is an answer of a process that is no member.
        """
        raft, configuration = self._raft, self._raft.configuration
        known = configuration.directory_ids.get(source)
        if known is None and (answer.term != raft.term or raft.is_early(answer, source)):
            return True
        if known is None and source not in configuration.members():
            return True
        if known is None:
            self._pinned = None
            self._touch()
            known = self.heard.setdefault(source, directory_id)
        return directory_id == known

    def notice_loss(self, source: Id, nonce: int, directory_id: bytes) -> None:
        """As the leader, report a member that lost entries which it had acknowledged, and have its node stop.

        A member that was removed and added again with a new directory has lost nothing.
        """
        progress = self._raft.progress.get(source)
        if progress is None or not progress.lost or self._raft.configuration.directory_ids.get(source) != directory_id:
            return
        self._send(source, DISPLACED, incarnation(directory_id, nonce))
        if source not in self.lost:
            self.lost[source] = progress.lost
            _logger.error("group %s: %s", self._group, self._loss(source))
            self._on_event("raftplug_lost_entries", replica=source, acknowledged=progress.lost)

    def problems(self) -> list[str]:
        """The losses, in words."""
        return [self._loss(member) for member in self.lost]

    def _loss(self, member: Id) -> str:
        return (
            f"{member} has lost entries that it had acknowledged, up to {self.lost[member]}: its disk is damaged or "
            f"older. Run `raftplug members replace {member} {member}`, and while it waits, start that node with "
            "join=True on a new data directory; keep its old directory until it has caught up"
        )

    def enter_term(self) -> None:
        """Forget what was heard in an earlier term."""
        self.heard.clear()
        self.lost.clear()
        self.reconsider()

    def reconsider(self) -> None:
        """Have the next `pin` look at the description again."""
        self._pinned = None

    def change(self, before: Configuration, now: Configuration) -> None:
        """Forget the members that came or left: one that comes back may have a new directory."""
        stay = set(now.members()).intersection(before.members())
        self.heard = {id: uuid for id, uuid in self.heard.items() if id in stay}
        self.lost = {id: index for id, index in self.lost.items() if id in stay}

    # -- the leader's entry --------------------------------------------------------------------------------------------

    def pin(self, elected_us: int) -> bool:
        """As the leader, append a configuration with the directories that were heard and the description, if needed.

        The first time this fixes the cluster's id, by as many first members as answer within half an election timeout.

        Args:
            elected_us: when this replica was elected, µs.

        Returns: whether it was appended now.
        """
        raft, now, cluster_identity = self._raft, self._raft.configuration, self._cluster_identity
        if self._directory_id is None or raft.role != LEADER:
            return False
        fixes = not now.cluster_id and cluster_identity is not None and self._group == cluster_identity.group
        lacks_none = not fixes and raft.id in now.directory_ids and self.heard.keys() <= now.directory_ids.keys()
        if lacks_none and self._pinned is now:
            return False
        if raft.commit < raft.configuration_index or now.outgoing:
            return False  # It waits until no other change is under way.
        is_described = self._describe(self._group, now) == description_of(now)
        if lacks_none and is_described:
            self._pinned = now
            return False
        members, cluster_id = now.members(), now.cluster_id
        known = {raft.id: self._directory_id, **self.heard, **now.directory_ids}
        directory_ids = {id: uuid for id, uuid in known.items() if id in members}
        if cluster_identity is not None and cluster_identity.id is not None:
            cluster_id = cluster_identity.id  # Of other groups, too: a node that joins only those learns it there.
        elif cluster_identity is not None and fixes:
            if raft.now < elected_us + self._patience_us and len(directory_ids) < len(members):
                return False
            cluster_id = cluster_identity.fix(directory_ids)
        if not fixes and is_described and len(directory_ids) == len(now.directory_ids):
            return False
        target = type(now)(
            *(now.voters, (), now.learners, now.joining, directory_ids, now.witnesses),
            *(cluster_id, now.departed, now.description),
        )
        if not is_described:
            target = with_description(target, self._describe(self._group, target))
        with contextlib.suppress(ChangeRefused, NotLeader):  # Not before an entry of this term is committed.
            raft.change(target)
            raft.unquiesce()
            return True
        return False

    def is_settled(self) -> bool:
        """Whether the cluster has an id, and a leader has no directory to write into the configuration."""
        if self.awaits_cluster_id():
            return False
        return self._raft.role != LEADER or self._directory_id is None or self._pinned is self._raft.configuration

    def deadline(self, elected_us: int) -> int:
        """When a leader fixes the cluster's id without the first members that have not answered: µs."""
        at = elected_us + self._patience_us
        return at if self.awaits_cluster_id() and self._raft.role == LEADER and at > self._raft.now else NEVER

    # -- the cluster's id ----------------------------------------------------------------------------------------------

    def awaits_cluster_id(self) -> bool:
        """Whether this node knows no id of the cluster yet: until then nothing is acknowledged."""
        return self._cluster_identity is not None and self._cluster_identity.id is None

    def learn_cluster_id(self) -> None:
        """Take the cluster's id once the entry that fixes it is committed.

        The log that a joining node reads may hold the id from before a recovery: the leader's frames carry another one.
        """
        cluster_identity, leader = self._cluster_identity, self._raft.leader
        if cluster_identity is None or cluster_identity.id is not None or leader is None:
            return
        found = self._raft.configuration_at(self._raft.commit).cluster_id
        if found and (leader == self._raft.id or cluster_identity.may_be(found, leader)):
            cluster_identity.id = found

    def check_founder(self) -> None:
        """See whether the cluster was bootstrapped with another directory of this member.

        Raises:
            WrongDirectory: it was; nothing of that cluster was acknowledged or written here.
        """
        raft = self._raft
        if not self.joined and raft.configuration.cluster_id and raft.is_displaced():
            raise WrongDirectory(
                f"group {self._group!r} was founded with another data directory of {raft.id}: if that one is lost, "
                f"run `raftplug members replace {raft.id} {raft.id}`, and while it waits, start with join=True on a "
                "new directory; or start with auto_join=True, which does all that"
            )
