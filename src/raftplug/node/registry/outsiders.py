"""Finds the *outsiders*: the running nodes of the cluster that share no group with this one.

Nodes know each other as members of their groups.  But the list of groups must reach all nodes of the cluster, so the
others are looked up in the transport's directory, where every node renews a record of itself.  The result is only a
hint: it says to whom this node sends its profile, and whose profile it takes into account.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import Final, NamedTuple

from raftplug._base.ids import Id
from raftplug.node.registry.announcements import interval_us
from raftplug.transport.cluster import Cluster
from raftplug.wire.cluster_key import Key
from raftplug.wire.directory_record import read_nodes

_POLL_US: Final = 250_000
# The extra pause while the node *rests*: it is idle, and saves requests to a transport that charges for them.  A new
# outsider need not wait so long, since its profile ends the rest.
_REST_US: Final = 2_000_000
_MISSED_RENEWALS: Final = 3  # A node whose record misses so many renewals has stopped.


class _Sighting(NamedTuple):
    """The latest record of an outsider."""

    written_ms: float  # By the outsider's wall clock.  Clocks may differ, so it only tells one record from the next.
    stale_at: int  # By this node's monotonic clock, µs.


class Outsiders:
    """Polls the transport's directory for outsiders.  Only the thread that has the loop uses it.

    Args:
        cluster: the transport.
        keys: verify the records.
        cluster_id: returns the cluster's id, or None while it is unknown.
    """

    def __init__(self, cluster: Cluster, keys: Sequence[Key], cluster_id: Callable[[], bytes | None]) -> None:
        self._cluster = cluster
        self._keys = keys
        self._cluster_id = cluster_id
        self._sightings: dict[Id, _Sighting] = {}
        self._poll_at = 0

    def running(self, now: int, peers: Container[Id], is_resting: bool) -> list[Id]:
        """Return the nodes of this cluster that keep renewing their record, except those in `peers`."""
        poll_at = self._poll_at + _REST_US if is_resting else self._poll_at
        if now >= poll_at:
            self._poll(now, peers)
        return [id for id, sighting in self._sightings.items() if now < sighting.stale_at and id not in peers]

    def _poll(self, now: int, peers: Container[Id]) -> None:
        cluster_id = self._cluster_id()
        if not cluster_id:
            return  # The directory may also have the nodes of other clusters, which could not be told apart.
        self._poll_at = now + _POLL_US
        earlier = self._sightings
        self._sightings = {}
        for record in self._cluster.directory():
            id = record.get("id") if isinstance(record, dict) else None
            if not isinstance(id, (int, str)) or id in peers:  # Most records are of peers: do not parse those.
                continue
            if id in earlier and earlier[id].written_ms == record.get("at", 0):
                self._sightings[id] = earlier[id]  # It was not renewed, so it goes on ageing.
                continue
            for node, groups in read_nodes([record], self._keys):
                if node.cluster_id == cluster_id:
                    self._sightings[id] = _Sighting(node.when_ms, now + _MISSED_RENEWALS * interval_us(len(groups)))
