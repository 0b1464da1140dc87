"""Keeps a `Replica` out of its group once it has lost its storage, as it does if it is restarted without `storage=`.

Such a replica has forgotten its votes and the entries that it acknowledged.  It could elect a second leader in a term,
or a leader that lacks a committed entry.  Each storage has a random id, which all frames carry.  A replica remembers
the first id that it sees from each peer, ignores frames with any other, and tells their sender to stop (DISPLACED).

Raft's followers send nothing to each other, so a replica also greets each peer (GREETING) until it has heard from it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from raftplug.base.constants import DISPLACED, GREETING, NO_GROUP
from raftplug.base.ids import Id, incarnation
from raftplug.errors import WrongDirectory
from raftplug.wire.frames import Frame, Sender

_logger = logging.getLogger("raftplug")


class Acquaintances:
    """Remembers the storage id of each peer of one `Replica`.

    Args:
        id: this replica's id.
        peers: the ids of the other replicas.
        sender: has this replica's storage id and nonce.
        send: sends a frame with these (group, kind, body) items to a peer.
        interval_us: the time between two greetings.
    """

    def __init__(
        self,
        id: Id,
        peers: Sequence[Id],
        sender: Sender,
        send: Callable[[Id, list[tuple[int, int, bytes]]], None],
        interval_us: int,
    ) -> None:
        self._id = id
        self._incarnation = incarnation(sender.directory_id, sender.nonce)
        self._send = send
        self._interval_us = interval_us
        self._storage_ids: dict[Id, bytes | None] = dict.fromkeys(peers)
        self._refused: dict[Id, bytes] = {}  # The last storage id that was refused for each peer, to log it only once.
        self._greet_at = 0

    def greet(self, now: int) -> None:
        """If it is time, greet the peers that have not been heard from."""
        if now >= self._greet_at:
            self._greet_at = now + self._interval_us
            for peer, storage_id in self._storage_ids.items():
                if storage_id is None:
                    self._send(peer, [(NO_GROUP, GREETING, b"")])

    def admits(self, frame: Frame) -> bool:
        """Return whether a frame comes from the storage by which its sender is known, and answer it if necessary.

        Raises:
            WrongDirectory: the sender knows this replica by another storage.
        """
        peer = frame.source
        if peer not in self._storage_ids:
            return False
        if self._storage_ids[peer] is None:
            self._storage_ids[peer] = frame.directory_id
        if self._storage_ids[peer] != frame.directory_id:
            if self._refused.get(peer) != frame.directory_id:
                self._refused[peer] = frame.directory_id
                _logger.error("replica %s refuses replica %s: %s", self._id, peer, _why(peer))
            self._send(peer, [(NO_GROUP, DISPLACED, incarnation(frame.directory_id, frame.nonce))])
            return False
        for item in frame.items:
            if item.kind == DISPLACED and item.body == self._incarnation:
                raise WrongDirectory(f"replica {peer} refuses replica {self._id}: {_why(self._id)}")
            if item.kind == GREETING:
                self._send(peer, [])
        return True


def _why(id: Id) -> str:
    return (
        f"{id} was restarted without its storage, so it has forgotten its votes and the writes that it acknowledged. "
        "Restart a replica only with the same durable `storage=`. To begin a new group, stop all replicas first"
    )
