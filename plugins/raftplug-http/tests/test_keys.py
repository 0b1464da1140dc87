"""Tests for the hraftd-style routes (/key, /join, /status), /keys, and the server-sent events of /watch.

Most tests share the three nodes of the `cluster` fixture.
"""

from __future__ import annotations

import contextlib
import json
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import etcd_oracle
import pytest
from raftplug_kv.machine import reads
from served import Served, ask, served, wait_until_ready

from support.ports import REFUSED


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    with served(tmp_path_factory.mktemp("keys"), 3) as found:
        yield found


def changes(url: str, count: int, **headers: str) -> list[tuple[int, Any]]:
    """Return the first `count` events of a stream, as (id, data) pairs."""
    found, id = [], 0
    with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=30) as stream:
        while len(found) < count:
            name, _, value = stream.readline().decode().rstrip("\n").partition(": ")
            if name == "id":
                id = int(value)
            elif name == "data":
                found.append((id, json.loads(value)))
    return found


def test_key_routes_show_a_write_or_delete_on_other_nodes(cluster: Served) -> None:
    one, *others = cluster.urls.values()
    assert ask(f"{one}/key", {"user/é": "1", "b": "2"}) == (200, None)
    for url in others:
        assert ask(f"{url}/key/user/%C3%A9") == (200, {"user/é": "1"})
    assert ask(f"{one}/key/b?level=stale")[0] == 200
    assert ask(f"{one}/key/b", method="DELETE") == (200, None)
    assert ask(f"{others[0]}/key/b") == (200, {"b": ""})


def test_keys_route_builds_only_the_rows_within_its_limit(cluster, monkeypatch):
    url = cluster.urls["n1"]
    ask(f"{url}/key", {f"limited/{number:03}": "value" for number in range(120)})
    built, row = [], reads.row
    monkeypatch.setattr(reads, "row", lambda key, *rest: built.append(key.decode()) or row(key, *rest))
    _, listing = ask(f"{url}/keys?prefix=limited/&limit=3")
    assert listing["count"] == 120
    assert built == [each["key"] for each in listing["keys"]] == ["limited/000", "limited/001", "limited/002"]


@pytest.mark.parametrize("decode", ["no", "yes"])
def test_keys_route_omits_the_values_that_have_not_changed_after_a_revision(cluster: Served, decode: str) -> None:
    url = cluster.urls["n1"]
    ask(f"{url}/key", {"after/1": "old", "after/2": "old"})
    known = ask(f"{url}/keys?limit=0")[1]["revision"]
    ask(f"{url}/key", {"after/2": "new"})
    assert ask(f"{url}/keys?prefix=after/&after={known}&decode={decode}")[1]["keys"] == [
        {"key": "after/1", "revision": known},
        {"key": "after/2", "value": "new", "revision": known + 1},
    ]
    assert ask(f"{url}/keys?after=x")[0] == 400


def test_keys_route_filters_by_prefix_honors_limit_and_escapes_binary_data(cluster: Served) -> None:
    url = cluster.urls["n1"]
    ask(f"{url}/key", {"l/1": "one", "l/2": "two", "m": "three"})
    ask(f"{url}/v3/kv/put", {"key": "bC//", "value": "/w=="})  # Invalid UTF-8.
    status, found = ask(f"{cluster.urls['n2']}/keys?prefix=l/")
    one, two, other = found["keys"]
    assert (status, found["count"], one["value"], two["key"]) == (200, 3, "one", "l/2")
    assert (other["key"], other["value"]) == ("l/\\xff", "\\xff") and other["revision"] == found["revision"]
    assert ask(f"{url}/keys?prefix=l/&limit=1")[1] == {**found, "keys": [one]}
    assert ask(f"{url}/keys?prefix=l/&limit=0")[1] == {**found, "keys": []}
    assert ask(f"{url}/key/l/1", method="DELETE") == (200, None)


@pytest.mark.parametrize(
    ("path", "data", "method", "status"),
    [
        ("key", b"{", "POST", 400),
        ("key", {"a": 1}, "POST", 400),
        ("key", ["a"], "POST", 400),
        ("key", {"": "a"}, "POST", 400),
        ("key", None, "GET", 400),
        ("key/", None, "DELETE", 400),
        ("key/a", None, "PUT", 405),
        ("key/a?level=strong", None, "GET", 400),
        ("join", {"id": "n4"}, "POST", 400),
        ("join", {"id": "n4", "addr": "x", "more": "y"}, "POST", 400),
        ("join", {"id": "not an id", "addr": "x"}, "POST", 400),
        ("join", None, "GET", 405),
        ("nothing", None, "GET", 404),
        ("keys?limit=-1", None, "GET", 400),
        ("watch?after=-1", None, "GET", 400),
    ],
)
def test_invalid_request_gets_the_http_status_of_hraftd_and_changes_nothing(
    cluster: Served, path: str, data: Any, method: str, status: int
) -> None:
    url = cluster.urls["n1"]

    def state() -> Any:
        _, found = ask(f"{url}/v3/kv/range", {"key": "AA==", "range_end": "AA=="})
        del found["header"]["raft_term"]  # A busy host may cause an election.
        return found

    before = state()
    assert ask(f"{url}/{path}", data, method=method)[0] == status
    assert state() == before


def test_watch_resumes_from_last_event_id_on_another_node(cluster: Served) -> None:
    one, other, _ = cluster.urls.values()
    ((start, first),) = changes(f"{one}/watch?prefix=w/", 1)
    assert first == {"revision": start, "set": {}, "deleted": []}
    for body in ({"w/a": "1", "w/b": "2", "x": "0"}, {"w/a": "3"}):
        ask(f"{one}/key", body)
    ask(f"{one}/key/w/b", method="DELETE")
    expected = [
        (start + 1, {"revision": start + 1, "set": {"w/a": "1", "w/b": "2"}, "deleted": []}),
        (start + 2, {"revision": start + 2, "set": {"w/a": "3"}, "deleted": []}),
        (start + 3, {"revision": start + 3, "set": {}, "deleted": ["w/b"]}),
    ]
    assert changes(f"{one}/watch?prefix=w/&after={start}", 3) == expected
    assert changes(f"{other}/watch?prefix=w/&after=0", 2, **{"Last-Event-ID": str(start + 1)}) == expected[1:]


def test_watch_after_a_compacted_revision_gets_status_410(cluster: Served) -> None:
    url = cluster.urls["n1"]
    ask(f"{url}/key", {"c": "1"})
    revision = int(ask(f"{url}/v3/kv/put", {"key": "Yw=="})[1]["header"]["revision"])
    ask(f"{url}/v3/kv/compaction", {"revision": revision})
    status, answer = ask(f"{url}/watch?after={revision - 2}")
    assert (status, answer["code"]) == (410, 11)
    assert changes(f"{url}/watch?prefix=c&after={revision - 1}", 1)[0][0] == revision


@pytest.mark.slow
def test_unread_watch_streams_block_neither_writes_nor_other_watches(cluster: Served) -> None:
    """Each unread stream is sent more data than its socket buffers can hold."""
    url = cluster.urls["n1"]
    with contextlib.ExitStack() as slow:
        for _ in range(20):
            slow.enter_context(urllib.request.urlopen(f"{url}/watch?prefix=slow", timeout=30))
        for turn in range(12):
            assert ask(f"{url}/key", {"slow": str(turn % 10) * 900_000})[0] == 200
        seen: list[Any] = []
        reader = threading.Thread(target=lambda: seen.extend(changes(f"{url}/watch?prefix=fast", 2)))
        reader.start()
        while reader.is_alive():
            assert ask(f"{url}/key", {"fast": "1"})[0] == 200
            reader.join(0.05)
        assert seen[1][1]["set"] == {"fast": "1"}


def test_status_and_member_list_of_every_node_show_all_nodes_with_their_urls(cluster: Served) -> None:
    for id, url in cluster.urls.items():
        status, found = ask(f"{url}/status")
        assert status == 200 and found["me"] == {"id": id, "address": url}
        assert {node["id"]: node["url"] for node in found["nodes"]} == cluster.urls
        assert found["leader"]["id"] in cluster.urls and len(found["followers"]) == 2
        assert 'raftplug_sent_bytes_total{group="default",node="' + id in ask(f"{url}/metrics")[1]
        members = ask(f"{url}/v3/cluster/member/list", {})[1]["members"]
        assert {each["name"]: each["clientURLs"] for each in members} == {k: [v] for k, v in cluster.urls.items()}


@pytest.mark.slow
def test_post_join_adds_a_waiting_node_to_the_cluster(tmp_path: Path) -> None:
    with served(tmp_path) as cluster:
        (port,) = etcd_oracle.free_ports(1)
        first, new = cluster.urls["n1"], f"http://127.0.0.1:{port}"
        cluster.urls["n2"] = new
        cluster.start("n2", join=True)
        assert ask(f"{first}/join", {"id": "n2", "addr": REFUSED}) == (200, None)
        wait_until_ready(new)
        ask(f"{new}/key", {"joined": "yes"})
        assert ask(f"{first}/key/joined") == (200, {"joined": "yes"})
