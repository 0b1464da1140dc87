"""An end-to-end test for `raftplug doctor`: sends frames through a real transport, as a node would.

check.py tries individual commands.  But a proxy or a Redis-compatible server may accept each of them, and still lose
large frames or fail to wake a blocking read.  Only a frame that makes the whole round trip reveals that.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from raftplug.base.settings import Settings
from raftplug.errors import TransportError
from raftplug.transport.redis.check import Missing, missing_commands
from raftplug.transport.redis.routes import route
from raftplug.transport.redis.streams import RedisStreams

_TIMEOUT_S: Final = 10.0  # The timeout of each step.
_PROBLEM_S: Final = 3.0  # The timeout while the transport reports a problem.
_POLL_S: Final = 0.02
_BLOCK_S: Final = 2.0  # How long a read blocks.  An evicted inbox is noticed when a read ends.
_SLOW_S: Final = _BLOCK_S / 2  # A slower frame probably woke no blocked read, and was found by the next read.
_SLOW_FRAMES: Final = 3  # This many frames in a row must be slow, since a busy host can delay a single one.
_SEND_AFTER_S: Final = 0.1  # Delay sending until the read is blocked on the server.
_RESEND_S: Final = 0.5
_SMALL_FRAME_BYTES: Final = 16
_ABSENT_INBOXES: Final = 64  # Frames are sent to this many keys, to reach the other Redis Cluster servers.
_MAX_PROBLEMS: Final = 2  # The most problems to include in a report.
_OWN_ID: Final = "doctor"


class Trial(NamedTuple):
    """The test result for a server that does deliver frames.

    Attributes:
        problems: the problems that the transport reported, one line each.
        missing: the optional features that the server lacks.
    """

    problems: list[str]
    missing: list[Missing]


def try_server(url: str, prefix: str, *, signed: bool) -> Trial:
    """Test a server end to end: create an inbox, send frames to it, read the directory, and delete the inbox.

    No other process sees any of this.

    Raises:
        TransportError: nodes cannot run on this server.
    """
    cluster = os.urandom(16)  # A random cluster, so that the inbox cannot belong to a real node.
    streams = RedisStreams(url, own_id=_OWN_ID, cluster=cluster, prefix=prefix, signed=signed, idle_s=_BLOCK_S)

    def is_directory_read() -> bool:
        return bool(streams.directory()) or streams.directory_is_complete()

    with contextlib.closing(streams), contextlib.closing(route(url)) as servers:
        _send_to_self(streams, _SMALL_FRAME_BYTES)  # Not timed, since it may be sent before the first read.
        if servers.clustered:
            for number in range(_ABSENT_INBOXES):
                streams.send_message(f"absent-{number}", b"?")
        _send_to_self(streams, Settings().max_append_bytes)
        _run_until(streams, is_directory_read, "cannot read the directory")
        if all(_send_to_self(streams, _SMALL_FRAME_BYTES) > _SLOW_S for _ in range(_SLOW_FRAMES)):
            raise TransportError(f"frames take more than {_SLOW_S:g} s: does the server wake a blocking read?")
        problems = streams.problems()[:_MAX_PROBLEMS]
        servers.only_local = servers.is_local and not signed
        return Trial(problems, missing_commands(servers, prefix))


def _send_to_self(streams: RedisStreams, size: int) -> float:
    """Send a random frame to this transport's own inbox repeatedly until it arrives.  Returns the elapsed seconds."""
    frame = os.urandom(size)
    send_at = time.monotonic() + _SEND_AFTER_S

    def has_arrived() -> bool:
        nonlocal send_at
        if time.monotonic() >= send_at:
            send_at += _RESEND_S
            streams.send_message(_OWN_ID, frame)
        return frame in streams.receive_messages()

    return _run_until(streams, has_arrived, f"a frame of {size} bytes did not reach a blocking read")


def _run_until(streams: RedisStreams, is_done: Callable[[], bool], failure: str) -> float:
    """Run the transport until `is_done()` is true, and return the elapsed seconds.

    On timeout, raise TransportError with a message that begins with `failure`.
    """
    began = time.monotonic()
    while not is_done():
        problems = streams.problems()
        if time.monotonic() - began > (_PROBLEM_S if problems else _TIMEOUT_S):
            raise TransportError("; ".join([failure, *problems[:_MAX_PROBLEMS]]))
        streams.wait(_POLL_S)
    return time.monotonic() - began
