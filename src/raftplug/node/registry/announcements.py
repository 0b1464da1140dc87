"""Publishes a node's discovery record in the transport's directory, where clients and new nodes find it.

The record lists the node's cluster, its groups and their leaders.  It is renewed every few seconds to show that the
node is running.  After a leader change it is renewed sooner, so that clients find the new leader.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftplug.base.ids import Id
from raftplug.base.settings import DEFAULT_ELECTION_TIMEOUT_MS
from raftplug.base.version import VERSION
from raftplug.transport.cluster import Cluster, problems_of
from raftplug.wire import shared_seed
from raftplug.wire.cluster_key import Key
from raftplug.wire.directory_record import NodeRecord, farewell, sign_record
from raftplug.wire.frames import Sender
from raftplug.wire.key_report import report_keys

_logger = logging.getLogger("raftplug")
_INTERVAL_US: Final = 3_000_000
# With more groups than this, a record omits the leaders and is published less often: 10,000 groups take 100 KB.
_FEW_GROUPS: Final = 100
_MANY_GROUPS_INTERVAL_US: Final = 10_000_000
_NEWS_US: Final = 100_000  # The minimum time between two records, however many leaders change.
_LONG_AGO: Final = -_MANY_GROUPS_INTERVAL_US


class _RecordTime(NamedTuple):
    """When a discovery record was made: the monotonic time, and the wall-clock time written in the record."""

    made_at: int
    wall_ms: int


def interval_us(groups: int) -> int:
    """Return the maximum time between two discovery records of a node that runs this many groups."""
    return _MANY_GROUPS_INTERVAL_US if groups > _FEW_GROUPS else _INTERVAL_US


class Announcements:
    """Publishes and renews this node's discovery record.  Each renewal also logs the transport's problems.

    Event loop thread only.

    Args:
        cluster: the transport.
        sender: identifies the node and its process.
        core: the name of the core implementation in use.
        keys: the cluster keys; the first one signs the records.
        wall_ms: the wall clock, ms.  Its timestamps let readers tell a recent record from an old one.
        election_timeout_ms: published so that clients know how long a response may take.

    Attributes:
        hash_seed: published so that a new node can adopt it; None if it is random.
        has_news: whether the last record is out of date.
        announced_at: when the last record was made, µs; far in the past if the next one is due immediately.
    """

    def __init__(
        self,
        *,
        cluster: Cluster,
        sender: Sender,
        core: str,
        keys: Sequence[Key],
        wall_ms: Callable[[], int],
        election_timeout_ms: int,
    ) -> None:
        self.has_news = False
        self._cluster = cluster
        self._sender = sender
        self._record: dict[str, Any] = {}
        # Whether the data directory was moved here from another key prefix or server.  If so, any clusters that this
        # cluster replaces ran at the old location, so `leave` does not announce their replacement here.
        self._is_moved = False
        self._core = core
        self._keys = keys
        self._wall_ms = wall_ms
        self._election_timeout_ms = election_timeout_ms
        self.hash_seed: int | None = None
        self.announced_at = _LONG_AGO
        # When this process made its latest records, so that `is_listed` can recognize them in the directory.
        self._recent: deque[_RecordTime] = deque(maxlen=32)
        self._problems: set[str] = set()  # The logged problems that are not resolved yet.

    def announce_at_once(self) -> None:
        """Make the next discovery record due immediately."""
        self.has_news = True
        self.announced_at = _LONG_AGO

    def due(self, groups: int) -> int:
        """Return when the next discovery record is due, in µs, for a node that runs this many groups."""
        if groups > _FEW_GROUPS:
            return self.announced_at + _MANY_GROUPS_INTERVAL_US
        return self.announced_at + (_NEWS_US if self.has_news else _INTERVAL_US)

    def announce(self, leaders: Mapping[str, Id | None], now: int, without: Collection[str], own: NodeRecord) -> None:
        """Publish a new discovery record.

        Args:
            leaders: the leader of each group on this node, or None.
            now: the monotonic time, µs.
            without: the groups to leave out, because they do not exist yet.
            own: the facts that let other nodes tell this node's cluster from a conflicting one.  See
                `raftplug.identity`.
        """
        if without:
            leaders = {group: leader for group, leader in leaders.items() if group not in without}
        if self.has_news:
            self._cluster.register_leader(next(iter(leaders.values()), None))
        self.announced_at = now
        self.has_news = False
        self._is_moved = bool(own.run_history.origin)
        *claim_fields, removed_nodes = own.claim
        record = {
            "id": self._sender.source,
            "cluster": own.names.hex(),
            "founded": own.cluster_id.hex() or None,
            "replaces": own.replaces.hex(),
            "claim": [*claim_fields, *removed_nodes],
            "tenure": own.run_history.plain(),
            "groups": list(leaders),
            "leader": dict(leaders) if len(leaders) <= _FEW_GROUPS else {},
            "core": self._core,
            "version": VERSION,
            "boot": self._sender.boot,
            "nonce": self._sender.nonce,
            "at": self._wall_ms(),
        }
        if self._keys:
            record["keys"] = report_keys(self._keys)
            if revoked := self._keys[0].revoked:
                record["revoked"] = sorted(revoked)
        if self._election_timeout_ms > DEFAULT_ELECTION_TIMEOUT_MS:
            record["election_timeout_ms"] = self._election_timeout_ms
        if self.hash_seed is not None:
            key = self._keys[0] if self._keys else None
            record[shared_seed.FIELD] = shared_seed.masked(self.hash_seed, self._sender.nonce, key)
        if own.cluster_names:
            record["name"] = list(own.cluster_names)
        if (address := self._cluster.own_address()) is not None:
            record["address"] = address
        self._record = sign_record(record, self._keys)
        self._recent.append(_RecordTime(now, record["at"]))
        self._cluster.announce(self._record)
        self._log_problems()

    def is_listed(self, directory: Iterable[Any], since: int) -> bool:
        """Return whether `directory` contains a record that this process made at or after `since`, in µs.

        Transports serve the directory from a cache.  Such a record proves that the cache is no older than `since`.
        """
        own = [(self._sender.nonce, recent.wall_ms) for recent in self._recent if recent.made_at >= since]
        return any(isinstance(record, dict) and (record.get("nonce"), record.get("at")) in own for record in directory)

    def leave(self) -> None:
        """At shutdown, leave a farewell record in the directory.

        A recovery, for example, replaces an old cluster with a new one.  A node of the old cluster may return while
        this node is down, and without the farewell it could not learn that it was replaced.

        A transport withdraws its last record when it closes.  So the ordinary record is published again after the
        farewell, to be withdrawn in its place.
        """
        if self._record.get("replaces") and not self._is_moved:
            self._cluster.announce(sign_record(farewell(self._record), self._keys))
            self._cluster.wait(0)
            self._cluster.announce(self._record)

    def _log_problems(self) -> None:
        """Log each problem of the transport once when it begins, and once when it is over."""
        problems = set(problems_of(self._cluster))
        for text in sorted(problems - self._problems):
            _logger.warning("%s: %s", self._sender.source, text)
        for text in sorted(self._problems - problems):
            _logger.info("%s: resolved: %s", self._sender.source, text)
        self._problems = problems
