"""Starts clusters in which n1 is the leader, and runs in this process."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from raftplug import Client, Node, Settings
from raftplug.testing import VirtualCluster
from support.processes import PEERS, Cluster
from support.waiting import wait_until


def put(value: Any) -> dict[str, Any]:
    return {"op": "put", "key": "k", "value": value}


@contextlib.contextmanager
def node_of(cluster: Cluster, id: str, settings: Settings | None = None, **more: Any) -> Iterator[Node]:
    """Run a node of the cluster in this process."""
    options: Any = {"redis": cluster.server.url, "group": "g", "machine": "kv", "settings": settings, **more}
    with Node(id, data_dir=cluster.directory / id, **options) as node:
        yield node


@contextlib.contextmanager
def leading(cluster: Cluster, settings: Settings | None = None, **environment: str) -> Iterator[Node]:
    """Yield n1, which runs in this process and is the leader.  n2 and n3 are separate processes."""
    with node_of(cluster, "n1", settings, peers=PEERS, bootstrap=True) as node:
        cluster.start("n2", "n3", bootstrap=True, **environment)
        with Client(cluster.server.url, group="g") as client:
            client.propose(put(0), timeout=30)

            def leads() -> bool:
                if node.leader != "n1":
                    client.transfer_leadership("n1", timeout=30)
                return node.leader == "n1"

            wait_until(leads, "n1 leads")
        yield node


@contextlib.contextmanager
def virtually_leading(settings: Settings | None = None) -> Iterator[tuple[VirtualCluster, Node]]:
    """Yield a kv cluster on a virtual clock, and its leader n1."""
    with VirtualCluster("kv", settings) as cluster:
        cluster.client.transfer_leadership("n1")
        cluster.client.propose(put(0))
        yield cluster, cluster.nodes["n1"]
