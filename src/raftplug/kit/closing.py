"""Work that must be done before a client closes or its process exits.

A call that is cancelled often leaves a repair behind, which nobody waits for::

    except BaseException:
        finish_before_close(client, client.propose_async({"op": "release", "ticket": ticket}))
        raise

To end a lease together with its client, see `raftplug.kit.keepalive.Hold`.  To let another thread close a
watch, run its steps through a `StopSignal`.
"""

from __future__ import annotations

from typing import TypeVar

from raftplug._util.exits import at_exit, cancel_at_exit
from raftplug.client.client import Client
from raftplug.client.connection import runner_of
from raftplug.core import Future
from raftplug.core.stop_signal import StopSignal

__all__ = ["StopSignal", "at_exit", "cancel_at_exit", "finish_before_close", "is_closing"]

T = TypeVar("T")


def finish_before_close(client: object, future: Future[T]) -> Future[T]:
    """Have `close` and the exit wait for a future, for up to three seconds in all.  Returns the future.

    The client works meanwhile.  A repair of several steps passes each of them, the next from `when_done` of the last.

    Args:
        client: the client that completes the future.  For anything else, such as a `Node`, nothing is done.
        future: of a request or a sleep.
    """
    if runner := runner_of(client):
        runner.repairs.add(future)
    return future


def is_closing(client: Client) -> bool:
    """Whether a client is closed or only finishes its repairs, so that nothing new should be acquired through it."""
    runner = runner_of(client)
    return runner is not None and runner.is_stopping
