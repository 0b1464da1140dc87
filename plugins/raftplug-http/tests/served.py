"""Test helpers: in-process nodes that serve HTTP, and a minimal HTTP client."""

from __future__ import annotations

import contextlib
import json
import os
import ssl
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import etcd_oracle
from raftplug_kv import Machine

from raftplug import Node, StateMachine
from support.waiting import timed_out


class Served:
    """Nodes of one cluster in this process, which serve HTTP.

    Args:
        directory: holds the nodes' data directories.
        count: the number of nodes.
        more: the query string to append to each node's `serve` URL.
        scheme: "http" or "https".
        machine: the state machine factory.
    """

    def __init__(
        self, directory: Path, count: int, more: str, scheme: str, machine: Callable[[], StateMachine]
    ) -> None:
        self._machine = machine
        self.nodes: dict[str, Node] = {}
        ports = enumerate(etcd_oracle.free_ports(count), 1)
        self.urls = {f"n{number}": f"{scheme}://127.0.0.1:{port}" for number, port in ports}
        self._directory = directory
        self._more = more
        self._hub = f"memory://served-{os.urandom(8).hex()}"

    def start(self, id: str, *, join: bool = False) -> None:
        """Start or restart a node.  With `join`, a new node waits to be added instead of bootstrapping."""
        data_dir = self._directory / str(id)
        options: dict[str, Any] = {"state_machine": self._machine(), "serve": [self.urls[id] + self._more]}
        if not data_dir.exists():
            options |= {"join": True} if join else {"peers": list(self.urls), "bootstrap": True}
        self.nodes[id] = Node(id, url=self._hub, data_dir=data_dir, **options).start()

    def stop(self, id: str) -> None:
        """Stop a node."""
        self.nodes.pop(id).stop()


@contextlib.contextmanager
def served(
    directory: Path,
    count: int = 1,
    more: str = "",
    scheme: str = "http",
    machine: Callable[[], StateMachine] = Machine,
    ids: Any = None,
) -> Iterator[Served]:
    """Run nodes until the end of the block.  With http, first wait until every node is ready."""
    cluster = Served(directory, count, more, scheme, machine)
    cluster.urls = dict(zip(ids or cluster.urls, cluster.urls.values(), strict=True))
    try:
        for id in cluster.urls:
            cluster.start(id)
        for url in cluster.urls.values() if scheme == "http" else ():
            wait_until_ready(url)
        yield cluster
    finally:
        for id in list(cluster.nodes):
            cluster.stop(id)


def wait_until_ready(url: str, context: ssl.SSLContext | None = None) -> None:
    """Wait until a node can answer reads."""
    end = time.monotonic() + 60
    while True:
        try:
            urllib.request.urlopen(f"{url}/readyz", timeout=5, context=context).close()
            return
        except OSError as error:
            if time.monotonic() >= end:
                raise timed_out("60 s", wait_until_ready, f"{url}/readyz, which last failed with {error}") from error
            time.sleep(0.05)


def ask(
    url: str, data: Any = None, *, method: str | None = None, headers: Mapping[str, str] | None = None
) -> tuple[int, Any]:
    """Send a request, and return the status and the body: parsed JSON, else text, or None if it is empty."""
    body = data if data is None or type(data) is bytes else json.dumps(data).encode()
    request = urllib.request.Request(url, body, dict(headers or {}), method=method)
    try:
        with urllib.request.urlopen(request, timeout=30) as answer:
            status, found = answer.status, answer.read()
    except urllib.error.HTTPError as error:
        status, found = error.code, error.read()
    try:
        return status, json.loads(found) if found else None
    except ValueError:
        return status, found.decode()
