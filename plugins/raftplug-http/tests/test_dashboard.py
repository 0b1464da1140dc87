"""Tests the request metrics, and runs every query of deploy/dashboard.json in a real Prometheus."""

import contextlib
import json
import math
import re
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

import etcd_oracle
import pytest
from prometheus_client.parser import text_string_to_metric_families
from served import ask, wait_until_ready

from raftplug import Client, Node, Settings, StateMachine
from raftplug.errors import TransitionFailed
from support.waiting import wait_until

DASHBOARD = Path(__file__).parents[3] / "deploy" / "dashboard.json"
IDS = ("n1", "n2", "n3")
QUERY_S = 0.07


class Slow(StateMachine):
    def apply_transition(self, transition):
        return 1 // transition

    def query(self, request):
        time.sleep(QUERY_S)


@pytest.fixture
def cluster(tmp_path):
    """Three nodes, keyed by HTTP address.  Backups count as old after a second, so there is a problem to show."""
    addresses = [f"127.0.0.1:{port}" for port in etcd_oracle.free_ports(3)]
    settings = Settings(max_backup_age_ms=1000, election_timeout_ms=2000, archive_dir=tmp_path / "archive")
    common = {"peers": IDS, "url": f"memory://meters-{tmp_path.name}", "bootstrap": True, "settings": settings}
    nodes = {
        address: Node(
            id, data_dir=tmp_path / id, groups={"store": "kv", "slow": Slow()}, serve=[f"http://{address}"], **common
        )
        for id, address in zip(IDS, addresses, strict=True)
    }
    with contextlib.ExitStack() as stack:
        for node in nodes.values():
            stack.enter_context(node)
        for address in addresses:
            wait_until_ready(f"http://{address}")
        yield nodes


@pytest.mark.slow
def test_request_metrics_count_each_batched_request_once_and_omit_monitoring_routes(cluster):
    urls = [f"http://{address}" for address in cluster]
    calls = [(f"{url}/v3/kv/put", {"key": "YQ==", "value": "YQ=="}) for url in urls] * 40
    calls += [(f"{url}/v3/kv/range", {"key": "YQ=="}) for url in urls] * 30
    calls += [(f"{url}/{route}",) for url in urls for route in ("metrics", "readyz", "health", "status")]
    with ThreadPoolExecutor(32) as pool:
        assert set(pool.map(lambda call: ask(*call)[0], calls)) == {200}
    for url in urls:
        samples = [s for each in text_string_to_metric_families(ask(f"{url}/metrics")[1]) for s in each.samples]
        for name in ("raftplug_requests_total", "raftplug_request_seconds_count"):
            found = {(s.labels["group"], s.labels["kind"]): s.value for s in samples if s.name == name}
            assert found == {("store", "write"): 40, ("store", "read"): 30, ("slow", "write"): 0, ("slow", "read"): 0}


@pytest.fixture
def prometheus(cluster, tmp_path):
    """A function that calls the API of a Prometheus which scrapes the cluster."""
    if not shutil.which("prometheus"):
        pytest.skip("prometheus is not installed")
    job = {"job_name": "raftplug", "scrape_interval": "1s", "static_configs": [{"targets": list(cluster)}]}
    (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
    address = f"127.0.0.1:{etcd_oracle.free_ports(1)[0]}"
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"]

    def is_ready():
        with contextlib.suppress(OSError):
            return ask(f"http://{address}/-/ready")[0] == 200

    def call(path, **arguments):
        status, body = ask(f"http://{address}/api/v1/{path}?{urlencode(arguments)}")
        assert status == 200, (arguments, body)
        return (json.loads(body) if isinstance(body, str) else body)["data"]

    with subprocess.Popen(["prometheus", *options], cwd=tmp_path, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(is_ready, "Prometheus is ready")
            yield call
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.process
def test_every_dashboard_query_returns_data_and_request_panels_match_the_real_load(cluster, prometheus):
    dashboard, window_s = json.loads(DASHBOARD.read_text()), 3600

    def filled(text, group):
        return text.replace("$job", "raftplug").replace("$group", group).replace("$__rate_interval", f"{window_s}s")

    def values(expression, group=".*"):
        rows = prometheus("query", query=filled(expression, group))["result"]
        return {" ".join(value for _, value in sorted(row["metric"].items())): float(row["value"][1]) for row in rows}

    wait_until(lambda: len(values("raftplug_started")) == 3, "all nodes are scraped")
    nodes = list(cluster.values())
    with Client(group="slow", **nodes[0].client_options()) as client:
        client.record_backup()
        client.propose_many([1] * 60)
        for node in nodes:
            node.propose_many([1] * 10, group="slow")
            node.propose({"op": "put", "key": "a", "value": 1}, group="store").result()
            node.read(None, group="slow")
            client.read(None)
        for _ in range(10):
            with pytest.raises(TransitionFailed):
                client.propose(0)
    total = 'sum by (kind) (raftplug_requests_total{group="slow"})'
    wait_until(lambda: values(total) == {"read": 6, "write": 100}, "the requests are scraped")
    # With 12 samples, Prometheus extrapolates a rate by a tenth at most.
    wait_until(lambda: min(values("count_over_time(raftplug_started[1h])").values()) >= 12, "12 scrapes")

    source, *variables = dashboard["templating"]["list"]
    assert (source["type"], source["query"]) == ("datasource", "prometheus")
    choices = {}
    for each in variables:
        selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", filled(each["query"], "")).groups()
        choices[each["name"]] = prometheus(f"label/{label}/values", **{"match[]": selector})
    assert choices == {"job": ["raftplug"], "group": ["slow", "store"]}

    panels = [panel for panel in dashboard["panels"] if panel["type"] != "row"]
    assert {each["datasource"]["uid"] for each in panels + variables} == {"${" + source["name"] + "}"}
    for group in (variables[-1]["allValue"], "slow"):
        shown = {panel["title"]: [values(each["expr"], group) for each in panel["targets"]] for panel in panels}
        for title, results in shown.items():
            assert results and all(each and all(map(math.isfinite, each.values())) for each in results), title

    def counts(title):
        return {name: rate * window_s for name, rate in shown[title][0].items()}

    assert counts("Requests") == pytest.approx({"read": 6, "write": 100}, rel=0.11)
    assert counts("Errors") == pytest.approx({"failed write": 10}, rel=0.11)
    assert shown["Error ratio"][0] == pytest.approx({"read": 0, "write": 0.1}, rel=0.11)
    [read, _, _], [write, p90, p99] = ([each[""] for each in shown[f"{kind} latency"]] for kind in ("Read", "Write"))
    assert read >= 2**16 / 1e6 and 0 < write <= p90 <= p99  # The bucket of QUERY_S.
    assert shown["Nodes down"] == shown["Groups without a leader"] == shown["Groups that cannot write"] == [{"": 0}]
    assert list(shown["Leaders"][0]) == [f"slow {nodes[0].leaders()['slow']}"]
    assert "backup_old slow n1" in shown["Current problems"][0]
    assert 0 < shown["Backup age"][0][""] < window_s
