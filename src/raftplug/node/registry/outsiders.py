"""The running nodes of the cluster that share no group with this one.  They are found by their records: a hint."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import Final

from raftplug._base.ids import Id
from raftplug.node.registry.announcements import interval_us
from raftplug.transport.cluster import Cluster
from raftplug.wire.cluster_key import Key
from raftplug.wire.directory_record import read_nodes

_EVERY_US: Final = 250_000
_REST_US: Final = 2_000_000  # More while the node rests.  The profile of a new outsider ends the rest.
_RENEWALS: Final = 3  # A node that misses so many has stopped.


class Outsiders:
    """Only the thread that has the loop uses it.

    Args:
        cluster, keys: those of the loop.
        cluster_id: returns the cluster's id, once it is known.
    """

    def __init__(self, cluster: Cluster, keys: Sequence[Key], cluster_id: Callable[[], bytes | None]) -> None:
        self._cluster, self._keys, self._cluster_id = cluster, keys, cluster_id
        self._found: dict[Id, tuple[float, int]] = {}  # The time in each record, and when it becomes stale.
        self._read_at = 0

    def running(self, now: int, but: Container[Id], is_resting: bool) -> list[Id]:
        """The nodes that renew their record, without those in `but`."""
        if now >= self._read_at + (_REST_US if is_resting else 0) and (cluster_id := self._cluster_id()):
            before, self._found, self._read_at = self._found, {}, now + _EVERY_US
            for record in self._cluster.directory():
                id = record.get("id") if isinstance(record, dict) else None
                if not isinstance(id, (int, str)) or id in but:  # Most records are of peers: do not parse those.
                    continue
                if id in before and before[id][0] == record.get("at", 0):
                    self._found[id] = before[id]
                    continue
                for node, groups in read_nodes([record], self._keys):
                    if node.cluster_id == cluster_id:
                        self._found[id] = node.when_ms, now + _RENEWALS * interval_us(len(groups))
        return [id for id, (_, stale_at) in self._found.items() if now < stale_at and id not in but]
