"""Detects conflicting clusters, which serve the same group under the same prefix.

Discovery records may be stale, so they only identify candidates.  A cluster counts only if one of its nodes responds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import combinations
from types import SimpleNamespace
from typing import Any, Final

from raftplug.base.ids import Id, listed
from raftplug.client.client import Client
from raftplug.client.status.conflicts import conflict
from raftplug.plugins import default
from raftplug.transport.cluster import Cluster, with_defaults
from raftplug.transport.servers import Servers
from raftplug.wire.cluster_key import KeyInput, cluster_keys
from raftplug.wire.directory_record import read_nodes

_MAX_ASKED: Final = 8


@dataclass(eq=False)
class Side:
    """One cluster, as its discovery records describe it.

    Attributes:
        id: the cluster id, in hexadecimal.
        hosts: the ids of the nodes that announce each group.
        replaces: the concatenated `replaces` fields of the records, in hexadecimal, which identify its originals.
        when_ms: the timestamp of the newest record.
    """

    id: str
    hosts: dict[str, set[Id]] = field(default_factory=dict)
    replaces: str = ""
    when_ms: float = 0.0


class Survey:
    """Lists the bootstrapped clusters in the discovery records that `client` has read, and queries their status.

    `url`, `prefix` and `key` must be the arguments that `client` was created with.
    """

    def __init__(self, client: Client, url: Servers, prefix: str, key: KeyInput | None) -> None:
        self._url, self._prefix, self._key = url, prefix, key
        self._settings = client.settings
        keys, sides, transport = cluster_keys(key), dict[bytes, Side](), client._loop.cluster
        records = client._submit(lambda future, _: future.set_result(list(transport.directory())), None).result()
        for node, groups in read_nodes(records, keys):
            if node.cluster_id:
                side = sides.setdefault(node.cluster_id, Side(node.cluster_id.hex()))
                side.replaces += node.replaces.hex()
                side.when_ms = max(side.when_ms, node.when_ms)
                for group in groups:
                    side.hosts.setdefault(group, set()).add(node.id)
        self._sides = sorted(sides.values(), key=lambda side: -side.when_ms)

    def serving(self, group: str) -> list[Side]:
        """Return the clusters that announce a group."""
        return [side for side in self._sides if group in side.hosts]

    def contested(self) -> str | None:
        """Return the first group, by name, that several clusters announce; or None."""
        return min((name for side in self._sides for name in side.hosts if len(self.serving(name)) > 1), default=None)

    def contenders(self, group: str, timeout: float) -> dict[Side, dict[str, Any]]:
        """Return the status of each responding cluster that serves `group`, or shares a group with one that does.

        The result is empty unless the discovery records show at least two such clusters.
        """
        groups = {name for side in self.serving(group) for name in side.hosts}
        sides = [side for side in self._sides if not groups.isdisjoint(side.hosts)][:_MAX_ASKED]
        if len(sides) < 2:
            return {}
        with ExitStack() as stack:
            asked = []
            for side in sides:
                name = group if group in side.hosts else min(groups.intersection(side.hosts))
                asked.append((side, stack.enter_context(self._connect(side, name)).status_async(timeout)))
            return {
                side: future.result()
                for side, future in asked
                if future.exception() is None and any(node["role"] for node in future.result()["nodes"])
            }

    def with_successors(self, running: Collection[Side]) -> list[Side]:
        """Return the `running` clusters, plus any cluster that was recovered from one of them.

        A recovered cluster is included even if it has not responded, because it may be waiting for the cluster that it
        was recovered from to stop.
        """
        return [side for side in self._sides if side in running or any(each.id in side.replaces for each in running)]

    def _connect(self, side: Side, group: str) -> Client:
        """Open a client for `group` that sees only the discovery records of the cluster `side`."""

        def open_cluster(*arguments: Any, **options: Any) -> Cluster:
            return with_defaults(_OneCluster(with_defaults(default().open_cluster(*arguments, **options)), side.id))

        plugins: Any = SimpleNamespace(open_cluster=open_cluster)
        return Client(self._url, group, prefix=self._prefix, settings=self._settings, key=self._key, plugins=plugins)


def rivalries(sides: Iterable[Side], shown: Sequence[str]) -> list[dict[str, Any]]:
    """Return entries for a status report's "conflicts" field, for each pair of clusters in `sides` that share a group.

    `shown` names the groups that the report displays.  Each shared group among them gets an entry.  If a pair shares
    only other groups, the first of those by name is reported instead.
    """
    found = []
    for one, other in combinations(sorted(sides, key=lambda side: side.id), 2):
        shared = one.hosts.keys() & other.hosts.keys()
        for name in [each for each in dict.fromkeys(shown) if each in shared] or sorted(shared)[:1]:
            text = f"served by two clusters: {_named(one, other, name)}; {_named(other, one, name)}"
            found.append(conflict(name, "rival_clusters", text, sorted(one.hosts[name] | other.hosts[name], key=str)))
    return found


def _named(side: Side, rival: Side, group: str) -> str:
    origin = ", recovered from the other" if rival.id in side.replaces else ""
    return f"{side.id[:8]} on {listed(map(str, side.hosts[group]))}{origin}"


class _OneCluster:
    """A transport whose directory has only the records of one cluster."""

    def __init__(self, transport: Cluster, cluster_id: str) -> None:
        self._transport, self._cluster_id = transport, cluster_id

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def directory(self) -> list[dict[str, Any]]:
        records = self._transport.directory()
        return [each for each in records if isinstance(each, dict) and each.get("founded") == self._cluster_id]
