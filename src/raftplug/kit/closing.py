"""Work that must be done before a client closes or its process exits.

A cancelled call often has to send a cleanup request (a "repair") that no caller waits for::

    except BaseException:
        finish_before_close(client, client.propose_async({"op": "release", "ticket": ticket}))
        raise

To end a lease when its client closes, see `raftplug.kit.keepalive.Hold`.  To let another thread close a
watch, run the watch's steps through a `StopSignal`.
"""

from __future__ import annotations

from typing import TypeVar

from raftplug.client.client import Client
from raftplug.client.connection import runner_of
from raftplug.core import Future
from raftplug.core.stop_signal import StopSignal
from raftplug.runtime.exits import at_exit, cancel_at_exit

__all__ = ["StopSignal", "at_exit", "cancel_at_exit", "finish_before_close", "is_closing"]

T = TypeVar("T")


def finish_before_close(client: object, future: Future[T]) -> Future[T]:
    """Make `Client.close` and process exit wait for `future`, and return `future`.

    They wait for at most three seconds in total, during which the client remains usable.  If a cleanup has several
    steps, register the future of each step, and start the next step from the previous future's `when_done` callback.

    Args:
        client: the client that completes the future.  If it is anything else, such as a `Node`, the call does nothing.
        future: the future of a request or a sleep.
    """
    if runner := runner_of(client):
        runner.repairs.add(future)
    return future


def is_closing(client: Client) -> bool:
    """Return whether a client is closed or only finishing its cleanup.  If so, acquire nothing new through it."""
    runner = runner_of(client)
    return runner is not None and runner.is_stopping
