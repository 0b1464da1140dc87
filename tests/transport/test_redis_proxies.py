"""A Redis behind a proxy that sends only new connections elsewhere, and a Redis that cannot be reached."""

import contextlib
import itertools
import re
import socket
import ssl
import threading

import pytest

from raftplug.errors import TransportError
from raftplug.transport.redis import connections, dispatch, errors
from raftplug.transport.redis.streams import RedisStreams
from support import shapes
from support.ports import REFUSED
from support.waiting import wait_until

pytestmark = pytest.mark.server


class Proxy(contextlib.ExitStack):
    """Sends each new connection to the next port of its `route`, and closes it if that is None.

    `rewrite` may change the server's replies.
    """

    def __init__(self, *ports):
        super().__init__()
        self.route(*ports)
        self.accepted, self.rewrite = 0, bytes
        self._listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.port = self._listener.getsockname()[1]
        self.url = f"redis://127.0.0.1:{self.port}"
        self._sockets = []
        (thread := threading.Thread(target=self._accept)).start()
        self.callback(self.disconnect)
        self.callback(thread.join)
        self.callback(self._listener.shutdown, socket.SHUT_RDWR)

    def route(self, *ports):
        self._ports = itertools.cycle(ports)

    def disconnect(self):
        for each in self._sockets:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                self.accepted += 1
                if (port := next(self._ports)) is None:
                    near.close()
                    continue
                far = socket.create_connection(("127.0.0.1", port))
                self._sockets += [near, far]
                for arguments in (near, far, bytes), (far, near, lambda reply: self.rewrite(reply)):
                    threading.Thread(target=self._copy, args=arguments, daemon=True).start()

    def _copy(self, source, sink, change):
        with source, contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(change(data))
            sink.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def shape(tmp_path):
    with shapes.Single(tmp_path) as shape:
        yield shape


@pytest.fixture
def settled_at_once(monkeypatch):
    for module in (connections, dispatch):
        monkeypatch.setattr(module, "SETTLE_S", 0)


def opened(url, id="n1"):
    return contextlib.closing(RedisStreams(url, own_id=id, cluster=bytes(16)))


def until(condition, streams):
    """Keep sending frames to the transport's own inbox until the condition holds."""

    def step():
        streams.send_message("n1", b"frame")
        streams.flush()
        streams.wait(0.01)

    wait_until(condition, "it happens", step)


def has_inbox(server):
    return any(b"inbox" in key for key in server.ask("KEYS", "*"))


def roles(streams):
    links = streams._connections._links()
    return sorted(link.wire.greeting("role") for link in links if link.wire)


def test_transport_that_writes_to_the_primary_but_reads_from_a_replica_reconnects(shape, settled_at_once, caplog):
    replica = shape.server(f"replicaof 127.0.0.1 {shape.primary.port}")
    wait_until(lambda: "master_link_status:up" in replica.says("INFO"), "the replica follows")
    with Proxy(shape.primary.port) as proxy, opened(proxy.url) as streams:
        until(streams.receive_messages, streams)
        proxy.route(replica.port)
        (reader,) = re.findall(r"(?m)^id=(\d+) .* cmd=xread", shape.primary.ask("CLIENT", "LIST").decode())
        shape.primary.ask("CLIENT", "KILL", "ID", reader)
        until(lambda: "another server is the primary now" in caplog.text, streams)
        proxy.route(shape.primary.port)
        until(lambda: roles(streams) == ["master", "master"], streams)
        shape.primary.ask("CLIENT", "KILL", "TYPE", "replica")
        replica.kill()
        streams.receive_messages()
        until(streams.receive_messages, streams)


@pytest.mark.parametrize("reply", ["NOREPLICAS", "ERR READONLY"])
def test_transport_leaves_a_former_primary_that_refuses_writes(shape, settled_at_once, reply):
    former, successor = shape.primary, shape.server()
    with Proxy(former.port) as proxy, opened(proxy.url) as streams:
        until(lambda: has_inbox(former), streams)
        proxy.route(successor.port)
        proxy.rewrite = lambda data: data.replace(b"-NOREPLICAS", f"-{reply}".encode())
        former.ask("CONFIG", "SET", "min-replicas-to-write", 1)
        until(lambda: has_inbox(successor), streams)


def test_young_connections_to_a_primary_that_lacks_its_replicas_are_kept(shape, monkeypatch):
    monkeypatch.setattr(dispatch, "SETTLE_S", 3600)
    with Proxy(shape.primary.port) as proxy, opened(proxy.url) as streams:
        until(streams.receive_messages, streams)
        wires = [link.wire for link in streams._connections._links()]
        shape.primary.ask("CONFIG", "SET", "min-replicas-to-write", 1)
        until(lambda: "too few replicas" in str(streams.problems()), streams)
        assert [link.wire for link in streams._connections._links()] == wires


def test_redis_cluster_keeps_its_connections_to_a_shard_that_lacks_its_replicas(tmp_path, settled_at_once):
    with shapes.Cluster(tmp_path) as shape, opened(shape.url) as streams:
        until(streams.receive_messages, streams)
        reader = streams._connections.reader.wire
        for server in shape.servers:
            server.ask("CONFIG", "SET", "min-replicas-to-write", 5)
        until(lambda: "too few replicas" in str(streams.problems()), streams)
        assert streams._connections.reader.wire is reader


@pytest.mark.parametrize("close", [ssl.SSLEOFError(), ConnectionResetError(), BrokenPipeError()])
def test_tls_close_that_overtakes_its_alert_names_the_client_certificate_first(close):
    text = errors.connect_text(close, has_password=False, is_tls=True)
    assert text.index("client certificate") < text.index("connection limit")


def test_tls_server_at_its_connection_limit_is_reported_with_that_limit(tmp_path):
    with shapes.Single(tmp_path, "tls") as shape, opened(shape.url) as streams:
        shape.primary.ask("CONFIG", "SET", "maxclients", 1)
        with pytest.raises(TransportError, match="connection limit") as caught:
            streams.check()
    assert caught.value.may_pass and "rediss://" not in str(caught.value).partition(": ")[2]


@pytest.mark.slow
def test_unreachable_primary_that_the_sentinels_name_is_reported_with_its_address(tmp_path):
    with shapes.Sentinel(tmp_path) as shape, opened(shape.url) as streams:
        for sentinel in shape.sentinels:
            sentinel.ask("SENTINEL", "REMOVE", "main")
            sentinel.ask("SENTINEL", "MONITOR", "main", *REFUSED.split(":"), 2)
        with pytest.raises(TransportError, match=f"the sentinels name {REFUSED}"):
            streams.check()


@pytest.mark.parametrize(("id", "longest_s"), [("~idle", 2.0), ("n1", 0.2)], ids=["client", "node"])
def test_only_an_idle_client_reconnects_ever_more_slowly_and_a_frame_ends_that(id, longest_s):
    with Proxy(None) as proxy, opened(proxy.url, id) as streams:
        now, reader = 0.0, streams._connections.reader
        streams._clock = lambda: now
        pauses = []
        for _ in range(60):
            now = reader.retry_at
            wait_until(lambda: reader.retry_at > now, "an attempt has failed", lambda: streams.wait(0))  # noqa: B023
            pauses.append(reader.retry_at - now)
        assert pauses == pytest.approx(sorted(pauses)) and pauses[-1] == pytest.approx(longest_s)
        streams.send_message("n2", b"frame")
        assert reader.retry_at <= now + 0.2
