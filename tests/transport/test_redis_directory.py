"""Compaction keeps the Redis stream of discovery records (the directory) short, without changing what readers see."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgpack
import pytest
import redis

from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.transport.redis import directory
from raftplug.transport.redis.compaction import Compaction
from raftplug.transport.redis.streams import RedisStreams
from support import servers
from support.waiting import wait_until

redis_server = servers.redis_server
KEY = "raftplug:directory"


class Prefix:
    """A running node, and a connection that writes the entries of other processes."""

    def __init__(self, control: Any, node: RedisStreams) -> None:
        self.control, self.node, self.count = control, node, 0
        node.believe(lambda record: "key" not in record)

    def add(self, id: str, ahead_s: int = 0, **more: Any) -> None:
        entry_id = f"{int(time.time() + ahead_s) * 1000}-0" if ahead_s else "*"
        self.control.xadd(KEY, {"r": msgpack.packb({"id": id, "cluster": "c", **more})}, id=entry_id)

    def age(self, announcements: int = 60) -> None:
        for _ in range(announcements):
            self.count += 1
            record = {"id": "live", "cluster": "c", "count": self.count}
            self.node.announce(record)
            wait_until(lambda r=record: r in self.node.directory(), "it is read", lambda: self.node.wait(0.002))
        assert self.node.problems() == []

    def stored(self, id: str) -> list[dict[str, Any]]:
        """The records of a process, as release 0.3.0 reads them: from the first field."""
        firsts = [next(iter(fields.items())) for _, fields in self.control.xrange(KEY)]
        records = [msgpack.unpackb(value) for name, value in firsts if name == b"r"]
        return [record for record in records if record["id"] == id]


@pytest.fixture
def prefix(redis_server: EmbeddedServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Prefix]:
    monkeypatch.setattr(directory, "_READ_S", 0.0)
    url = redis_server.url
    with redis.Redis.from_url(url) as control, closing(RedisStreams(url, own_id="live", cluster=bytes(16))) as node:
        yield Prefix(control, node)


@pytest.mark.slow_cases
def test_compaction_keeps_the_last_record_of_each_process_and_trims_the_rest(prefix: Prefix) -> None:
    prefix.add("killed", ahead_s=-60)
    prefix.add("stopped")
    prefix.add("stopped", gone=True)
    prefix.add("restarted", gone=True)
    prefix.add("restarted")
    for count in range(900):
        prefix.add("foreign", cluster="other", key=7, count=count)
    prefix.age()
    assert prefix.control.xlen(KEY) < 30
    assert prefix.stored("killed")
    assert prefix.stored("stopped")[-1]["gone"]
    assert "gone" not in prefix.stored("restarted")[-1]
    assert prefix.stored("foreign")[-1]["count"] == 899


@pytest.mark.slow
def test_record_copied_by_compaction_expires_ten_minutes_after_its_original(prefix: Prefix) -> None:
    prefix.add("killed", ahead_s=-400)
    prefix.age()
    assert "killed" in {record["id"] for record in prefix.node.directory()}
    prefix.add("later", ahead_s=210)
    prefix.age()
    assert {record["id"] for record in prefix.node.directory()} == {"live", "later"}
    assert not prefix.stored("killed")


@pytest.mark.slow_cases
def test_compaction_keeps_a_nodes_record_for_each_cluster_key(prefix: Prefix) -> None:
    prefix.add("killed")
    prefix.add("killed", key=7)
    prefix.age()
    assert [record.get("key") for record in prefix.stored("killed")] == [None, 7]


@pytest.mark.slow_cases
def test_write_during_compaction_is_not_superseded_and_no_record_is_lost(
    prefix: Prefix, monkeypatch: pytest.MonkeyPatch
) -> None:
    scanned = Compaction.scanned

    def overtaken(*arguments: Any) -> None:
        monkeypatch.setattr(Compaction, "scanned", scanned)
        prefix.add("returns", ahead_s=5, is_back=True)
        scanned(*arguments)

    monkeypatch.setattr(Compaction, "scanned", overtaken)
    prefix.add("killed")
    prefix.add("returns")
    prefix.age()
    assert prefix.stored("killed") and prefix.stored("returns")[-1]["is_back"]
    assert prefix.control.xlen(KEY) < 30


def test_a_wait_ends_when_the_directory_becomes_readable(redis_server: EmbeddedServer) -> None:
    with closing(RedisStreams(redis_server.url, own_id="~c", cluster=bytes(16))) as client:
        assert client.directory() == []
        client.wait(3600)
