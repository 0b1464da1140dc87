"""Decides whether a node trusts the process that sent a frame, and exchanges the items that establish that trust."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raftplug._base.constants import DISPLACED, GREETING, INCARNATIONS, INCARNATIONS_WANTED, NO_GROUP, RENEW
from raftplug._base.ids import Id, incarnation, is_client
from raftplug.core import Outbox, Sender
from raftplug.errors import WrongDirectory
from raftplug.node.trust.incarnations import Incarnations, boot_wanted, incarnations_item, may_answer
from raftplug.node.trust.refusals import Refusals
from raftplug.replica.members.cluster_identity import BELIEVED, FOREIGN, ClusterIdentity, greeting
from raftplug.storage.interface import Identity
from raftplug.wire.cluster_key import Key
from raftplug.wire.frames import Frame, decode_frame
from raftplug.wire.releases import Releases
from raftplug.wire.renewal import RENEWAL, sequence_to_use


@dataclass(frozen=True, kw_only=True, slots=True)
class Handshake:
    """The decisions of `Admission` that are made once for each process.  All attributes are those of the loop."""

    identity: Identity
    cluster_identity: ClusterIdentity
    incarnations: Incarnations
    releases: Releases
    refusals: Refusals
    sender: Sender
    outbox: Outbox
    keys: Sequence[Key]

    def judge(self, data: bytes, now: int) -> Frame | None:
        """The frame, if it is for this node and from the latest incarnation of a process of this cluster.

        Raises:
            MalformedMessage: it is damaged, or not signed with our key.
            WrongDirectory: see `learn`.
        """
        frame = decode_frame(data, self.keys)
        verdict = self._judge_cluster(frame)
        if verdict == FOREIGN:
            return None
        if self.cluster_identity.is_replaced(frame.cluster_id) and any(item.kind == DISPLACED for item in frame.items):
            return None  # Old nodes that have yet to give way must not stop a node that joins the recovered cluster.
        if verdict != BELIEVED:
            if not is_client(frame.source):  # A client finds the cluster id in the directory.
                self._answer(frame.source, GREETING, greeting(frame.nonce))
            if frame.cluster_id == self.cluster_identity.names:
                self.releases.not_believed(frame.source, frame.nonce, now)
        elif self._is_latest(frame):
            return frame
        self.learn(frame.source, frame.items)
        return None

    def is_final(self) -> bool:
        """Whether `judge` will trust a process until its next incarnation: not while the cluster id is unknown."""
        return self.cluster_identity.id is not None

    def renew(self, source: Id, nonce: int, sequence: int, items: Sequence[tuple[int, int, bytes]]) -> None:
        """Tell a node whose frame is far behind to continue from `sequence`, which a forged frame may have set."""
        if not is_client(source) and may_answer(items):
            self._answer(source, RENEW, RENEWAL.pack(nonce, sequence))

    def learn(self, source: Id, items: Sequence[tuple[int, int, bytes]]) -> None:
        """Handle the items about this process and its data directory, and ignore all others.

        Raises:
            WrongDirectory: the others know this node by another data directory.
        """
        id = self.identity.node
        for _, kind, body in items:
            if kind == DISPLACED and body == incarnation(self.sender.directory_id, self.sender.nonce):
                raise WrongDirectory(
                    f"the others know {id} by another data directory; this one is new, or old, or a copy, and may "
                    f"lack what that one acknowledged. If that one is lost, run `raftplug members replace {id} {id}`, "
                    "and while it waits, start with join=True on a new directory; "
                    "or start with auto_join=True on a new directory. Keep this one until the node has caught up"
                )
            if kind == RENEW:
                self.sender.sequence = sequence_to_use(body, self.sender)
            if kind == INCARNATIONS_WANTED and (boot := boot_wanted(self.identity, body)) is not None:
                self.outbox.add(source, NO_GROUP, INCARNATIONS, incarnations_item(self.identity, boot))

    def _judge_cluster(self, frame: Frame) -> int:
        """`ClusterIdentity.judge`; also FOREIGN, for a frame that is not for this node.  A foreign one is counted."""
        if frame.target != self.identity.node:
            refusal = f"a frame for {frame.target!r}"
        elif frame.source == frame.target and frame.nonce != self.sender.nonce:
            refusal = "a frame from another process with this node's id: stop one of the two"
        else:
            verdict = self.cluster_identity.judge(frame)
            if verdict != FOREIGN:
                return verdict
            refusal = f"a frame of another cluster, from {frame.source!r}: does it use our prefix and group by mistake?"
        self.refusals.add(refusal)
        return FOREIGN

    def _is_latest(self, frame: Frame) -> bool:
        """Whether the frame is of the latest incarnation of its sender.  The drivers judge its data directory."""
        verdict = self.incarnations.judge(frame, is_client(frame.source))
        if verdict.kind:
            self.outbox.add(frame.source, NO_GROUP, verdict.kind, verdict.body)
        if verdict.reason is not None:
            self.refusals.add(verdict.reason, is_problem=not self.incarnations.is_of_predecessor(frame))
        return verdict.believed

    def _answer(self, target: Id, kind: int, body: bytes) -> None:
        """Queue an item, unless one of its kind is queued for that target: a backlog of frames gets one answer."""
        if not any(item[1] == kind for item in self.outbox.items.get(target, ())):
            self.outbox.add(target, NO_GROUP, kind, body)
