"""Lets `status` name a node that refuses its peers' cluster key.

A node that has missed a step of a key rotation refuses the requests of clients too, so it cannot report that itself.
Its peers still accept its old key.  It therefore tells them with each heartbeat, and they add it to their answers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from raftplug._base.ids import Id
from raftplug.node.trust.refusals import Refusals


class RefusedKeys:
    """Sends and collects the notes of nodes that refuse a key.  Times are µs.

    Args:
        refusals: the frames that this node has refused.
        send: queues a note for a peer.
        timeout_us: how long a note counts.
    """

    def __init__(self, refusals: Refusals, send: Callable[[Id, list[Any]], None], timeout_us: int) -> None:
        self._refusals = refusals
        self._send = send
        self._timeout_us = timeout_us
        self._refusing_until: dict[Id, int] = {}

    def tell(self, lost: Iterable[Id], now: int) -> None:
        """Once a heartbeat, tell the peers that this node does not hear.

        A refused frame proves nothing about its sender.  If all peers are heard, it came from a stray client.
        """
        if self._refusals.refuses_key(now):
            # A set's order differs between processes, and so would the order of frames in a simulated run.
            for id in sorted(lost, key=str):
                self._send(id, ["key_refused"])

    def receive(self, source: Id, note: object, now: int) -> None:
        """Take a note of a peer; an unknown one is ignored."""
        match note:
            case ["key_refused", *_]:
                self._refusing_until[source] = now + self._timeout_us

    def refusing(self, now: int) -> list[Id]:
        """Return the peers that refuse this node's key."""
        return [id for id, until in self._refusing_until.items() if now <= until]
