"""Sentinel, Redis Cluster, DNS names, a program's own client, and fakeredis.  redis_matrix.py runs every shape."""

import contextlib
import logging
import socket
import threading
from pathlib import Path

import fakeredis
import pytest
import redis
import redis.asyncio

from raftplug import Client
from raftplug.errors import InvalidArgument, TransportError
from raftplug.transport.redis.routes import route
from raftplug.transport.redis.streams import RedisStreams
from raftplug.transport.servers import transport_url
from support import servers, shapes
from support.failovers import fail_over_under_load, node_on
from support.ports import REFUSED
from support.waiting import wait_until

pytestmark = pytest.mark.server
INBOX = "raftplug:{0000000000000000/n1}:inbox"
MOVED = "another server is the primary now"


def opened(url, id="n1"):
    return contextlib.closing(RedisStreams(url, own_id=id, cluster=bytes(16)))


def carries(given, directory):
    with node_on(given, directory, "n1", ["n1"]) as node, Client(**node.client_options()) as client:
        assert client.propose(2, timeout=60) == 2


def until(condition, *ends):
    return wait_until(condition, "it happens", lambda: [each.wait(0.01) for each in ends])


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "access"), [(shapes.Sentinel, "tls"), (shapes.Cluster, "acl")])
def test_redis_failover_under_load_neither_loses_nor_repeats_a_write(kind, access, tmp_path):
    fail_over_under_load(kind, tmp_path, access)


def test_the_tested_acls_are_the_documented_ones():
    page = (Path(__file__).parents[2] / "docs" / "redis.md").read_text()
    assert "-@all +xadd" in shapes.ACL
    assert shapes.SENTINEL_ACL in page


@pytest.mark.slow
def test_transport_follows_the_sentinel_majority_even_if_the_old_primary_still_answers(tmp_path, caplog):
    with shapes.Sentinel(tmp_path, "acl") as shape, opened(shape.url) as streams:
        until(lambda: "db3" in shape.primary.says("INFO"), streams)
        successor = shape.server()
        for sentinel in shape.sentinels[1:]:
            sentinel.ask("SENTINEL", "REMOVE", "main")
            sentinel.ask("SENTINEL", "MONITOR", "main", "127.0.0.1", successor.port, 2)
        until(lambda: "db3" in successor.says("INFO"), streams)
        assert caplog.messages == [f"n1: redis main: lost the connection to 127.0.0.1:{shape.primary.port}: {MOVED}"]
        with opened(shape.url + "x") as wrong, pytest.raises(TransportError, match="sentinel_password") as caught:
            wrong.check()
        assert not caught.value.may_pass
        hosts = [("127.0.0.1", each.port) for each in shape.sentinels]
        own = redis.Sentinel(hosts, sentinel_kwargs={"password": "w4tch"}, password="s3cret", decode_responses=True)
        carries(own.master_for("main"), tmp_path)


@pytest.mark.slow
def test_transport_follows_a_dns_change_even_if_the_old_server_still_answers(tmp_path, monkeypatch, caplog):
    resolve = socket.getaddrinfo
    with shapes.Single(tmp_path) as shape:
        named = shape.primary
        monkeypatch.setattr(
            socket,
            "getaddrinfo",
            lambda host, port, *more: resolve("127.0.0.1", named.port if host == "redis.test" else port, *more),
        )
        with opened("redis://redis.test") as streams:
            until(lambda: named.ask("EXISTS", INBOX), streams)
            caplog.set_level(logging.INFO, "raftplug")
            named = shape.server()
            until(lambda: named.ask("EXISTS", INBOX), streams)
        assert [text.partition(" after ")[0] for text in caplog.messages] == [
            f"n1: redis redis.test:6379: lost the connection to 127.0.0.1:{shape.primary.port}: {MOVED}",
            f"n1: redis redis.test:6379: reconnected to 127.0.0.1:{named.port}",
        ]


@pytest.mark.slow
def test_a_redis_cluster_is_usable_with_a_dead_seed_and_a_migrating_slot(tmp_path):
    with shapes.Cluster(tmp_path, "acl") as shape:
        url = shape.url.replace("@", f"@{REFUSED},")
        assert route(url).survey() == {("127.0.0.1", each.port) for each in shape.servers}
        with opened(url) as receiver, opened(url, "n2") as sender:
            assert receiver.check()["reachable"]
            [source] = until(lambda: [each for each in shape.servers if each.says("EXISTS", INBOX) == "1"], receiver)
            target = next(each for each in shape.servers if each is not source)
            slot = source.ask("CLUSTER", "KEYSLOT", INBOX)
            target.ask("CLUSTER", "SETSLOT", slot, "IMPORTING", source.ask("CLUSTER", "MYID"))
            source.ask("CLUSTER", "SETSLOT", slot, "MIGRATING", target.ask("CLUSTER", "MYID"))
            source.ask("MIGRATE", "127.0.0.1", target.port, INBOX, 0, 10_000, "AUTH", "s3cret")
            frames = [b"first", bytes(150_000), b"last"]
            for frame in frames:
                sender.send_message("n1", frame)
            until(lambda: len(receiver.messages) >= 3, sender, receiver)
            assert receiver.receive_messages() == frames
        with redis.RedisCluster("127.0.0.1", shape.primary.port, password="s3cret") as own:
            carries(own, tmp_path)


@pytest.mark.parametrize(("named", "address"), [("::1:7", "[::1]:7"), (":7", "seed:7"), ("?:7", "seed:1")])
def test_moved_redirect_is_parsed_with_an_ipv6_empty_or_unknown_host(named, address):
    found = route("redis+cluster://seed:1")
    found.redirect(b"key", f"MOVED 5 {named}")
    assert found.address(b"key") == address


@pytest.mark.slow
def test_the_credential_provider_of_a_pool_is_asked_for_each_connection(tmp_path):
    class Provider(redis.CredentialProvider):
        def get_credentials(self):
            return "raftplug", passwords[0]

    passwords = []
    with shapes.Single(tmp_path, "acl") as shape:
        pool = redis.ConnectionPool(
            host="127.0.0.1", port=shape.primary.port, db=1, credential_provider=Provider(), max_connections=1
        )
        with pytest.raises(TransportError, match="IndexError"):
            carries(pool, tmp_path / "failed")
        passwords = ["us3r"]
        with node_on(pool, tmp_path, "n1", ["n1"]), Client(redis.Redis(connection_pool=pool)) as client:
            assert client.propose(1, timeout=60) == 1
            passwords = ["next"]
            shape.primary.ask("ACL", "SETUSER", "raftplug", "resetpass", ">next")
            shape.primary.ask("CLIENT", "KILL", "USER", "raftplug")
            assert client.propose(1, timeout=60) == 2


def test_asyncio_redis_client_is_refused():
    with pytest.raises(InvalidArgument, match=r"synchronous.*not redis\.asyncio"):
        transport_url(redis.asyncio.Redis(), None, None)


@pytest.mark.parametrize("info", [b"$22\r\nredis_version:6.0.16\r\n\r\n", b"-NOPERM\r\n"])
def test_redis_6_0_is_refused_with_the_required_version(info):
    replies = b"+PONG\r\n" * 5 + info + b"-ERR no such key\r\n" * 2 + b"-ERR Invalid stream ID specified as stream\r\n"
    with (
        contextlib.closing(servers.TcpServer(replies)) as old,
        opened(f"redis://127.0.0.1:{old.port}?protocol=2") as streams,
        pytest.raises(TransportError, match=r"needs Redis 6\.2") as caught,
    ):
        streams.check()
    assert not caught.value.may_pass


@pytest.mark.slow_cases
@pytest.mark.parametrize("options", [{"protocol": 3}, {"protocol": 2, "decode_responses": True}])
def test_cluster_runs_on_fakeredis_and_survives_a_flush_and_an_outage(options, tmp_path):
    carries(fakeredis.FakeRedis(**options), tmp_path / "own server")
    server = fakeredis.FakeServer()
    fake = fakeredis.FakeRedis(server=server, **options)
    with node_on(fake, tmp_path, "n1", ["n1"]) as node, Client(fake) as client:
        assert client.propose(1, timeout=60) == 1
        fake.flushall()
        assert client.propose(1, timeout=60) == 2
        server.connected = False
        wait_until(lambda: "redis" in str(node.status()["problems"]), "the outage is reported")
        server.connected = True
        assert client.propose(1, timeout=60) == 3


@pytest.mark.slow
def test_cluster_runs_on_the_tcp_server_of_fakeredis(tmp_path):
    with fakeredis.TcpFakeServer(("127.0.0.1", 0)) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            carries(f"redis://127.0.0.1:{server.server_address[1]}", tmp_path)
        finally:
            server.shutdown()
