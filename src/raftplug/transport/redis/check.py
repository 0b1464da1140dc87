"""Checks that a Redis server is usable, over dedicated blocking connections and without modifying any key.

`examine` tries the commands that the transport requires.  It runs before a node starts, and in `raftplug doctor`.  It
distinguishes errors that only an operator can fix, such as a missing ACL permission, from errors that may be temporary,
such as a full server.  `missing_commands` tries the optional commands, so that `raftplug doctor` can explain the cost
of running without them.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import hiredis

from raftplug.base.settings import Settings
from raftplug.errors import TransportError
from raftplug.transport.embedded_server import server_version
from raftplug.transport.redis.errors import (
    TIMED_OUT,
    TOO_OLD,
    Lost,
    as_text,
    at_server,
    connect_text,
    may_pass,
    reply_text,
)
from raftplug.transport.redis.routes import Route
from raftplug.transport.redis.stream_ids import START, TTL_S
from raftplug.transport.redis.wire import PARTIAL, READ_BYTES, pack

# Error replies that may clear up without an operator.  They are reported as problems, but the server counts as usable.
_TRANSIENT: Final = frozenset(
    ("OOM", "READONLY", "LOADING", "MISCONF", "NOREPLICAS", "MASTERDOWN", "CLUSTERDOWN", "ASK", "BUSY", "TRYAGAIN")
)
_PINGS: Final = 5
# Matches errors about a key that is missing or on another server.  Such an error shows that the command is permitted.
_ABOUT_THE_KEY: Final = re.compile(r"^(NOGROUP|MOVED|ASK) |no such key|key to exist")
_BLOCK_MS: Final = 100
_RUN_ID: Final = re.compile(rb"^run_id:(\w+)", re.MULTILINE)
_BEFORE_6_2: Final = re.compile(r"redis ([1-5]|6\.[01])\.")
_MAX_REPORTED_SERVERS: Final = 3
_SLOW_FAILOVER: Final = "a failover takes an election timeout"


class Missing(NamedTuple):
    """An optional feature that is unavailable because the server refuses its commands.

    Attributes:
        feature: the name of the feature.
        commands: the commands that the server refuses.
        cost: the consequence of running without the feature.
    """

    feature: str
    commands: list[str]
    cost: str


# Each command is written as NAME: ARGUMENTS.  KEY stands for a key that does not exist.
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
_OPTIONAL_IN_CLUSTER: Final = (
    Missing("slot migration", ["ASKING:"], "messages pause while the slot of their inbox moves"),
    Missing("server list", ["CLUSTER NODES:"], "only the servers in the URL and in redirects are known"),
)


def examine(route: Route, streams: Sequence[bytes], absent_key: bytes) -> dict[str, Any]:
    """Try every command that the transport requires.  Each step may block for up to three seconds.

    Args:
        route: provides the server's address and connects to it.
        streams: the transport's stream keys, with the inbox first.  They are only read.
        absent_key: a key that does not exist, so that XADD with NOMKSTREAM and EXPIRE change nothing.

    Returns: the same dict as `RedisStreams.check`.

    Raises:
        TransportError: the server is unusable.  The one-line message gives the cause and the fix, and `may_pass` says
            whether the error may be temporary.
    """
    found: dict[str, Any] = _on_any_server(route, lambda server: server.run(streams, absent_key))
    return found


def missing_commands(route: Route, prefix: str) -> list[Missing]:
    """Return the optional features that the server does not allow.

    Each command is tried on a separate connection, since a proxy may refuse a command by closing the connection.
    """
    absent_key = f"{prefix}:{{~check}}:inbox".encode()

    def passes(test: Callable[..., bool], *arguments: Any) -> bool:
        try:
            return bool(_on_any_server(route, lambda server: test(server, absent_key, *arguments)))
        except TransportError:
            return False

    found = []
    features = _OPTIONAL + _OPTIONAL_IN_CLUSTER if route.clustered else _OPTIONAL
    for feature in features:
        refused = [text.partition(":")[0] for text in feature.commands if not passes(_Examination.permits, text)]
        if refused:
            # SUBSCRIBE also needs ACL access to the channels.  Mention that too, since the command's refusal hides it.
            named = [f"{name} to the channels &{prefix}:*" if name == "SUBSCRIBE" else name for name in refused]
            found.append(feature._replace(commands=named))
    if not passes(_Examination.blocks):
        found.append(Missing("blocking reads", ["XREAD BLOCK"], "every process polls the server without a pause"))
    size = Settings().max_transition_bytes
    if not passes(_Examination.permits, "XADD: KEY NOMKSTREAM * f " + "x" * size):
        found.append(Missing("large frames", [f"XADD of {size} bytes"], "max_transition_bytes must be lowered"))
    if not route.is_resp3:
        found.append(Missing("RESP3", ["HELLO 3 (the URL has protocol=2)"], _SLOW_FAILOVER))
    return found


def _on_any_server(route: Route, work: Callable[[_Examination], Any]) -> Any:
    """Run `work` on the first server that answers, and return its result.  Raises TransportError if none answers.

    After a timeout, retry for as long as the server may just have a high latency (see timeouts.py).
    """
    while True:
        try:
            return _on_first_server(route, work)
        except TransportError as error:
            if TIMED_OUT not in str(error) or not route.timeouts.may_be_distant():
                raise


def _on_first_server(route: Route, work: Callable[[_Examination], Any]) -> Any:
    """Try each candidate server once, and return the result of `work` on the first one that answers."""
    texts = []
    for address in route.candidates():
        try:
            connection = route.connect(address)
            try:
                connection._sock.settimeout(route.answer_s)
                return work(_Examination(route, address, connection._sock))
            finally:
                connection.disconnect()
        except Lost as error:
            texts.append(at_server(address, str(error)))
        except (OSError, hiredis.HiredisError) as error:
            texts.append(at_server(address, connect_text(error, route.has_password)))
    refusal = TransportError("; ".join(texts[:_MAX_REPORTED_SERVERS]))
    refusal.may_pass = any(map(may_pass, texts))
    raise refusal


class _Examination:
    """Runs the checks against one server, sending one command at a time over a blocking socket."""

    def __init__(self, route: Route, address: str, socket: Any) -> None:
        self._route = route
        self._address = address
        self._socket = socket
        self._reader = hiredis.Reader(notEnoughData=PARTIAL)

    def run(self, streams: Sequence[bytes], absent_key: bytes) -> dict[str, Any]:
        """Try every required command, and return the result dict for `examine`."""
        latency_s = self._median_latency_s(streams[0])
        info = self._call(b"INFO", b"server")
        server = server_version(info) if isinstance(info, bytes) else ""  # The ACL may forbid INFO.
        if _BEFORE_6_2.match(server):
            raise Lost(f"{TOO_OLD}; this is {server}")
        for key in streams:  # This raises if another program uses the key, or the user may not read it.
            self._check_reply(key, self._call(b"XINFO", b"STREAM", key))
        problems = []
        for words in (
            (b"XADD", absent_key, b"NOMKSTREAM", b"*", b"o", b""),
            (b"XREAD", b"COUNT", b"1", b"STREAMS", absent_key, START),
            (b"EXPIRE", absent_key, b"%d" % TTL_S),
        ):
            problem = self._check_reply(absent_key, self._call(*words))
            if problem and problem not in problems:
                problems.append(problem)
        return {
            "reachable": True,
            "latency_ms": round(latency_s * 1000, 3),
            "server": server or None,
            "run_id": found[1] if isinstance(info, bytes) and (found := _RUN_ID.search(info)) else None,
            "maxmemory_policy": self._maxmemory_policy(),
            "problems": problems,
        }

    def permits(self, absent_key: bytes, command: str) -> bool:
        """Return whether the server permits `command`, written as "NAME: ARGUMENTS" with KEY for `absent_key`."""
        words = command.replace(":", "").encode().replace(b"KEY", absent_key).split()
        reply = self._call(*words)
        return not isinstance(reply, hiredis.ReplyError) or bool(_ABOUT_THE_KEY.search(str(reply)))

    def blocks(self, absent_key: bytes) -> bool:
        """Return whether XREAD BLOCK is permitted and actually blocks."""
        began = time.monotonic()
        is_permitted = self.permits(absent_key, f"XREAD: BLOCK {_BLOCK_MS} STREAMS KEY 0")
        has_waited = (time.monotonic() - began) * 1000 >= _BLOCK_MS / 2
        return is_permitted and (has_waited or self._route.clustered)  # A Redis Cluster may redirect at once.

    def _median_latency_s(self, key: bytes) -> float:
        times = []
        for _ in range(_PINGS):
            began = time.perf_counter()
            self._check_reply(key, self._call(b"PING"))
            times.append(time.perf_counter() - began)
        return sorted(times)[_PINGS // 2]

    def _maxmemory_policy(self) -> str | None:
        """Return the server's eviction policy, or None if the server does not reveal it."""
        reply = self._call(b"CONFIG", b"GET", b"maxmemory-policy")
        if isinstance(reply, dict):  # RESP3 has a map where RESP2 has a flat list.
            reply = [word for pair in reply.items() for word in pair]
        return as_text(reply[1]) if isinstance(reply, list) and len(reply) == 2 else None

    def _call(self, *words: bytes) -> Any:
        self._socket.sendall(pack(*words))
        while (reply := self._reader.gets()) is PARTIAL:
            data = self._socket.recv(READ_BYTES)
            if not data:
                raise Lost("the server closed the connection: is that a Redis?")
            self._reader.feed(data)
        return reply

    def _check_reply(self, key: bytes, reply: Any) -> str | None:
        """Return the problem text for an error reply that may be temporary, or None if the reply is acceptable.

        Raises:
            Lost: the server has reached its client limit.
            TransportError: the error will persist until an operator fixes it.
        """
        if not isinstance(reply, hiredis.ReplyError):
            return None
        text = str(reply)
        word = text.partition(" ")[0]
        if "no such key" in text or (self._route.clustered and word in ("MOVED", "ASK")):
            return None
        if "max number of clients" in text:
            raise Lost(reply_text(text))
        line = at_server(self._address, reply_text(text, key))
        if word in _TRANSIENT:
            return line
        raise TransportError(line)
