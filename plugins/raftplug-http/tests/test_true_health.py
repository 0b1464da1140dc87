"""Tests that `raftplug status`, the probes, the status page and the alerts agree on whether a real write succeeds."""

import json
import os
import shutil
import subprocess
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import redis
from click.testing import CliRunner
from raftplug_kv import KV, Machine
from served import Served, ask

from raftplug import Client
from raftplug.cli.commands.status import command
from raftplug.errors import DiskFull, RaftplugError
from raftplug.storage.records import RecordStorage
from raftplug.transport.redis import connect_probe
from support.servers import start_server  # noqa: F401
from support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.process]
ALERTS = Path(__file__).parents[3] / "deploy" / "alerts.yaml"


class Site:
    """Three nodes on a dedicated Redis.  Each fault is a context manager.

    A `place` is an index into `ids`, where 0 is the initial leader.
    """

    def __init__(self, directory, start, patch):
        self.directory, self.start, self.patch, self.server = directory, start, patch, start()
        self.admin = redis.Redis.from_url(self.server.url, single_connection_client=True)
        self.cluster = Served(directory, 3, "", "http", Machine)
        self.cluster._hub = self.server.url
        for id in self.cluster.urls:
            self.cluster.start(id)
        wait_until(self.write, "a write")
        self.ids = sorted(self.cluster.nodes, key=lambda id: id != self.cluster.nodes["n1"].leader)

    def write(self):
        try:
            with Client(self.server.url) as client:
                return bool(KV(client, timeout=3).put(b"a", b"1"))
        except RaftplugError:
            return False

    def urls(self):
        return [self.cluster.urls[id] for id, node in self.cluster.nodes.items() if not node.failure]

    @contextmanager
    def stopped(self, *places):
        for place in places:
            self.cluster.stop(self.ids[place])
        yield
        for place in places:
            self.cluster.start(self.ids[place])

    @contextmanager
    def emptied(self, *places):
        ids = [self.ids[place] for place in places]
        with self.stopped(*places):
            for id in ids:
                (self.directory / id).rename(self.directory / f"{id}.kept")
                self.cluster.start(id)
            yield
            for id in ids:
                self.cluster.stop(id)
                shutil.rmtree(self.directory / id)
                (self.directory / f"{id}.kept").rename(self.directory / id)

    @contextmanager
    def disks(self, is_stuck, *places):
        real, mended, ids = RecordStorage.commit, threading.Event(), [self.ids[place] for place in places]

        def commit(storage, *arguments):
            if storage.identity.node in ids and not mended.wait(None if is_stuck else 0):
                raise DiskFull("no space")
            real(storage, *arguments)

        self.patch.setattr(RecordStorage, "commit", commit)
        try:
            yield
        finally:
            mended.set()

    @contextmanager
    def hung_reads(self):
        mended, blocked = threading.Event(), []
        try:
            for node in self.cluster.nodes.values():
                node.read_async(lambda _: blocked.append(1) or mended.wait(), consistency="stale", timeout=None)
            wait_until(lambda: len(blocked) == len(self.ids), "all replicas are in the read")
            yield
        finally:
            mended.set()

    @contextmanager
    def told(self, fault, remedy):
        self.admin.execute_command(*fault.split())
        yield
        self.admin.execute_command(*remedy.split())

    @contextmanager
    def paused(self):
        self.server.pause()
        try:
            yield
        finally:
            self.server.resume()

    def status(self, *more):
        return CliRunner().invoke(command, ["--url", self.server.url, "--group", "default", *more]).exit_code == 0

    def surfaces(self, urls):
        """Return whether each node's status page, metric and probes say that a write would succeed."""
        found = {}
        for url in urls:
            found[url, "page"] = ask(f"{url}/status")[1]["obstacle"] is None
            found[url, "metric"] = any(
                each.startswith("raftplug_writable") and each[-3:] == "1.0" for each in scrape(url)
            )
            found |= {(url, path): ask(url + path)[0] == 200 for path in ("/readyz", "/health")}
        return found

    def wait_for(self, is_writable, urls):
        def agree():
            found = {**self.surfaces(urls), "status": self.status(), "all": self.status("--all-groups")}
            print({name: value for name, value in found.items() if value != is_writable})
            return set(found.values()) == {is_writable}

        wait_until(agree, f"every surface says {is_writable}")

    def fires(self, alert):
        """Whether Prometheus fires the alert if the current metrics persist for two minutes."""
        lines = [each.rpartition(" ") for url in self.urls() for each in scrape(url) if "_bucket" not in each]
        series = [{"series": name, "values": f"{float(value):f}x3"} for name, _, value in lines]
        check = {"expr": f'ALERTS{{alertname="{alert}",alertstate="firing"}}', "eval_time": "2m", "exp_samples": []}
        tests = {"rule_files": [str(ALERTS)], "tests": [{"input_series": series, "promql_expr_test": [check]}]}
        (file := self.directory / "test.yaml").write_text(json.dumps(tests))
        done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
        assert done.returncode == 0 or 'got: {__name__="ALERTS"' in done.stdout + done.stderr, done
        return done.returncode != 0


def scrape(url):
    return [line for line in ask(f"{url}/metrics")[1].splitlines() if line.startswith("raftplug_")]


@pytest.fixture
def site(tmp_path, start_server, monkeypatch):  # noqa: F811
    if not shutil.which("promtool"):
        pytest.skip("promtool is not installed")
    monkeypatch.setattr(connect_probe, "_INTERVAL_S", 1.0)
    found = Site(tmp_path, start_server, monkeypatch)
    yield found
    for id in list(found.cluster.nodes):
        found.cluster.stop(id)


SITUATIONS = {  # The faults, and whether a write succeeds.
    "one follower is full": (lambda s: [s.disks(False, 1)], True),
    "the leader is full": (lambda s: [s.disks(False, 0)], True),
    "both followers are full": (lambda s: [s.disks(False, 1, 2)], False),
    "all are full": (lambda s: [s.disks(False, 0, 1, 2)], False),
    "both followers are stuck": (lambda s: [s.disks(True, 1, 2)], False),
    "one is down and one is full": (lambda s: [s.stopped(1), s.disks(False, 2)], False),
    "the leader is down": (lambda s: [s.stopped(0)], True),
    "two are down": (lambda s: [s.stopped(1, 2)], False),
    "two are on empty directories": (lambda s: [s.emptied(1, 2)], False),
    "Redis is full": (lambda s: [s.told("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0")], False),
    "Redis is a replica": (lambda s: [s.told(f"REPLICAOF 127.0.0.1 {s.start().port}", "REPLICAOF NO ONE")], False),
    "Redis denies XADD": (lambda s: [s.told("ACL SETUSER default -xadd", "ACL SETUSER default +@all")], False),
    "Redis hangs": (lambda s: [s.paused()], False),
}


@pytest.mark.parametrize("situation", SITUATIONS)
def test_status_probes_and_alerts_match_write_availability_during_and_after_a_fault(site, situation):
    faults, is_writable = SITUATIONS[situation]
    with ExitStack() as stack:
        for fault in faults(site):
            stack.enter_context(fault)
        if is_writable:
            wait_until(site.write, "a write")
        else:
            assert not site.write()
        # A node whose own disk is full may be unready even though the cluster accepts writes.
        full = [url for url in site.urls() if is_writable and 'code="disk_full"' in "".join(scrape(url))]
        site.wait_for(is_writable, [url for url in site.urls() if url not in full])
        assert site.fires("RaftplugCannotWrite") != is_writable
        assert site.write() == is_writable
    site.wait_for(True, site.urls())
    assert site.write() and not site.fires("RaftplugCannotWrite")


def test_read_that_hangs_on_all_nodes_fails_status_and_fires_an_alert(site):
    with site.hung_reads():
        assert not site.write()
        wait_until(lambda: all('code="apply_stuck"' in "".join(scrape(url)) for url in site.urls()), "the problem")
        assert not site.status()
        wait_until(lambda: site.fires("RaftplugCannotWrite"), "the alert")  # The stuck leaders keep changing.
    site.wait_for(True, site.urls())
    assert site.write() and not site.fires("RaftplugCannotWrite")


def test_redis_at_maxclients_fires_an_alert_while_the_nodes_keep_serving(site):
    def refusals():
        return [any('code="connections_refused"' in each for each in scrape(url)) for url in site.urls()]

    with site.told("CONFIG SET maxclients 1", "CONFIG SET maxclients 1000"):
        wait_until(lambda: all(refusals()), "the problem")
        assert site.fires("RaftplugClientsCannotConnect") and not site.write() and not site.status()
        wait_until(lambda: all(site.surfaces(site.urls()).values()), "the nodes say that they serve")
        assert ask(f"{site.urls()[0]}/key", {"a": "2"})[0] < 300
    wait_until(lambda: not any(refusals()), "its end")
    site.wait_for(True, site.urls())


def test_probes_do_not_wake_resting_nodes_and_readyz_still_detects_a_hung_redis(site):
    def is_resting():
        return all(node._loop._rest.is_resting() for node in site.cluster.nodes.values())

    wait_until(is_resting, "a rest")
    woken = [node._loop._rest._busy_at for node in site.cluster.nodes.values()]
    for url in site.urls():
        assert [ask(url + path)[0] for path in ("/readyz", "/healthz", "/health", "/metrics")] == [200] * 4
    ticked = [node._loop.now + 200_000 for node in site.cluster.nodes.values()]
    wait_until(lambda: all(node._loop.now > max(ticked) for node in site.cluster.nodes.values()), "a heartbeat")
    assert woken == [node._loop._rest._busy_at for node in site.cluster.nodes.values()]
    with site.paused():
        wait_until(lambda: {ask(f"{url}/readyz")[0] for url in site.urls()} == {503}, "unready nodes")


def test_status_and_probes_detect_read_only_disks_before_any_write(site, monkeypatch):
    real = os.statvfs
    with monkeypatch.context() as patch:
        patch.setattr(os, "statvfs", lambda path: os.statvfs_result((*real(path)[:8], os.ST_RDONLY, 255)))
        site.wait_for(False, site.urls())
    site.wait_for(True, site.urls())
