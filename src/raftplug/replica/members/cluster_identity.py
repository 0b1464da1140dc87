"""The cluster's id, and the frames that a node accepts before it knows the id.

The first members of a cluster know each other by names only: its group, and the ids of the first voters.  Two clusters
may have equal names, on two Redis servers or one after the other.  So the first leader's entry that names their data
directories fixes the *cluster id*, a digest of the names and of those directories.  A node that has seen this entry
committed sends every frame with the id, and refuses every frame with another one.

A node that does not know the id yet (a first member, or a node that joins) believes a process only if that process
names this one's random nonce, in a *greeting*.  A frame that was recorded earlier names no such nonce.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftplug._base.constants import GREETING
from raftplug._base.ids import NO_CLUSTER, Id, cluster_id_of, is_client
from raftplug.wire.frames import Frame

BELIEVED: Final = 0
UNKNOWN: Final = 1  # Not believed: the sender has to learn of this process, or one of the two of the cluster's id.
FOREIGN: Final = 2


class ClusterIdentity:
    """A node's knowledge of its cluster's id.

    Args:
        names: digest of the first members' names, to which messages are addressed; 16 bytes.
        id: the cluster's id, 16 bytes; zeros while it is unknown.
        group: the group whose leader fixes it.
        nonce: of this process.
    """

    def __init__(self, names: bytes, id: bytes, group: str, nonce: int) -> None:
        self.names = names
        self.group = group
        self.id: bytes | None = id if id != NO_CLUSTER else None
        self._greeting = greeting(nonce)
        self._greeted: dict[Id, int] = {}  # The nonces of the processes that have named this process's nonce.
        self._spoken: dict[Id, bytes] = {}  # The cluster id of each one's last frame.
        self._replaced = b""  # The earlier ids of the cluster, as far as records have named them.

    def fix(self, directories: Mapping[Id, bytes]) -> bytes:
        """The id that a leader fixes by naming the first members' directories."""
        return cluster_id_of(self.names, directories)

    def judge(self, frame: Frame) -> int:
        """Whether a frame is of this cluster: BELIEVED, UNKNOWN or FOREIGN."""
        if self.id is not None:
            if frame.cluster_id == self.id:
                return BELIEVED
            return UNKNOWN if frame.cluster_id == self.names else FOREIGN
        if is_client(frame.source):
            return BELIEVED if frame.cluster_id == self.names else UNKNOWN
        if any(item.kind == GREETING and item.body == self._greeting for item in frame.items):
            self._greeted[frame.source] = frame.nonce
        if self._greeted.get(frame.source) != frame.nonce:
            self._spoken.pop(frame.source, None)  # By the names, so that it greets: it may know the id.
            return UNKNOWN
        self._spoken[frame.source] = frame.cluster_id
        return BELIEVED

    def id_for(self, target: Id) -> bytes:
        """The cluster id for a frame to `target`, which may know the id before this node does."""
        return self.id or self._spoken.get(target, self.names)

    def has_heard(self, source: Id) -> bool:
        """While the id is unknown: whether the last frame of `source` was believed."""
        return source in self._spoken

    def founded(self) -> list[Id]:
        """While the id is unknown: the nodes whose last believed frame had a cluster id."""
        return [source for source, id in self._spoken.items() if id != self.names]

    def forget(self, source: Id, replaced: bytes) -> None:
        """Address `source` by the names again if it was recovered since its last frame: it refuses its earlier ids."""
        self._replaced = max(self._replaced, replaced, key=len)
        if source in self._spoken and self._spoken[source] in replaced:
            del self._spoken[source]

    def is_replaced(self, id: bytes) -> bool:
        """While the id is unknown: whether a record has said that a recovery replaced the cluster with this id."""
        return self.id is None and id in self._replaced

    def may_be(self, id: bytes, source: Id) -> bool:
        """Whether the last frame of `source` had this cluster id, or none yet; False if no frame of it was believed."""
        return self._spoken.get(source) in (id, self.names)


def greeting(nonce: int) -> bytes:
    """The body of a GREETING for the process with that nonce."""
    return nonce.to_bytes(8, "little")
