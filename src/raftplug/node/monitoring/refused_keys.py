"""Lets `status` name a node that refuses its peers' cluster key.

A node that has missed a step of a key rotation also refuses client requests, so it cannot report the problem itself.
But its peers still accept its old key.  So it notifies them with each heartbeat, and they report it in their status.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from raftplug.base.ids import Id
from raftplug.node.trust.refusals import Refusals


class RefusedKeys:
    """Tells peers that this node refuses their key, and collects such notices from peers.  Times are in µs.

    Args:
        refusals: the record of the frames that this node has refused.
        send: queues a note for a peer.
        timeout_us: how long a received note stays valid.
    """

    def __init__(self, refusals: Refusals, send: Callable[[Id, list[Any]], None], timeout_us: int) -> None:
        self._refusals = refusals
        self._send = send
        self._timeout_us = timeout_us
        self._refusing_until: dict[Id, int] = {}

    def tell(self, lost: Iterable[Id], now: int) -> None:
        """If this node is refusing messages because of their key, notify the likely senders.  Call it each heartbeat.

        A refused message does not prove who sent it.  So the notice goes to the `lost` peers, from which this node has
        accepted nothing recently.  If there are none, the message came from a stray client.
        """
        if self._refusals.refuses_key(now):
            # Sort, because a set's order differs between processes, which would make simulated runs irreproducible.
            for id in sorted(lost, key=str):
                self._send(id, ["key_refused"])

    def receive(self, source: Id, note: object, now: int) -> None:
        """Record a peer's notice that it refuses this node's key.  Other messages are ignored."""
        match note:
            case ["key_refused", *_]:
                self._refusing_until[source] = now + self._timeout_us

    def refusing(self, now: int) -> list[Id]:
        """Return the peers that refuse this node's key."""
        return [id for id, until in self._refusing_until.items() if now <= until]
