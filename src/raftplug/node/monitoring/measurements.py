"""Counters and histograms of a node's work, for `Node.status` and the metrics that are derived from it.

They are always enabled, so each measurement must cost no more than an addition or two.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

from raftplug.base.ids import Id
from raftplug.core import CommitLatency, Meter

if TYPE_CHECKING:
    from raftplug.core.core_type import Core

_METERED_GROUPS: Final = 16  # Each group adds 68 Prometheus series, so further groups share one set of meters.
_OTHERS: Final = "(others)"


class Measurements:
    """Holds the event loop's measurements.  The components that do the work update the attributes directly.

    Args:
        core: the compiled or the interpreted core.
        sent: the numbers of frames and bytes sent, by peer.
        clock: monotonic time, µs.

    Attributes:
        turns: the durations of event loop iterations.
        commits: the commit latency of each group that this node has led.
        leader_changes: how many times this node has seen each group get a leader.
        snapshot_ms: the wall-clock time of the last snapshot that this process made or installed, by group.
        sent, received: the numbers of frames and bytes, by peer.
    """

    def __init__(self, core: Core, sent: dict[Id, list[int]], clock: Callable[[], int]) -> None:
        self._meters = defaultdict[str, dict[str, Meter]](
            lambda: {"read": core.Meter(clock), "write": core.Meter(clock)}
        )
        self.turns = core.Durations()
        self.commits: dict[str, CommitLatency] = defaultdict(core.CommitLatency)
        self.leader_changes: Counter[str] = Counter()
        self.snapshot_ms: dict[str, int] = {}
        self.sent = sent
        self.received: dict[Id, list[int]] = {}

    def watch(self, peers: Iterable[Id]) -> None:
        """Start counting the traffic with these nodes, in addition to those already counted."""
        for id in peers:
            self.sent.setdefault(id, [0, 0])
            self.received.setdefault(id, [0, 0])

    def meters(self, group: str) -> dict[str, Meter]:
        """Return a group's request meters, keyed by "read" and "write"."""
        return self._meters[self._metered_as(group)]

    def _metered_as(self, group: str) -> str:
        has_own_meters = group in self._meters or len(self._meters) < _METERED_GROUPS
        return group if has_own_meters else _OTHERS

    def plain(self, group: str) -> dict[str, Any]:
        """Return the measurements of the node and one group as plain data."""
        requests = {kind: meter.plain() for kind, meter in self.meters(group).items()}
        return {
            "commit": self.commits[group].plain(),
            "requests": {self._metered_as(group): requests},
            "leader_changes": self.leader_changes[group],
            "snapshot_ms": self.snapshot_ms.get(group),
            "turn": self.turns.plain(),
            "peers": {id: [*sent, *self.received[id]] for id, sent in self.sent.items()},
        }
