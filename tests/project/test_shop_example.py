"""The shop in examples/ keeps every acknowledged order through killed processes and an upgrade under load."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import pytest

from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer
from support.ports import free_ports
from support.processes import PEERS
from support.shop import CART_EDIT, SHOP, STOCK, Nodes, Storefront, install
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.server, pytest.mark.slow]


def test_acknowledged_orders_are_stored_exactly_once_through_a_crash_and_an_upgrade(tmp_path, core):
    paths = {version: install(version, tmp_path / version) for version in ("v1", "v2")}
    (port,), bought, done = free_ports(1), [], threading.Event()

    def ask(method, path):
        request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", method=method)
        with urllib.request.urlopen(request, timeout=60) as answer:
            return json.load(answer)

    def start(id, version):
        cluster.start(id, "--peers", ",".join(PEERS), "--bootstrap", "--core", core.name, PYTHONPATH=paths[version])

    def customer():
        while not done.is_set():
            ask("POST", "/reservations?product=tea&seconds=0.05")  # Abandoned.
            bought.append(ask("PUT", "/orders/" + ask("POST", "/reservations?product=tea&count=2"))["id"])

    def serve_more():
        count = len(bought)
        wait_until(lambda: [each.result() for each in customers if each.done()] or len(bought) > count + 20, "orders")

    def is_whole():
        assert [each.stderr() for each in nodes.values() if each.process.poll() is not None] == []
        rows = client.status()["nodes"]
        return len(rows) == 3 and all(row.get("applied") and (row["lag"] or 0) < 100 for row in rows)

    def supply():
        with contextlib.suppress(ConnectionError, urllib.error.URLError):
            return ask("POST", f"/products/tea?price=3.50&count={STOCK}")

    with contextlib.ExitStack() as stack:
        server = stack.enter_context(EmbeddedServer(real=True))
        cluster = stack.enter_context(NodeProcesses("shop", (), url=server.url, directory=tmp_path, group="shop"))
        client, nodes = cluster.client, cluster.nodes
        for id in PEERS:
            start(id, "v1")
        command = [sys.executable, "-m", "uvicorn", "app:app", "--app-dir", SHOP, "--log-level", "warning"]
        environment = {**os.environ, "RAFTPLUG_REDIS": server.url, "PYTHONPATH": paths["v1"]}
        stack.callback(stack.enter_context(subprocess.Popen([*command, "--port", str(port)], env=environment)).kill)
        client.members(timeout=60)
        assert wait_until(supply, "the web API") == {"price": "3.50", "stock": STOCK}
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(done.set)
        customers = [pool.submit(customer) for _ in range(4)]
        serve_more()

        leader = wait_until(lambda: client.status()["leader"], "a leader")
        assert nodes[leader].end() == -signal.SIGKILL
        serve_more()
        start(leader, "v2")  # It replays the calls of version 1.
        for id in sorted(set(PEERS) - {leader}):
            wait_until(is_whole, "three members")
            serve_more()
            assert nodes[id].end(signal.SIGTERM) == 0
            start(id, "v2")
        wait_until(lambda: client.info()["machine_version"] == 2, "the upgrade")
        serve_more()
        done.set()
        assert [each.result() for each in customers] == [None] * 4

        wait_until(lambda: ask("GET", "/products/tea")["stock"] == STOCK - 2 * len(bought), "the expiry of the rest")
        orders = [each for start in range(0, len(bought) + 1, 1000) for each in ask("GET", f"/orders?start={start}")]
        assert sorted(each["id"] for each in orders) == sorted(set(bought)) == sorted(bought)
        last = ["list_orders", len(bought) - 1]
        for id in PEERS:
            assert client.read(["total_revenue"], 60, at=id) == {"~decimal": str(Decimal("7.00") * len(bought))}
            assert client.read(last, 60, at=id)[0]["~object"][1]["number"] == len(bought)
        client.transfer_leadership(timeout=60)  # The replicas are compared after an election.
        assert all(each.process.poll() is None for each in nodes.values())
        assert not any("diverged" in cluster.log(id) for id in PEERS)


def test_every_checkout_is_ordered_once_and_confirmed_through_crashes_and_upgrades(tmp_path):
    release, shop, upgraded = (sys.executable, {}), install("v1", tmp_path / "v1"), install("v2", tmp_path / "v2")
    edited = install("v1", tmp_path / "edited", CART_EDIT)
    with (
        EmbeddedServer(real=True) as server,
        NodeProcesses("shop", (), url=server.url, directory=tmp_path, group="shop") as cluster,
        Storefront(Nodes(cluster, "--group", "carts=carts"), shop, stride=5) as front,
    ):
        front.nodes.start_all(release, shop)
        front.open()
        front.kill("web", "worker", front.leader())
        front.edit(release, edited, front.serve)
        front.upgrade(release, upgraded, front.serve)
        front.check()
