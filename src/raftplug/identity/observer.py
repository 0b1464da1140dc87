"""Turns successive readings of the transport's directory into what `decide` observes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final

from raftplug._base.constants import NEVER
from raftplug._base.ids import Id
from raftplug.identity.facts import Life, Observed
from raftplug.wire.cluster_key import Key, other_key
from raftplug.wire.directory_record import NodeRecord, is_authentic, read_farewell, read_record

LATE_US: Final = 1_500_000  # A renewed record may take so long to be seen.
SKEW_MS: Final = 15_000  # A renewed record whose time is further from the own clock is of another clock.
Interval = Callable[[int], int]  # The time between two records of a node with so many groups, µs.


class Observer:
    """Follows the records that name any of `groups`, but for that of the process `nonce`."""

    def __init__(self, groups: Collection[str], keys: Sequence[Key], nonce: int, interval_us: Interval) -> None:
        self._groups, self._keys, self._nonce, self._interval_us = groups, keys, nonce, interval_us
        self._began: int | None = None
        self._seen: dict[tuple[bytes, Id], tuple[float, int, Life, int]] = {}  # A record's time, arrival, life, skew.
        self.carried: dict[NodeRecord, set[str]] = {}
        """The groups of each node at the last reading."""

    def read(self, directory: Iterable[Any], now: int, wall_ms: int) -> Observed:
        """Take in the directory as it is at `now`, µs.  A record that was renewed gets the times of `wall_ms`."""
        before, self._seen, self.carried = self._seen, {}, {}
        nodes, strangers, recovered = {}, "", b""
        stalled: set[Id] = set()
        for record in directory:
            if not isinstance(record, dict) or not isinstance(record.get("groups"), list | tuple):
                continue
            recovered += read_farewell(record, self._groups, self._keys)
            shared = [group for group in record["groups"] if isinstance(group, str) and group in self._groups]
            if not shared or (node := read_record(record, min(shared))) is None:
                continue
            if not is_authentic(record, self._keys):
                strangers = other_key(shared[0], self._keys)
                continue
            if node.claim.is_led and _lacks_leader(record, shared):
                stalled.add(node.id)
            when_ms, at, life, skew = before.get(key := (node.names, node.id), (None, now, Life.UNKNOWN, 0))
            if node.nonce != self._nonce:  # The own record may take turns with that of a rival with this id.
                is_newer = when_ms is not None and node.when_ms > when_ms
                is_delayed = is_newer and self._is_delayed(node.when_ms - (when_ms or 0), now - at, record["groups"])
                if is_newer:
                    at = now
                    life = Life.UNKNOWN if is_delayed else Life.RUNNING
                if when_ms not in (None, node.when_ms) and not is_delayed:
                    skew = int(lag) if SKEW_MS < abs(lag := wall_ms - node.when_ms) < NEVER else 0
                when_ms, node = node.when_ms, node.shifted(skew) if skew else node
                nodes[node], self.carried[node] = self._aged(life, now - at, record["groups"]), set(shared)
            if when_ms is not None:
                self._seen[key] = when_ms, at, life, skew
        skews = {node.cluster_id: node.skew_ms for node in nodes if node.cluster_id and node.skew_ms}
        nodes = {_aligned(node, skews, wall_ms): life for node, life in nodes.items()}
        self.carried = {_aligned(node, skews, wall_ms): groups for node, groups in self.carried.items()}
        self._began = now if self._began is None else self._began
        missing = self._aged(Life.UNKNOWN, now - self._began, self._groups)
        return Observed(nodes, missing, strangers, recovered, wall_ms=wall_ms, stalled=stalled)

    def _is_delayed(self, written_after_ms: float, seen_after_us: int, groups: Collection[str]) -> bool:
        """Return whether a record took much longer to be seen than the one before it, as after a cut link.

        It may be the last record of a node that has long been down.  So it proves neither that the node runs, nor that
        its clock is behind.  The next one will.
        """
        return seen_after_us - 1000 * written_after_ms > self._interval_us(len(groups)) + LATE_US

    def _aged(self, life: Life, age_us: int, groups: Collection[str]) -> Life:
        return life if age_us < self._interval_us(len(groups)) + LATE_US else Life.SILENT


def _lacks_leader(record: dict[str, Any], groups: Iterable[str]) -> bool:
    leaders = record.get("leader")
    return isinstance(leaders, dict) and any(leaders.get(group, "") is None for group in groups)


def _aligned(node: NodeRecord, skews: dict[bytes, int], wall_ms: int) -> NodeRecord:
    """A cluster is judged as a whole: a record not yet seen renewed gets a fellow's skew, if that explains its time."""
    skew, lag = skews.get(node.cluster_id, 0), wall_ms - node.when_ms
    return node.shifted(skew) if not node.skew_ms and abs(lag) > max(SKEW_MS, abs(lag - skew)) else node
