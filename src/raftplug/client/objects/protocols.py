"""Lets a command wait until a group has the protocol that its request needs."""

from __future__ import annotations

from typing import Any

from raftplug.classes.calling import protocol_waits
from raftplug.client.client import Client
from raftplug.facade import Steps, sync
from raftplug.runtime.threads import clock_of


def awaiting_protocol_10(client: Client, timeout: float, what: str) -> Steps[bool]:
    """Wait until the group has protocol 10.  `what` begins the error message if it does not get there in time."""
    clock = clock_of(client)
    end = clock() + timeout

    def waiting(query: Any, seconds: float | None) -> Steps[Any]:
        return (yield client.wait_async(query, seconds))

    return protocol_waits.awaiting_protocol_10(what, waiting, lambda: max(0.0, end - clock()))


await_protocol_10 = sync(awaiting_protocol_10)
