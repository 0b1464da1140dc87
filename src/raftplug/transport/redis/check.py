"""Examines a Redis over a connection of its own: is it usable, which server is it, and what is wrong with it."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import hiredis

from raftplug._base.settings import Settings
from raftplug.errors import TransportError
from raftplug.transport.embedded_server import server_version
from raftplug.transport.redis.connection import Route
from raftplug.transport.redis.errors import ANSWER_S, TOO_OLD, Lost, as_text, connect_text, may_pass, reply_text
from raftplug.transport.redis.stream_ids import START
from raftplug.transport.redis.wire import PARTIAL, READ_BYTES, pack

# Error replies that may end without an operator: they are problems, and the server is usable.
_PASSING: Final = frozenset(
    ("OOM", "READONLY", "LOADING", "MISCONF", "NOREPLICAS", "MASTERDOWN", "CLUSTERDOWN", "ASK", "BUSY", "TRYAGAIN")
)
_PINGS: Final = 5
# Parts of the errors of a command that is permitted, about a key that is absent or elsewhere.
_ABOUT_THE_KEY: Final = re.compile(r"^(NOGROUP|MOVED|ASK) |no such key|key to exist")
_BLOCK_MS: Final = 100
_SLOW_FAILOVER: Final = "a failover takes an election timeout"


class Missing(NamedTuple):
    """Optional commands that a server refuses, and what their absence costs."""

    feature: str
    commands: list[str]
    cost: str


# The name of each command, then its arguments.
_OPTIONAL: Final = (
    Missing(
        "queued reads",
        [
            "XREADGROUP: GROUP g c BLOCK 1 NOACK STREAMS KEY >",
            "XGROUP CREATE: KEY g 0",
            "XGROUP DESTROY: KEY g",
            "XINFO GROUPS: KEY",
        ],
        "requests to a distant server take up to half as long again",
    ),
    Missing("quick failover", ["SUBSCRIBE: KEY", "PUBSUB NUMSUB: KEY"], _SLOW_FAILOVER),
)
_OF_A_CLUSTER: Final = (
    Missing("slot migration", ["ASKING:"], "messages pause while the slot of their inbox moves"),
    Missing("server list", ["CLUSTER NODES:"], "only the servers in the URL and in redirects are known"),
)


def examine(route: Route, streams: Sequence[bytes], unused: bytes, ttl_s: int) -> dict[str, Any]:
    """Try every command of the transport.  Blocks, for up to three seconds at each step.

    Args:
        route: to the server.
        streams: keys of the transport, the inbox first; they are only read.
        unused: the key of a stream that does not exist: XADD with NOMKSTREAM, XREAD and EXPIRE change nothing there.
        ttl_s: the time to live that the transport gives its keys, seconds.

    Returns: the same as `RedisStreams.check`.

    Raises:
        TransportError: the server is not usable; one line with the reason and the remedy.  Its `may_pass` says whether
            waiting may help.
    """
    found: dict[str, Any] = _on_any_server(route, lambda server: server.run(streams, unused, ttl_s))
    return found


def missing_commands(route: Route, prefix: str) -> list[Missing]:
    """Try the optional commands on a key that does not exist.  Each gets a connection, since a proxy may close it."""
    unused = f"{prefix}:{{~check}}:inbox".encode()

    def passes(test: Callable[..., bool], *arguments: Any) -> bool:
        try:
            return bool(_on_any_server(route, lambda server: test(server, unused, *arguments)))
        except TransportError:
            return False

    found = []
    for each in (*_OPTIONAL, *(_OF_A_CLUSTER if route.clustered else ())):
        if refused := [text.partition(":")[0] for text in each.commands if not passes(_Examination.permits, text)]:
            # A server that refuses the command does not say whether it would permit the channel.
            named = [f"{name} to the channels &{prefix}:*" if name == "SUBSCRIBE" else name for name in refused]
            found.append(each._replace(commands=named))
    if not passes(_Examination.blocks):
        found.append(Missing("blocking reads", ["XREAD BLOCK"], "every process polls the server without a pause"))
    size = Settings().max_transition_bytes
    if not passes(_Examination.permits, "XADD: KEY NOMKSTREAM * f " + "x" * size):
        found.append(Missing("large frames", [f"XADD of {size} bytes"], "max_transition_bytes must be lowered"))
    if not route.is_resp3:
        found.append(Missing("RESP3", ["HELLO 3 (the URL has protocol=2)"], _SLOW_FAILOVER))
    return found


def _on_any_server(route: Route, work: Callable[[_Examination], Any]) -> Any:
    texts = []
    for address in route.candidates():
        try:
            connection = route.connect(address)
            try:
                connection._sock.settimeout(ANSWER_S)
                return work(_Examination(route, address, connection._sock))
            finally:
                connection.disconnect()
        except Lost as error:
            texts.append(f"redis {address}: {error}")
        except (OSError, hiredis.HiredisError) as error:
            texts.append(f"redis {address}: {connect_text(error, route.has_password)}")
    refusal = TransportError("; ".join(texts[:3]))
    refusal.may_pass = any(map(may_pass, texts))
    raise refusal


class _Examination:
    def __init__(self, route: Route, address: str, socket: Any) -> None:
        self._route = route
        self._address = address
        self._socket = socket
        self._reader = hiredis.Reader(notEnoughData=PARTIAL)

    def run(self, streams: Sequence[bytes], unused: bytes, ttl_s: int) -> dict[str, Any]:
        times, problems = [], []
        for _ in range(_PINGS):
            before = time.perf_counter()
            self._problem_of(streams[0], self._ask(b"PING"))
            times.append(time.perf_counter() - before)
        info = self._ask(b"INFO", b"server")
        server = server_version(info) if isinstance(info, bytes) else ""
        if re.match(r"redis ([1-5]|6\.[01])\.", server):
            raise Lost(f"{TOO_OLD}; this is {server}")
        for key in streams:
            self._problem_of(key, self._ask(b"XINFO", b"STREAM", key))
        for words in (
            (b"XADD", unused, b"NOMKSTREAM", b"*", b"o", b""),
            (b"XREAD", b"COUNT", b"1", b"STREAMS", unused, START),
            (b"EXPIRE", unused, b"%d" % ttl_s),
        ):
            problem = self._problem_of(unused, self._ask(*words))
            if problem and problem not in problems:
                problems.append(problem)
        config = self._ask(b"CONFIG", b"GET", b"maxmemory-policy")
        if isinstance(config, dict):
            config = [word for pair in config.items() for word in pair]
        policy = as_text(config[1]) if isinstance(config, list) and len(config) == 2 else None
        return {
            "reachable": True,
            "latency_ms": round(sorted(times)[len(times) // 2] * 1000, 3),
            "server": server or None,
            "maxmemory_policy": policy,
            "problems": problems,
        }

    def permits(self, unused: bytes, command: str) -> bool:
        reply = self._ask(*command.replace(":", "").encode().replace(b"KEY", unused).split())
        return not isinstance(reply, hiredis.ReplyError) or bool(_ABOUT_THE_KEY.search(str(reply)))

    def blocks(self, unused: bytes) -> bool:
        before = time.monotonic()
        is_permitted = self.permits(unused, f"XREAD: BLOCK {_BLOCK_MS} STREAMS KEY 0")
        return is_permitted and (self._route.clustered or time.monotonic() - before >= _BLOCK_MS / 2000)

    def _ask(self, *words: bytes) -> Any:
        self._socket.sendall(pack(*words))
        while (reply := self._reader.gets()) is PARTIAL:
            data = self._socket.recv(READ_BYTES)
            if not data:
                raise Lost("the server closed the connection: is that a Redis?")
            self._reader.feed(data)
        return reply

    def _problem_of(self, key: bytes, reply: Any) -> str | None:
        """Return the text of an error reply that may pass, None for a good reply.

        Raises:
            TransportError: the error lasts until an operator acts.
        """
        if not isinstance(reply, hiredis.ReplyError):
            return None
        text = str(reply)
        word = text.partition(" ")[0]
        if "no such key" in text or (self._route.clustered and word in ("MOVED", "ASK")):
            return None
        if "max number of clients" in text:
            raise Lost(reply_text(text))
        line = f"redis {self._address}: {reply_text(text, key)}"
        if word in _PASSING:
            return line
        raise TransportError(line)
