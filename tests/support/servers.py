"""Fixtures that start real servers.  If none is installed, `support.suite` skips and counts their tests.

A test file imports the fixtures: `from support import servers`, then `redis_server = servers.redis_server`.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest
import redis

from raftplug.machine.state_machine import StateMachine
from raftplug.node.node import Node
from raftplug.transport.embedded_server import EmbeddedServer
from support.waiting import wait_until


class Sum(StateMachine):
    """Adds integers.  Any query returns the sum."""

    def __init__(self) -> None:
        self.value = 0

    def apply_transition(self, transition: Any) -> int:
        self.value += transition
        return self.value

    def query(self, request: Any) -> int:
        return self.value


class Inside(NamedTuple):
    """The internal components of a running node."""

    loop: Any
    storage: Any
    events: Any
    machines: dict[str, Any]


def inside(node: Node) -> Inside:
    """Return the components that the public API hides.  Only this function needs to know their private names."""
    return Inside(node._loop, node._storage, node._events, node._machines)


VALKEY = "valkey-server"
BINARIES = [pytest.param(VALKEY, id="valkey"), pytest.param("redis-server", id="redis")]
PATIENCE_S = 30.0


@pytest.fixture(params=BINARIES)
def redis_server(request: pytest.FixtureRequest) -> Iterator[EmbeddedServer]:
    """A fresh server.  The test runs once with Valkey and once with Redis."""
    with EmbeddedServer(request.param) as server:
        yield server


@pytest.fixture
def valkey_server() -> Iterator[EmbeddedServer]:
    """A fresh Valkey, or else a Redis, for tests that need only one kind of server."""
    with EmbeddedServer(real=True) as server:
        yield server


@pytest.fixture
def start_server() -> Iterator[Callable[..., EmbeddedServer]]:
    """A function that starts a server with custom options.  All servers stop when the test ends."""
    servers: list[EmbeddedServer] = []

    def start(*arguments: str, binary: str | None = None) -> EmbeddedServer:
        server = EmbeddedServer(binary, arguments, real=True)
        servers.append(server)
        return server.start()

    yield start
    for server in servers:
        server.stop()


class RedisCluster:
    """A Redis Cluster of primaries on loopback; the first has the lowest slots."""

    SLOTS = 16_384

    def __init__(self, parts: list[EmbeddedServer]) -> None:
        self.parts = parts
        self.clients = [redis.Redis.from_url(part.url) for part in parts]
        bounds = [number * self.SLOTS // len(parts) for number in range(len(parts) + 1)]
        for client, low, high in zip(self.clients, bounds, bounds[1:], strict=False):
            client.execute_command("CLUSTER", "ADDSLOTSRANGE", str(low), str(high - 1))
        for part in parts[1:]:
            self.clients[0].execute_command("CLUSTER", "MEET", "127.0.0.1", str(part.port))
        for client in self.clients:
            wait_until(lambda c=client: b"cluster_state:ok" in c.execute_command("CLUSTER", "INFO"), "Redis Cluster")

    @property
    def url(self) -> str:
        return "redis+cluster://" + ",".join(f"127.0.0.1:{part.port}" for part in self.parts)

    def slot(self, key: str) -> int:
        return int(self.clients[0].execute_command("CLUSTER", "KEYSLOT", key))

    def close(self) -> None:
        for client in self.clients:
            client.close()


@pytest.fixture
def start_redis_cluster(start_server: Callable[..., EmbeddedServer]) -> Iterator[Callable[..., RedisCluster]]:
    """A function that starts a Redis Cluster of `count` servers.  All servers stop when the test ends."""
    clusters: list[RedisCluster] = []

    def start(count: int, binary: str | None = None) -> RedisCluster:
        parts = [start_server("--cluster-enabled", "yes", binary=binary) for _ in range(count)]
        clusters.append(RedisCluster(parts))
        return clusters[-1]

    yield start
    for cluster in clusters:
        cluster.close()


class TcpServer:
    """A TCP server that is not Redis.  It responds to any data with `answer`, or never if that is None."""

    def __init__(self, answer: bytes | None) -> None:
        self._answer = answer
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._kept: list[socket.socket] = []
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self._kept.append(connection)
            if self._answer is not None:
                threading.Thread(target=self._reply, args=(connection, self._answer), daemon=True).start()

    def _reply(self, connection: socket.socket, answer: bytes) -> None:
        with contextlib.suppress(OSError):
            if connection.recv(65536):
                connection.sendall(answer)
                connection.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._thread.join()
        for connection in self._kept:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()


@pytest.fixture
def http_server() -> Iterator[TcpServer]:
    """A server that responds to every request with an HTTP error."""
    server = TcpServer(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
    yield server
    server.close()


@pytest.fixture
def silent_server() -> Iterator[TcpServer]:
    """A server that accepts connections and never responds."""
    server = TcpServer(None)
    yield server
    server.close()
