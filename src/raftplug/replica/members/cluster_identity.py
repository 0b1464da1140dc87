"""Decides whether a frame is from this cluster, even before the cluster has an id.

At first, the initial members recognize each other only by *names*: a digest of the groups and of the first voters' ids.
Two clusters may have the same digest, on two Redis servers or one after the other.  So the first leader logs the
members' data directory ids, and that entry determines the *cluster id*, a digest of the names and those directory ids.
Once a node has seen this entry committed, it sends the cluster id in every frame, and rejects frames with any other id.

A node that does not know the cluster id yet (an initial member, or a joining node) has no such protection against
frames that an earlier cluster left in Redis.  So it trusts another process only after receiving a *greeting* from it,
which echoes this process's random nonce.  No earlier frame can contain that nonce.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftplug.base.constants import GREETING
from raftplug.base.ids import NO_CLUSTER, Id, cluster_id_of, is_client
from raftplug.wire.frames import Frame

# The results of `ClusterIdentity.judge`.
BELIEVED: Final = 0
UNKNOWN: Final = 1  # Not trusted yet: the sender must greet this process, or one side must learn the cluster id.
FOREIGN: Final = 2  # From another cluster.


class ClusterIdentity:
    """Holds this node's cluster id and, until that is known, the cluster ids that other nodes send in their frames.

    Args:
        names: the 16-byte digest that frames carry in place of the cluster id until the id is known.
        id: the 16-byte cluster id; all zeros while it is unknown.
        group: the group whose leader determines the id.
        nonce: the random number that identifies this process.
    """

    def __init__(self, names: bytes, id: bytes, group: str, nonce: int) -> None:
        self.names = names
        self.group = group
        self.id: bytes | None = id if id != NO_CLUSTER else None
        self._greeting = greeting(nonce)
        # For each node, the nonce of the process there that has echoed this process's nonce.  The echo proves that its
        # frames are recent, and were not left in the transport by an earlier cluster.
        self._greeted: dict[Id, int] = {}
        self._last_ids: dict[Id, bytes] = {}  # For each trusted node, the cluster id in its last frame.
        # The known former ids of this cluster, concatenated.  A disaster recovery gives a cluster a new id.
        self._replaced = b""

    def fix(self, directories: Mapping[Id, bytes]) -> bytes:
        """Compute the cluster id from the cluster's address (`names`) and its initial members' data directory ids."""
        return cluster_id_of(self.names, directories)

    def judge(self, frame: Frame) -> int:
        """Classify a frame as from this cluster (BELIEVED), not yet trusted (UNKNOWN), or from another (FOREIGN).

        A process that does not know the cluster id yet sends `names` instead, a digest of the initial groups and
        voters.  An earlier cluster may have had the same digest.  So while this node lacks the id, it trusts another
        node only after a greeting.
        """
        if self.id is not None:
            if frame.cluster_id == self.id:
                return BELIEVED
            return UNKNOWN if frame.cluster_id == self.names else FOREIGN
        if is_client(frame.source):
            # Clients send no greeting.  That is safe, since nothing is acknowledged before the cluster has an id.
            return BELIEVED if frame.cluster_id == self.names else UNKNOWN
        if any(item.kind == GREETING and item.body == self._greeting for item in frame.items):
            self._greeted[frame.source] = frame.nonce
        if self._greeted.get(frame.source) != frame.nonce:
            # This process of the sender has not greeted this node; the sender may have restarted.  Forget its cluster
            # id, so that frames to it carry `names` again.  Only such frames make it send a greeting.
            self._last_ids.pop(frame.source, None)
            return UNKNOWN
        self._last_ids[frame.source] = frame.cluster_id
        return BELIEVED

    def id_for(self, target: Id) -> bytes:
        """Return the cluster id to put in a frame for the node `target`.

        If this node does not know the id yet, echo the id that `target` last sent, since `target` rejects any other.
        Failing that, use `names`, the placeholder for an unknown id.
        """
        return self.id or self._last_ids.get(target, self.names)

    def has_heard(self, source: Id) -> bool:
        """Return whether the last frame from `source` was accepted as coming from this cluster.

        This is tracked only while this node does not know the cluster id.
        """
        return source in self._last_ids

    def founded(self) -> list[Id]:
        """Return the nodes whose last accepted frame carried a real cluster id, rather than the placeholder `names`.

        This is tracked only while this node does not know the cluster id.
        """
        return [source for source, id in self._last_ids.items() if id != self.names]

    def forget(self, source: Id, replaced: bytes) -> None:
        """Record the cluster's former ids, and stop using them in frames to the node `source`.

        A disaster recovery gives a cluster a new id.  `replaced` is the concatenation of the former ids, as announced
        by `source`.  If its last frame carried one of them, `source` has since been recovered and now rejects that id.
        So go back to sending it `names`, the placeholder for an unknown id.
        """
        self._replaced = max(self._replaced, replaced, key=len)
        if source in self._last_ids and self._last_ids[source] in replaced:
            del self._last_ids[source]

    def is_replaced(self, id: bytes) -> bool:
        """Return whether another node has announced `id` as a former cluster id, from before a disaster recovery.

        Always False once this node knows its own cluster id.
        """
        return self.id is None and id in self._replaced

    def may_be(self, id: bytes, source: Id) -> bool:
        """Return whether the cluster id could be `id`, judging by the last frame from the node `source`.

        That frame must have been accepted, and must have carried either `id`, or `names` (the placeholder for no id).
        """
        return self._last_ids.get(source) in (id, self.names)


def greeting(nonce: int) -> bytes:
    """Return the body of a GREETING message, which echoes the recipient's random `nonce` to prove that it is recent."""
    return nonce.to_bytes(8, "little")
