"""Decides whether a frame belongs to this cluster, also before the cluster has an id.

The initial members know each other by *names* only: a digest of the groups, and of the ids of the first voters.  Two
clusters may have equal names, on two Redis servers or one after the other.  So the first leader logs the members' data
directories, and that entry fixes the *cluster id*, a digest of the names and of those directories.  A node that has
seen this entry committed sends every frame with the id, and refuses every frame with another one.

A node that does not know the id yet (an initial member, or a node that joins) has no such protection against frames
that an earlier cluster has left in Redis.  So it believes a process only once that has sent a *greeting*, which quotes
the random nonce of this process.  No earlier frame can contain that nonce.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftplug._base.constants import GREETING
from raftplug._base.ids import NO_CLUSTER, Id, cluster_id_of, is_client
from raftplug.wire.frames import Frame

# The results of `ClusterIdentity.judge`.
BELIEVED: Final = 0
UNKNOWN: Final = 1  # Not believed yet: the sender must greet this process, or one of the two must learn the cluster id.
FOREIGN: Final = 2  # Of another cluster.


class ClusterIdentity:
    """What one node knows of its cluster's id, and, until it knows that, of the ids that the other nodes use.

    Args:
        names: the digest that stands in for the cluster id in frames until that is known; 16 bytes.
        id: the cluster's id, 16 bytes; zeros while it is unknown.
        group: the group whose leader fixes the id.
        nonce: the random number that identifies this process.
    """

    def __init__(self, names: bytes, id: bytes, group: str, nonce: int) -> None:
        self.names = names
        self.group = group
        self.id: bytes | None = id if id != NO_CLUSTER else None
        self._greeting = greeting(nonce)
        self._greeted: dict[Id, int] = {}  # For each node, the nonce of its process that has greeted this one.
        self._last_ids: dict[Id, bytes] = {}  # For each believed node, the cluster id in its last frame.
        self._replaced = b""  # The ids that the cluster had before recoveries, concatenated, as far as they are known.

    def fix(self, directories: Mapping[Id, bytes]) -> bytes:
        """Return the id that the cluster gets if its leader logs these data directories of the initial members."""
        return cluster_id_of(self.names, directories)

    def judge(self, frame: Frame) -> int:
        """Return whether a frame is of this cluster: BELIEVED, UNKNOWN or FOREIGN."""
        if self.id is not None:
            if frame.cluster_id == self.id:
                return BELIEVED
            return UNKNOWN if frame.cluster_id == self.names else FOREIGN
        if is_client(frame.source):
            # Clients do not greet.  That is safe, since nothing is acknowledged before the cluster has an id.
            return BELIEVED if frame.cluster_id == self.names else UNKNOWN
        if any(item.kind == GREETING and item.body == self._greeting for item in frame.items):
            self._greeted[frame.source] = frame.nonce
        if self._greeted.get(frame.source) != frame.nonce:
            # The node may have restarted.  Address it by the names again: it answers only those with a greeting.
            self._last_ids.pop(frame.source, None)
            return UNKNOWN
        self._last_ids[frame.source] = frame.cluster_id
        return BELIEVED

    def id_for(self, target: Id) -> bytes:
        """Return the cluster id for a frame to `target`.  A node that knows the id already believes no other."""
        return self.id or self._last_ids.get(target, self.names)

    def has_heard(self, source: Id) -> bool:
        """Return whether the last frame of `source` was believed.  This is tracked only while the id is unknown."""
        return source in self._last_ids

    def founded(self) -> list[Id]:
        """Return the believed nodes that use a cluster id.  This is tracked only while the own id is unknown."""
        return [source for source, id in self._last_ids.items() if id != self.names]

    def forget(self, source: Id, replaced: bytes) -> None:
        """Take note of the earlier cluster ids that the discovery record of `source` lists as `replaced`.

        If its last frame had one of them, it was recovered since, and refuses that id.  Address it by the names again.
        """
        self._replaced = max(self._replaced, replaced, key=len)
        if source in self._last_ids and self._last_ids[source] in replaced:
            del self._last_ids[source]

    def is_replaced(self, id: bytes) -> bool:
        """Return whether a record says that a recovery has replaced the cluster `id`; False once ours is known."""
        return self.id is None and id in self._replaced

    def may_be(self, id: bytes, source: Id) -> bool:
        """Return whether the last frame of `source` was believed, and had either this cluster id or none yet."""
        return self._last_ids.get(source) in (id, self.names)


def greeting(nonce: int) -> bytes:
    """Return the body of a GREETING for the process with that nonce."""
    return nonce.to_bytes(8, "little")
