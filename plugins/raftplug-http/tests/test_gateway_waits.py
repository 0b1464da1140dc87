"""Tests for the etcd gateway's locks, elections and multi-request watch streams, mostly on one shared node."""

import asyncio
import json
from contextlib import closing
from http.client import HTTPConnection
from urllib.request import urlopen

import pytest
from etcd_oracle import b64
from raftplug_http.answers import data_of
from raftplug_http.gateway import Gateway
from raftplug_kv import AsyncKV, Machine
from raftplug_kv.errors import InvalidRequest
from raftplug_kv.etcd.watches import Watches
from served import ask, served
from starlette.requests import Request

from raftplug.testing import VirtualCluster
from support.waiting import wait_until


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with served(tmp_path_factory.mktemp("node")) as cluster:
        yield cluster.urls["n1"]


def post(url, path, **body):
    return ask(f"{url}/v3/{path}", body)[1]


def wait_for_contenders(url, count):
    wait_until(lambda: post(url, "kv/range", key=b64(b"l/"), range_end=b64(b"l0"))["count"] == str(count), "the queue")


def contend(url, lease):
    post(url, "lease/grant", ID=lease, TTL=500)
    connection = HTTPConnection(url.removeprefix("http://"), timeout=60)
    connection.request("POST", "/v3/lock/lock", json.dumps({"name": b64(b"l"), "lease": lease}))
    wait_for_contenders(url, lease + 1)
    return closing(connection)


def test_unlock_skips_waiters_that_disconnected_or_lost_their_lease(url):
    key = post(url, "lock/lock", name=b64(b"l"))["key"]
    with contend(url, 1) as gone, contend(url, 2) as expired, contend(url, 3) as last:
        gone.close()
        post(url, "lease/revoke", ID=2)
        wait_for_contenders(url, 2)
        released = post(url, "lock/unlock", key=key)["header"]["revision"]
        assert json.load(expired.getresponse())["error"] == "mutex: session is expired"
        won = json.load(last.getresponse())
        assert (won["key"], won["header"]["revision"]) == (b64(b"l/3"), released)


def test_election_observe_streams_each_new_leader_and_proclaimed_value(url):
    name, values = b64(b"e"), [b64(each) for each in (b"1", b"2", b"3")]
    assert post(url, "election/leader", name=name)["error"] == "election: no leader"
    leader = post(url, "election/campaign", name=name, value=values[0])["leader"]
    with urlopen(f"{url}/v3/election/observe", json.dumps({"name": name}).encode(), 60) as stream:
        lines = [stream.readline()]
        post(url, "election/proclaim", leader=leader, value=values[1])
        post(url, "election/resign", leader=leader)
        assert post(url, "election/proclaim", leader=leader)["error"] == "election: not leader"
        post(url, "election/campaign", name=name, value=values[2])
        lines += [stream.readline(), stream.readline()]
    assert [json.loads(each)["result"]["kv"]["value"] for each in lines] == values


def test_watch_body_may_create_several_watches_and_progress_notify_applies_per_watch(url, monkeypatch):
    monkeypatch.setattr(Watches, "progress_s", 0.05)
    revision = post(url, "kv/put", key="YQ==", value=b64(bytes(1536 << 10)))["header"]["revision"]
    requests = [{"create_request": {"key": "Yg==", "watch_id": id, "progress_notify": id == 8}} for id in (7, 8)]
    with urlopen(f"{url}/v3/watch", "\n".join(map(json.dumps, requests)).encode(), 60) as stream:
        results = [json.loads(stream.readline())["result"] for _ in range(4)]
    assert [each["watch_id"] for each in results] == ["7", "8", "8", "8"]
    assert results[3].keys() == {"header", "watch_id"} and results[3]["header"]["revision"] == revision


@pytest.mark.parametrize("parts", [[], [b'{"key": "YQ=="}']])
def test_data_of_rejects_a_body_if_the_client_disconnects_before_its_end(parts):
    messages = iter([*({"body": each, "more_body": True} for each in parts), {"type": "http.disconnect"}])
    with pytest.raises(InvalidRequest, match="before the end"):
        asyncio.run(data_of(lambda: asyncio.sleep(0, next(messages))))


@pytest.mark.slow_cases
@pytest.mark.parametrize("op", ["lock", "campaign"])
def test_lock_or_campaign_is_released_if_the_client_disconnects_as_it_is_granted(op, monkeypatch):
    async def run():
        async def response(*_, **__):
            messages.put_nowait({"type": "http.disconnect"})
            await asyncio.sleep(0)
            return {}

        gateway, messages = Gateway(cluster.nodes["n1"], "default", None), asyncio.Queue()
        monkeypatch.setattr(gateway._backend, "response", response)
        messages.put_nowait({"body": b'{"name": "bA=="}'})
        await gateway._elect(op, Request({"type": "http"}, messages.get))
        await asyncio.sleep(5)
        assert not [*await AsyncKV(cluster.client, 60).prefix(b"l/")]

    with VirtualCluster(Machine) as cluster:
        cluster.run(run())
