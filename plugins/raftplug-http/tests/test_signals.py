"""Metrics and health checks cover every group, and a node that has not started."""

import threading
import time

import etcd_oracle
import pytest
from prometheus_client.parser import text_string_to_metric_families
from served import ask, wait_until_ready

from raftplug import Gauge, Node, Settings, StateMachine
from support.waiting import timed_out

ODD = 'a"\\\n<b>'


class Tubes(StateMachine):
    more = ()

    def apply_transition(self, transition):
        return None

    def state_gauges(self):
        yield Gauge("depth", 3, {"tube": ODD, "name": "x"}, "Ready jobs.")
        yield from self.more


@pytest.fixture
def url():
    return f"http://127.0.0.1:{etcd_oracle.free_ports(1)[0]}"


@pytest.fixture
def make(tmp_path, url):
    def make(groups, peers=("n1",), **more):
        hub = f"memory://signals-{tmp_path.name}"
        return Node(
            "n1", peers=peers, url=hub, data_dir=tmp_path / "n1", groups=groups, bootstrap=True, serve=[url], **more
        )

    return make


def samples(url, name):
    families = text_string_to_metric_families(ask(f"{url}/metrics")[1])
    return [each for family in families for each in family.samples if each.name == f"raftplug_{name}"]


def by_group(url, name):
    return {each.labels["group"]: each.value for each in samples(url, name)}


def until(condition):
    end = time.monotonic() + 60
    while True:
        try:
            if condition():
                return
        except OSError:
            pass
        if time.monotonic() >= end:
            raise timed_out("60 s", condition)
        time.sleep(0.05)


@pytest.mark.slow
def test_service_selects_the_kv_group_and_exports_metrics_for_every_group(make, url):
    began = time.time()
    with make({"jobs": Tubes(), "store": "kv"}, settings=Settings(snapshot_entries=5)):
        wait_until_ready(url)
        assert {ask(f"{url}/key", {"a": "1"})[0] for _ in range(20)} == {200}
        assert by_group(url, "has_leader") == {"jobs": 1, "store": 1}
        assert by_group(url, "keys") == by_group(url, "build_info") == {"store": 1}
        instant = [each.value for each in samples(url, "commit_seconds_bucket") if each.labels["le"] == "1e-06"]
        assert instant == [0, 0] and by_group(url, "commit_seconds_count")["store"] > 0
        until(lambda: by_group(url, "snapshot_timestamp_seconds").get("store", 0) >= began)
        (depth,) = samples(url, "machine_depth")
        assert (depth.value, depth.labels) == (3, {"group": "jobs", "node": "n1", "tube": ODD, "name": "x"})
        assert [(each["group"], each["value"]) for each in ask(f"{url}/status")[1]["gauges"]] == [("jobs", 3)]


@pytest.mark.slow
def test_invalid_gauges_are_omitted_and_reported(make, url):
    def exiting():
        yield Gauge("text", 1, {"a": "\ud800"})
        raise SystemExit

    machine = Tubes()
    invalid = [7, Gauge("a b", 1), Gauge("a", float("nan")), Gauge("a", 10**400), Gauge("a", "1")]
    invalid += [Gauge("a", 1, labels) for labels in ({"node": "x"}, {"a": 1}, {"a": "x" * 257}, {"_a": ""}, None)]
    invalid += [Gauge("depth", 4, {"name": "x", "tube": ODD, "empty": ""})]
    with make({"jobs": machine}):
        wait_until_ready(url)
        assert by_group(url, "gauges_failed") == {"jobs": 0}
        for more in (*([each] for each in invalid), exiting()):
            machine.more = more
            assert by_group(url, "gauges_failed") == {"jobs": 1}, more
            assert by_group(url, "machine_depth") == {"jobs": 3} and not samples(url, "machine_a")
        machine.more = [Gauge("a", 1, {"n": str(number)}) for number in range(2000)]
        assert len(samples(url, "machine_a")) == 999
        assert "more than 1,000" in ask(f"{url}/status")[1]["gauge_errors"][0]["text"]


@pytest.mark.slow
def test_hung_state_machine_fails_readyz_but_does_not_block_metrics(make, url):
    machine, entered, released = Tubes(), threading.Event(), threading.Event()
    machine.apply_transition = lambda transition: entered.set() or released.wait(60)
    with make({"store": "kv", "jobs": machine}) as node:
        wait_until_ready(url)
        node.propose(1, group="jobs")
        try:
            assert entered.wait(60)
            status, text = ask(f"{url}/readyz")
            assert status == 503 and "group jobs: " in text
            assert by_group(url, "gauges_failed") == {"store": 0, "jobs": 1}
        finally:
            released.set()
        wait_until_ready(url)


def test_standby_node_passes_healthz_and_fails_readyz_until_it_starts(make, url):
    node = make({"store": "kv"})
    with node.standby(lambda: "waits for its Redis"):
        until(lambda: ask(f"{url}/healthz") == (200, "ok\n"))
        assert ask(f"{url}/readyz") == (503, "this node has not started: waits for its Redis\n")
        assert ask(f"{url}/key", {"a": "1"})[0] == 503 and by_group(url, "started") == {"store": 0}
        with node:
            wait_until_ready(url)
            assert node.status()["services"][0]["restarts"] == 0 and by_group(url, "started") == {"store": 1}
