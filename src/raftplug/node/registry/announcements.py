"""The record of a node in the transport's directory, where clients and new nodes find it."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from raftplug._base.ids import Id
from raftplug._base.version import VERSION
from raftplug.transport.cluster import Cluster
from raftplug.wire.cluster_key import Key
from raftplug.wire.directory_record import NodeRecord, farewell, sign_record
from raftplug.wire.frames import Sender

_logger = logging.getLogger("raftplug")
_EVERY_US: Final = 3_000_000
_FEW_GROUPS: Final = 100  # A record of more groups names no leaders and is made less often: 10,000 groups take 100 KB.
_EVERY_MANY_US: Final = 10_000_000
_NEWS_US: Final = 100_000  # The least time between two records, however many leaders change.


def interval_us(groups: int) -> int:
    """The longest time between two records of a node that carries so many groups."""
    return _EVERY_MANY_US if groups > _FEW_GROUPS else _EVERY_US


class Announcements:
    """Announces a node, and logs the problems of the transport.  Only the thread that has the loop uses it.

    Args:
        cluster: the transport.
        sender: names the node and its process.
        core: the name of the core.
        keys: the first signs the records.
        wall_ms: wall-clock time, ms: readers tell a record of today from one of yesterday.

    Attributes:
        has_news: whether the last record is out of date.
        announced_at: when the last record was made, µs; long ago if the next one is due at once.
    """

    def __init__(
        self,
        *,
        cluster: Cluster,
        sender: Sender,
        core: str,
        keys: Sequence[Key],
        wall_ms: Callable[[], int],
    ) -> None:
        self.has_news = False
        self._cluster = cluster
        self._sender = sender
        self._record: dict[str, Any] = {}
        self._is_moved = False  # Then the clusters that it replaces ran elsewhere.
        self._core = core
        self._keys = keys
        self._wall_ms = wall_ms
        self.announced_at = -_EVERY_MANY_US
        self._recent: deque[tuple[int, int]] = deque(maxlen=32)  # When records were made, and the wall time in each.
        self._problems: set[str] = set()  # Those that the log names.

    def announce_at_once(self) -> None:
        """Make the next record due."""
        self.has_news, self.announced_at = True, -_EVERY_MANY_US

    def due(self, groups: int) -> int:
        """When the next record is due, µs, of a node that carries so many groups."""
        if groups > _FEW_GROUPS:
            return self.announced_at + _EVERY_MANY_US
        return self.announced_at + (_NEWS_US if self.has_news else _EVERY_US)

    def announce(self, leaders: Mapping[str, Id | None], now: int, without: Collection[str], own: NodeRecord) -> None:
        """Announce the node `own` at `now`, µs: its groups with their leaders, `without` some."""
        if without:
            leaders = {group: leader for group, leader in leaders.items() if group not in without}
        if self.has_news:
            self._cluster.register_leader(next(iter(leaders.values()), None))
        self.announced_at, self.has_news, self._is_moved = now, False, bool(own.tenure.origin)
        record = {
            "id": self._sender.source,
            "cluster": own.names.hex(),
            "founded": own.cluster_id.hex() or None,
            "replaces": own.replaces.hex(),
            "claim": [*own.claim[:-1], *own.claim.removed],
            "tenure": own.tenure.plain(),
            "groups": list(leaders),
            "leader": dict(leaders) if len(leaders) <= _FEW_GROUPS else {},
            "core": self._core,
            "version": VERSION,
            "boot": self._sender.boot,
            "nonce": self._sender.nonce,
            "at": self._wall_ms(),
        }
        if own.cluster_names:
            record["name"] = list(own.cluster_names)
        if (address := self._cluster.own_address()) is not None:
            record["address"] = address
        self._record = sign_record(record, self._keys)
        self._recent.append((now, record["at"]))
        self._cluster.announce(self._record)
        self._log_problems()

    def is_listed(self, directory: Iterable[Any], since: int) -> bool:
        """Whether the directory has a record that this process made at `since`, µs, or later."""
        own = [(self._sender.nonce, wall_ms) for made_at, wall_ms in self._recent if made_at >= since]
        return any(isinstance(record, dict) and (record.get("nonce"), record.get("at")) in own for record in directory)

    def leave(self) -> None:
        """Leave word of the clusters that this one replaces.  A transport withdraws only its last record."""
        if self._record.get("replaces") and not self._is_moved:
            self._cluster.announce(sign_record(farewell(self._record), self._keys))
            self._cluster.wait(0)
            self._cluster.announce(self._record)

    def _log_problems(self) -> None:
        """Log each problem of the transport once when it begins, and once when it is over."""
        problems = set(self._cluster.problems())
        for text in sorted(problems - self._problems):
            _logger.warning("%s: %s", self._sender.source, text)
        for text in sorted(self._problems - problems):
            _logger.info("%s: resolved: %s", self._sender.source, text)
        self._problems = problems
