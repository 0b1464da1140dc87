"""Turns successive readings of the transport's discovery directory into the `Observed` input of `decide`.

A single reading cannot show whether a node is running: a killed process leaves its record behind for minutes, and a
record's timestamp comes from another host's clock.  So the observer compares readings.  A node is RUNNING once its
record has been seen to be renewed, and SILENT once a renewal is overdue.

A renewal also shows the *skew* of the writer's clock.  The times in the records decide which of two conflicting
clusters keeps running, so a large skew is corrected before the record is passed on.

The directory may also hold farewells.  A node of a recovered or restored cluster leaves a farewell at shutdown, with
the ids of the clusters that its cluster replaces, so that their nodes are still refused while it is down.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final, NamedTuple

from raftplug.base.constants import NEVER
from raftplug.base.ids import Id
from raftplug.identity.facts import Life, Observed
from raftplug.wire.cluster_key import Key, other_key
from raftplug.wire.directory_record import NodeRecord, is_authentic, read_farewell, read_record

LATE_US: Final = 1_500_000  # How long a renewed record may take to become visible.
SKEW_MS: Final = 15_000  # A smaller skew is not corrected, since it cannot be distinguished from a delay.
Interval = Callable[[int], int]  # Maps a node's number of groups to the time between its records, µs.


class _Sighting(NamedTuple):
    """What the readings so far have shown about one node's discovery record.

    Attributes:
        when_ms: the time in its last record, by the writer's clock.
        seen_at: when that record was first read, by the observer's clock, in µs.
        life: the node's state at that moment.
        skew_ms: the offset that converts the writer's times to the observer's clock.
    """

    when_ms: float
    seen_at: int
    life: Life = Life.UNKNOWN
    skew_ms: int = 0


class Observer:
    """Watches the discovery records of the other nodes that run any of `groups`, to tell which nodes are running.

    Args:
        groups: the observing node's groups.
        keys: the cluster keys.  Records that none of them has signed are ignored.
        nonce: the observing process's nonce.  Its own record is ignored.
        interval_us: returns how often a node with a given number of groups renews its record.

    Attributes:
        carried: which of `groups` each node ran at the last reading.
    """

    def __init__(self, groups: Collection[str], keys: Sequence[Key], nonce: int, interval_us: Interval) -> None:
        self.carried: dict[NodeRecord, set[str]] = {}
        self._groups = groups
        self._keys = keys
        self._nonce = nonce
        self._interval_us = interval_us
        self._began: int | None = None  # The time of the first reading.
        self._sightings: dict[tuple[bytes, Id], _Sighting] = {}  # By the cluster's address and the node's id.

    def read(self, directory: Iterable[Any], now: int, wall_ms: int) -> Observed:
        """Process one reading of the discovery records, taken at `now` (µs).  `wall_ms` is the observer's clock."""
        earlier = self._sightings
        self._sightings = {}
        nodes: dict[NodeRecord, Life] = {}
        carried: dict[NodeRecord, set[str]] = {}
        stalled: set[Id] = set()
        key_problem = ""
        replaced_ids = b""  # From all farewell records, concatenated: see `lineage.split_ids`.
        for record in directory:
            if not isinstance(record, dict) or not isinstance(record.get("groups"), list | tuple):
                continue
            replaced_ids += read_farewell(record, self._groups, self._keys)
            groups = record["groups"]
            shared = [group for group in groups if isinstance(group, str) and group in self._groups]
            node = read_record(record, min(shared)) if shared else None
            if node is None:
                continue
            if not is_authentic(record, self._keys):
                key_problem = other_key(shared[0], self._keys)
                continue
            if node.claim.is_led and _lacks_leader(record, shared):
                stalled.add(node.id)
            key = (node.names, node.id)
            if node.nonce == self._nonce:
                # Skip this process's own record.  A conflicting node with the same id writes to the same place, so the
                # two records alternate: keep what is known about that node.
                if key in earlier:
                    self._sightings[key] = earlier[key]
                continue
            sighting = self._sight(node, groups, earlier.get(key), now, wall_ms)
            self._sightings[key] = sighting
            if sighting.skew_ms:
                node = node.shifted(sighting.skew_ms)
            nodes[node] = self._aged(sighting.life, now - sighting.seen_at, groups)
            carried[node] = set(shared)

        skews = {node.cluster_id: node.skew_ms for node in nodes if node.cluster_id and node.skew_ms}
        nodes = {_aligned(node, skews, wall_ms): life for node, life in nodes.items()}
        self.carried = {_aligned(node, skews, wall_ms): groups for node, groups in carried.items()}
        if self._began is None:
            self._began = now
        # Treat a node without a record like one whose record has not changed since the first reading.
        missing = self._aged(Life.UNKNOWN, now - self._began, self._groups)
        return Observed(nodes, missing, other_key=key_problem, recovered=replaced_ids, wall_ms=wall_ms, stalled=stalled)

    def _sight(
        self, node: NodeRecord, groups: Collection[str], last: _Sighting | None, now: int, wall_ms: int
    ) -> _Sighting:
        """Return what is known of a node after this reading of its record."""
        if last is None:
            return _Sighting(node.when_ms, now)
        if node.when_ms == last.when_ms:
            return last
        lag_ms = wall_ms - node.when_ms
        is_usable = abs(lag_ms) < NEVER  # A corrupt record may have any time, even an infinite one.
        skew_ms = int(lag_ms) if is_usable and abs(lag_ms) > SKEW_MS else 0
        if not node.when_ms > last.when_ms:  # Its clock may have been set back.  Only a later time is a sign of life.
            return last._replace(when_ms=node.when_ms, skew_ms=skew_ms)
        if self._is_delayed(node.when_ms - last.when_ms, now - last.seen_at, groups):
            return _Sighting(node.when_ms, now, Life.UNKNOWN, last.skew_ms)
        return _Sighting(node.when_ms, now, Life.RUNNING, skew_ms)

    def _is_delayed(self, written_after_ms: float, seen_after_us: int, groups: Collection[str]) -> bool:
        """Return whether a record took much longer to become visible than the previous one, as after a network outage.

        It may be the last record of a node that has long been down.  So it proves neither that the node is running nor
        that its clock is behind; that takes another renewal.
        """
        return seen_after_us - 1000 * written_after_ms > self._interval_us(len(groups)) + LATE_US

    def _aged(self, life: Life, age_us: int, groups: Collection[str]) -> Life:
        """Return `life`, or SILENT if a record of this age should have been renewed by now."""
        return life if age_us < self._interval_us(len(groups)) + LATE_US else Life.SILENT


def _lacks_leader(record: dict[str, Any], groups: Iterable[str]) -> bool:
    """Return whether a record says that one of `groups` has no leader.  Records with many groups omit the leaders."""
    leaders = record.get("leader")
    return isinstance(leaders, dict) and any(group in leaders and leaders[group] is None for group in groups)


def _aligned(node: NodeRecord, skews: dict[bytes, int], wall_ms: int) -> NodeRecord:
    """Correct a record of unknown clock skew with the skew of another node in its cluster, if that fits its timestamp.

    All of a cluster's records are evaluated together, so one uncorrected record could outweigh the corrected ones.
    """
    if node.skew_ms or node.cluster_id not in skews:
        return node
    skew_ms = skews[node.cluster_id]
    lag_ms = wall_ms - node.when_ms
    is_far_off = abs(lag_ms) > SKEW_MS
    is_nearer_if_corrected = abs(lag_ms - skew_ms) < abs(lag_ms)
    return node.shifted(skew_ms) if is_far_off and is_nearer_if_corrected else node
