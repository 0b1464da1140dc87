"""Sends frames through the transport as a node would, for `raftplug doctor`."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from raftplug._base.settings import Settings
from raftplug.errors import TransportError
from raftplug.transport.redis.check import Missing, missing_commands
from raftplug.transport.redis.connection import route
from raftplug.transport.redis.streams import RedisStreams

_PATIENCE_S: Final = 10.0  # For each step.
_PROBLEM_S: Final = 3.0  # The same, while the transport names a problem.
_BLOCK_S: Final = 2.0  # An evicted inbox is noticed when a read ends.
_NAMED: Final = 2
_PAUSE_S: Final = 0.1
_AGAIN_S: Final = 0.5
_SCATTERED: Final = 64  # Frames to absent inboxes, which meet the other servers of a Redis Cluster.


class Trial(NamedTuple):
    """What is wrong with a server that delivers frames."""

    problems: list[str]
    missing: list[Missing]


def try_server(url: str, prefix: str, *, signed: bool) -> Trial:
    """Open an inbox, send frames to it, read the directory, and delete the inbox.  No other process sees any of it.

    Raises:
        TransportError: no node can run on this server.
    """
    own_id, cluster = "doctor", os.urandom(16)
    streams = RedisStreams(url, own_id=own_id, cluster=cluster, prefix=prefix, signed=signed, idle_s=_BLOCK_S)

    def send(size: int) -> float:
        frame, due = os.urandom(size), time.monotonic() + _PAUSE_S  # By then the read blocks.

        def has_arrived() -> bool:
            nonlocal due
            if time.monotonic() >= due:
                due += _AGAIN_S
                streams.send_message(own_id, frame)
            return frame in streams.receive_messages()

        return _wait(streams, has_arrived, f"a frame of {size} bytes did not reach a blocking read")

    def is_listed() -> bool:
        return bool(streams.directory()) or streams.directory_is_complete()

    with contextlib.closing(streams), contextlib.closing(route(url)) as servers:
        send(16)  # It may precede the first read.
        for number in range(_SCATTERED if servers.clustered else 0):
            streams.send_message(f"absent-{number}", b"?")
        send(Settings().max_append_bytes)
        _wait(streams, is_listed, "cannot read the directory")
        if all(send(16) > _BLOCK_S / 2 for _ in range(3)):
            raise TransportError(f"frames take more than {_BLOCK_S / 2:g} s: does the server wake a blocking read?")
        problems = streams.problems()[:_NAMED]
        servers.only_local = servers.is_local and not signed
        return Trial(problems, missing_commands(servers, prefix))


def _wait(streams: RedisStreams, is_done: Callable[[], bool], failure: str) -> float:
    """Run the transport until `is_done`.  Returns the seconds that it took."""
    began = time.monotonic()
    while not is_done():
        problems = streams.problems()
        if time.monotonic() - began > (_PROBLEM_S if problems else _PATIENCE_S):
            raise TransportError("; ".join([failure, *problems[:_NAMED]]))
        streams.wait(0.02)
    return time.monotonic() - began
