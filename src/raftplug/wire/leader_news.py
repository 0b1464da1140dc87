"""Notifies a group's active clients of a new leader, so that they need not wait for their retry timers.

A client subscribes at every node.  It also tells the nodes when a request is late, so that they check on their leader.
All these messages are notes, which are only hints: if one is lost, the client finds the leader by retrying.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from raftplug.base.ids import Id

_RENEW_US: Final = 30_000_000
_LASTS_US: Final = 3 * _RENEW_US
_MAX_CLIENTS: Final = 10_000


class Subscribers:
    """Tracks a node's subscribed clients, and notifies them when the node becomes leader.  Event loop thread only.

    Args:
        id: this node's id.
        leaders: the leader of each group that this node runs.
        send: queues a note for a client.
    """

    def __init__(self, id: Id, leaders: Mapping[str, Id | None], send: Callable[[Id, list[Any]], None]) -> None:
        self._id = id
        self._leaders = leaders
        self._send = send
        self._clients: dict[Id, tuple[str, int]] = {}  # (group, expiry), ordered by expiry.

    def receive(self, source: Id, note: object, now: int) -> None:
        """Handle a client's subscription note.  Invalid and unknown notes are ignored."""
        match note:
            case ["follow", str(group)] if group in self._leaders:
                self._clients.pop(source, None)
                self._clients[source] = group, now + _LASTS_US
                while len(self._clients) > _MAX_CLIENTS or next(iter(self._clients.values()))[1] < now:
                    del self._clients[next(iter(self._clients))]
                if self._leaders[group] == self._id:
                    self._send(source, ["leads", group])

    def tell(self, group: str, now: int) -> None:
        """Notify a group's subscribers that this node has become its leader."""
        for client, (followed, expiry) in self._clients.items():
            if followed == group and now < expiry:
                self._send(client, ["leads", group])


class Subscriber:
    """Subscribes a client to the leader changes of its group.

    Args:
        group: the client's group.
        send: queues a note for a node.
        set_leader: called with the id of a node that reports being the leader.
    """

    def __init__(self, group: str, send: Callable[[Id, list[Any]], None], set_leader: Callable[[Id], None]) -> None:
        self._group = group
        self._send = send
        self._set_leader = set_leader
        self._nonces: Mapping[Id, int] = {}
        self._renew_at = 0

    def renew(self, nonces: Mapping[Id, int], now: int, *, at_once: bool = False) -> None:
        """Subscribe at the nodes in `nonces`, if their processes have changed, a renewal is due, or `at_once`."""
        if at_once or now >= self._renew_at or nonces != self._nonces:
            self._nonces, self._renew_at = nonces, now + _RENEW_US
            for node in nonces:
                self._send(node, ["follow", self._group])

    def report_late(self) -> None:
        """Tell the nodes passed to the last `renew` that a request is overdue, so that they check on their leader."""
        for node in self._nonces:
            self._send(node, ["late", self._group])

    def receive(self, source: Id, note: object) -> None:
        """Handle a node's note that it is the leader.  Other notes are ignored."""
        if note == ["leads", self._group]:
            self._set_leader(source)
