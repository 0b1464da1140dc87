"""Renews a lease from a native thread.  Under gevent the client's thread is a greenlet, which a busy task stops."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Final

from raftplug import Client
from raftplug.errors import RaftplugError
from raftplug.kit.keepalive import clock
from raftplug_queue.lease import Lease

_LATE: Final = 0.5  # Of the TTL: with less left, the usual renewal is overdue.


def start(connect: Callable[[], Client], current: Callable[[], Lease | None]) -> None:
    """Stand in for the usual renewal until `current` gives None.  The thread has its own event loop and client."""

    def run() -> None:
        with connect() as client:
            while (lease := current()) is not None:
                if not lease.has_ended() and lease.deadline - (sent := clock()) < _LATE * lease.ttl:
                    with suppress(RaftplugError):
                        if client.propose({"op": "renew", "lease": lease.id}, lease.ttl / 3):
                            lease.renewed(sent)
                time.sleep(lease.ttl / 10)

    import_module("gevent.monkey").get_original("_thread", "start_new_thread")(run, ())
