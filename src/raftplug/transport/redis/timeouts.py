"""Chooses connect and reply timeouts: raftplug's defaults, or longer ones if a server is measured to need them.

The timeouts that the user configures are only upper limits, called *ceilings*.  An application may share a URL that is
tuned for blocking reads, and the transport must not wait that long for a dead server.  Doubling the timeout after each
failure would not work either, since it would reach the ceiling during a long outage.  So normal connection attempts
keep a short timeout.  After one times out, a single *patient attempt* runs in the background with the ceiling as its
timeout, and measures how long the server needs.

Configured timeouts below raftplug's defaults are ignored.  A URL may be tuned for a cache, where giving up early costs
little.  Here, each lost connection loses messages and may cause an election.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

import redis

from raftplug.errors import Unavailable
from raftplug.runtime import threads
from raftplug.transport.redis.errors import ANSWER_S, CONNECT_S, TIMED_OUT, Lost, connect_text
from raftplug.transport.redis.fake import Bridge

NAMES: Final = ("socket_timeout", "socket_connect_timeout")
_MAX_TIMEOUT_S: Final = 86_400.0
_MARGIN: Final = 2  # A connection step or a reply may take this many times as long as the last full handshake.
_MAX_SERVERS: Final = 256

Connect = Callable[[dict[str, Any]], Any]
"""A function that takes connection arguments, and returns the connection after its handshake or raises `Lost`."""


def lengthened(arguments: Mapping[str, Any]) -> dict[str, float]:
    """Return the upper limit for each of the two socket timeouts: the user's value, but at least `CONNECT_S`."""
    return {name: _at_least(CONNECT_S, arguments.get(name)) for name in NAMES}


def _at_least(least_s: float, given: object) -> float:
    return min(given, _MAX_TIMEOUT_S) if isinstance(given, int | float) and given > least_s else least_s


class _State(Enum):
    ANSWERS = "the last attempt has succeeded"
    LATE = "an attempt has timed out, but the server may merely be distant"
    SILENT = "a patient attempt has failed too"


@dataclass(slots=True)
class _Server:
    state: _State = _State.ANSWERS
    handshake_s: float = 0.0
    has_patient_attempt: bool = False


class Timeouts:
    """Adapts the timeouts for one route's servers to their measured latency.

    Any thread may call it; a race costs at most one extra connection attempt.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        self._longest_answer_s = _at_least(ANSWER_S, arguments.get("socket_timeout"))
        self._servers: dict[object, _Server] = {}

    def answer_s(self) -> float:
        """Return how long to wait for a reply on an open connection, in seconds."""
        if self._longest_answer_s == ANSWER_S:
            return ANSWER_S
        handshakes = [each.handshake_s for each in self._servers.copy().values() if each.state is _State.ANSWERS]
        return min(self._longest_answer_s, max(ANSWER_S, _MARGIN * max(handshakes, default=0)))

    def may_be_distant(self) -> bool:
        """Return whether a server that timed out may just be slow, and still answer within the user's timeout."""
        return any(each.state is _State.LATE for each in self._servers.copy().values())

    def open(self, connect: Connect, arguments: dict[str, Any]) -> Any:
        """Call `connect` with the timeouts that its server needs."""
        ceiling_s = max(lengthened(arguments).values())  # redis-py applies both while connecting, so use the larger.
        if ceiling_s == CONNECT_S:
            return connect(arguments | dict.fromkeys(NAMES, CONNECT_S))
        if len(self._servers) > _MAX_SERVERS:
            self._servers.clear()  # Servers that are still in use will be measured again.
        server = self._servers.setdefault((arguments.get("host"), arguments.get("port")), _Server())
        timeout_s = min(ceiling_s, max(CONNECT_S, _MARGIN * server.handshake_s))
        try:
            connection, server.handshake_s = _timed(connect, arguments, timeout_s)
        except Lost as error:
            if str(error) == TIMED_OUT:
                _begin_patient_attempt(server, lambda: _timed(connect, arguments, ceiling_s))
            raise
        server.state = _State.ANSWERS
        return connection


def _begin_patient_attempt(server: _Server, attempt: Callable[[], tuple[Any, float]]) -> None:
    """Run `attempt`, which connects with the longest allowed timeout, in a thread to measure the server's latency.

    At most one such attempt runs per server.
    """

    def measure() -> None:
        try:
            connection, took_s = attempt()
            connection.disconnect()
            if server.state is not _State.ANSWERS:  # Otherwise the time reflects an outage that has ended.
                server.handshake_s = took_s
        except Lost:
            if server.state is _State.LATE:
                server.state = _State.SILENT
        finally:
            server.has_patient_attempt = False

    if server.state is _State.ANSWERS:
        server.state = _State.LATE
    if not server.has_patient_attempt:
        server.has_patient_attempt = True
        try:
            threads.start("raftplug-connect-patiently", measure)
        except Unavailable:
            server.state = _State.SILENT
            server.has_patient_attempt = False


def _timed(connect: Connect, arguments: dict[str, Any], timeout_s: float) -> tuple[Any, float]:
    """Open a connection, and return it with the time that it took to connect and get a reply.

    The handshake may not involve any reply, so a PING follows unless connecting was already slow.
    """
    began = time.monotonic()
    connection = connect(arguments | dict.fromkeys(NAMES, timeout_s))
    has_shown_distance = time.monotonic() - began > CONNECT_S
    try:
        if not has_shown_distance and not isinstance(connection, Bridge):
            connection.send_command("PING")
            with suppress(redis.ResponseError):  # An error reply also proves that the server answers.
                connection.read_response()
    except Exception as error:
        connection.disconnect()
        raise Lost(connect_text(error, has_password=False)) from None
    return connection, time.monotonic() - began
