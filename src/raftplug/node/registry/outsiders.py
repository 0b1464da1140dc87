"""Finds the *outsiders*: the running nodes of the cluster that share no group with this one.

Nodes normally know each other as members of the same groups.  But the group list must reach every node in the cluster,
so the remaining nodes are looked up in the transport's directory, where each node renews its discovery record.  The
result is only a hint: it determines to whom this node sends its profile, and whose profiles it takes into account.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import Final, NamedTuple

from raftplug.base.ids import Id
from raftplug.node.registry.announcements import interval_us
from raftplug.transport.cluster import Cluster
from raftplug.wire.cluster_key import Key
from raftplug.wire.directory_record import read_nodes

_POLL_US: Final = 250_000
# Extra delay between polls while the node is *resting*: idle, and saving requests to a transport that charges for them.
# A new outsider is still found sooner, because the arrival of its profile wakes the node.
_REST_US: Final = 2_000_000
_MISSED_RENEWALS: Final = 3  # A node whose record misses this many renewals counts as stopped.


class _Sighting(NamedTuple):
    """The latest discovery record seen of a node that shares no group with this one."""

    written_ms: float  # By the other node's wall clock.  Clocks may differ, so it is only used to detect renewals.
    stale_at: int  # By this node's monotonic clock, µs.


class Outsiders:
    """Polls the discovery records for nodes that share no group with this one.  Event loop thread only.

    Args:
        cluster: the transport.
        keys: the cluster keys, to verify the records.
        cluster_id: returns the cluster's id, or None while it is unknown.
    """

    def __init__(self, cluster: Cluster, keys: Sequence[Key], cluster_id: Callable[[], bytes | None]) -> None:
        self._cluster = cluster
        self._keys = keys
        self._cluster_id = cluster_id
        self._sightings: dict[Id, _Sighting] = {}
        self._poll_at = 0

    def running(self, now: int, peers: Container[Id], is_resting: bool) -> list[Id]:
        """Return the nodes of this cluster that keep renewing their discovery record, except those in `peers`.

        If `is_resting` (the node is idle, and is saving requests to its transport), the records are polled less often.
        """
        poll_at = self._poll_at + _REST_US if is_resting else self._poll_at
        if now >= poll_at:
            self._poll(now, peers)
        return [id for id, sighting in self._sightings.items() if now < sighting.stale_at and id not in peers]

    def _poll(self, now: int, peers: Container[Id]) -> None:
        """Read the discovery records, and note for each node outside `peers` when it will count as stopped."""
        cluster_id = self._cluster_id()
        if not cluster_id:
            return  # Without the id, this cluster's records cannot be told from those of other clusters.
        self._poll_at = now + _POLL_US
        earlier = self._sightings
        self._sightings = {}
        for record in self._cluster.directory():
            id = record.get("id") if isinstance(record, dict) else None
            if not isinstance(id, (int, str)) or id in peers:  # Most records belong to peers: skip parsing them.
                continue
            if id in earlier and earlier[id].written_ms == record.get("at", 0):
                self._sightings[id] = earlier[id]  # The record was not renewed, so keep its expiry time.
                continue
            for node, groups in read_nodes([record], self._keys):
                if node.cluster_id == cluster_id:
                    self._sightings[id] = _Sighting(node.when_ms, now + _MISSED_RENEWALS * interval_us(len(groups)))
