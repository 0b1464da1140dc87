"""Measurements of a node's own work, for `Node.status`; each one costs an addition or two."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any

from raftplug._base.ids import Id
from raftplug.core import CommitLatency


class Measurements:
    """The measurements of a node's loop.

    Args:
        core: one of the two cores.
        sent: frames and bytes, by peer.

    Attributes:
        turns: how long its turns took.
        commits: for each group that it has led.
        leader_changes: how many leaders each group was seen to get.
        snapshot_ms: the wall-clock time of the last snapshot that this process made or installed, by group.
        sent, received: frames and bytes, by peer.
    """

    def __init__(self, core: Any, sent: dict[Id, list[int]]) -> None:
        self.turns = core.Durations()
        self.commits: dict[str, CommitLatency] = defaultdict(core.CommitLatency)
        self.leader_changes: Counter[str] = Counter()
        self.snapshot_ms: dict[str, int] = {}
        self.sent = sent
        self.received: dict[Id, list[int]] = {}

    def watch(self, peers: Iterable[Id]) -> None:
        """Count the traffic with these nodes, too."""
        for id in peers:
            self.sent.setdefault(id, [0, 0])
            self.received.setdefault(id, [0, 0])

    def plain(self, group: str) -> dict[str, Any]:
        """The measurements as plain data."""
        return {
            "commit": self.commits[group].plain(),
            "leader_changes": self.leader_changes[group],
            "snapshot_ms": self.snapshot_ms.get(group),
            "turn": self.turns.plain(),
            "peers": {id: [*sent, *self.received[id]] for id, sent in self.sent.items()},
        }
