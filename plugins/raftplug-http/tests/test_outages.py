"""Tests what HTTP clients see after a loss of quorum, a group failure, or a restore."""

import json
import os
import re
from urllib.request import urlopen

import pytest
from etcd_oracle import free_ports
from raftplug_kv import Machine
from served import ask, served, wait_until_ready

from raftplug import Client, Node
from raftplug.errors import LocalFailure
from raftplug.kit.batching import Waits
from raftplug.offline.restore import restore
from support.deployment import Ledger

WATCH = b'{"create_request": {"key": "YQ=="}}'


@pytest.mark.slow
def test_watches_survive_an_election_and_end_with_an_error_when_quorum_is_lost(tmp_path, monkeypatch):
    monkeypatch.setattr(Waits, "probe_interval_s", 0.05)
    monkeypatch.setattr(Waits, "probe_timeout_s", 60)
    with served(tmp_path, 3) as cluster:
        own, other, leader = sorted(cluster.nodes, key=lambda id: id == cluster.nodes["n1"].leader)
        url = cluster.urls[own]
        with urlopen(f"{url}/v3/watch", WATCH, 100) as lines, urlopen(f"{url}/watch", timeout=100) as events:
            assert json.loads(lines.readline())["result"]["created"]
            cluster.stop(leader)
            ask(f"{url}/key", {"a": "1"})
            assert json.loads(lines.readline())["result"]["events"]
            monkeypatch.setattr(Waits, "probe_timeout_s", 0.5)
            assert ask(f"{url}/key/a")[0] == 200
            cluster.stop(other)
            error = json.loads(lines.read())["error"]
            assert (error["grpc_code"], error["message"]) == (14, "etcdserver: no leader")
            assert json.loads(events.read().partition(b"event: error\ndata: ")[2])["code"] == 14
        assert [ask(f"{url}/v3/watch", WATCH)[0], ask(f"{url}/watch")[0]] == [503, 503]


def test_status_page_and_metrics_keep_working_after_the_served_group_fails(tmp_path, monkeypatch):
    def fail(*_):
        raise LocalFailure("its disk is gone")

    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    options = {"peers": ["n1"], "bootstrap": True, "groups": {"kv": Machine(), "other": Ledger()}, "serve": [url]}
    with Node("n1", url=f"memory://{os.urandom(8).hex()}", data_dir=tmp_path, **options) as node:
        wait_until_ready(url)
        with node.subscribe("group_failed") as events:
            for method in ("apply_at", "apply_batch_at"):
                monkeypatch.setattr(Machine, method, fail, raising=False)
            assert ask(f"{url}/key", {"a": "1"})[0] in (503, 504) and events.get(60).group == "kv"
        status, text = ask(f"{url}/readyz")
        assert status == 503 and "group kv: it has failed" in text and "its disk is gone" not in text
        assert [ask(f"{url}{path}")[0] for path in ("/", "/healthz", "/key/a")] == [200, 200, 503]
        assert "group_failed" in json.dumps(ask(f"{url}/status")[1])
        assert re.search(r'(?m)^raftplug_problem\{.*code="group_failed".*\} 1', ask(f"{url}/metrics")[1])
        node.propose(1, group="other").result(60)


@pytest.mark.slow
def test_each_restore_gives_a_new_cluster_id_and_a_higher_term_and_revision(tmp_path):
    backup, headers = tmp_path / "backup", []
    for name in ("original", "restored", "restored again"):
        if headers:
            restore(backup, tmp_path / name / "n1", id="n1", peers=["n1"])
        for _ in range(2):  # A restart raises the term, and keeps the id.
            with served(tmp_path / name) as cluster:
                headers.append(ask(f"{cluster.urls['n1']}/v3/kv/put", {"key": "YQ=="})[1]["header"])
                if not backup.exists():
                    with Client(**cluster.nodes["n1"].client_options()) as client:
                        client.backup(backup)
    ids, terms, revisions = ([int(each[name]) for each in headers] for name in ("cluster_id", "raft_term", "revision"))
    assert ids[::2] == ids[1::2] and len(set(ids)) == 3
    assert terms == sorted(set(terms)) and terms[-1] < 2**53
    assert revisions == sorted(set(revisions))
    with served(tmp_path / name) as cluster:
        url, lost = cluster.urls["n1"], revisions[1]
        assert ask(f"{url}/watch?after={lost}")[0] == 410
        lines = ask(f"{url}/v3/watch", {"create_request": {"key": "YQ==", "start_revision": lost + 1}})[1].splitlines()
        assert revisions[3] < int(json.loads(lines[1])["result"]["compact_revision"]) <= revisions[4]
