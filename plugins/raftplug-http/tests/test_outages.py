"""What HTTP clients see of a lost quorum and of a restore."""

import json
from urllib.request import urlopen

from raftplug_http.waits import Waits
from served import ask, served

WATCH = b'{"create_request": {"key": "YQ=="}}'


def test_watches_outlast_an_election_and_end_when_the_quorum_is_lost(tmp_path, monkeypatch):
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
