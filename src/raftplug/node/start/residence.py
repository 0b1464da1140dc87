"""What a data directory remembers of where it runs: its `Tenure` there, and the places at which it was refused.

A place is a prefix on a server.  The file is rewritten with each record of the node; only news is synced.

A move may be a slip, such as a mistyped prefix.  So until a write is acknowledged at the new place, the file also keeps
the earlier stays, and a directory that goes back takes up its old tenure as if it had only been stopped.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from raftplug._base.constants import NEVER
from raftplug._base.ids import NO_CLUSTER
from raftplug.identity.facts import Arrival
from raftplug.identity.observer import LATE_US, SKEW_MS
from raftplug.node.registry.announcements import interval_us
from raftplug.replica.driver import Driver
from raftplug.storage.place import read_residence, unrecorded_ms, write_residence
from raftplug.urls import each_of
from raftplug.wire.directory_record import MOST_OUTAGES, NodeRecord, Tenure, read_tenure

_MOST_REFUSALS: Final = 16


def place_of(url: str, prefix: str) -> list[str]:
    """Digests of the prefix and of the servers.  Another password is no other place."""
    servers = sorted(re.sub(r"(?<=//).*@|password=[^&]*", "", each) for each in each_of(url))
    return [hashlib.blake2b(ascii(each).encode(), digest_size=6).hexdigest() for each in (prefix, servers)]


class Stay(NamedTuple):
    """What a directory has done at one place."""

    place: list[str]
    tenure: Tenure

    @property
    def is_slip(self) -> bool:
        """Whether no write was acknowledged since it last came there, so that going back undoes the move."""
        return self.tenure.written_ms <= self.tenure.arrived_ms


class Residence:
    """Keeps a directory's `Tenure` up to date.  Only the thread that has the loop uses it.

    Without a `path` it lasts as long as the process.

    Attributes:
        tenure: at this place.
        arrival, away: see `identity.facts.Disk`.
    """

    def __init__(self, wall_ms: Callable[[], int], path: str | None = None, place: list[str] | None = None) -> None:
        self._wall_ms, self._path, self._place = wall_ms, path, place or []
        self._noted_ms, self._was_led, self._steady_ms = wall_ms(), False, 0
        self._writes: dict[str, int] = {}  # Of each group, at the last `note`.
        self._stored: list[Stay] | None = []  # The stays in the file, the latest last; None once the node runs here.
        self._earlier: list[Stay] = []  # The stays that the directory can take up again.
        self._refusals: list[list[str]] = []
        self.tenure = Tenure(self._noted_ms, outages=())
        self.arrival = Arrival.HOME
        self.away: Tenure | None = None

    @property
    def is_barred(self) -> bool:
        """Whether the directory was refused at this place, and has not run here since."""
        return self._place in self._refusals

    def load(self, cluster_id: bytes, name: str, take_over: bool, is_copy: bool = False) -> None:
        """Read the file before a start; `is_copy` if the cluster was restored or recovered."""
        stays = self._stored = self._read(cluster_id)
        now = self._wall_ms()
        self.tenure = Tenure(now, name=name, outages=())
        if stays and stays[-1].place == self._place:
            self._earlier = stays[:-1]
            self.tenure = _with_outage(stays[-1].tenure, stays[-1].tenure.led_ms, NEVER)
        elif stays:
            self._move(stays if stays[-1].is_slip else stays[-1:], is_copy)
            self.tenure = self.tenure._replace(arrived_ms=now)
        if take_over:
            self.tenure = self.tenure._replace(taken_ms=now)

    def _move(self, stays: list[Stay], is_copy: bool) -> None:
        """Come from the last of `stays`.  Nothing was written after the first."""
        last = stays[-1]
        # Another URL may lead to the same server, but another prefix is certainly another place.
        if last.place[0] != self._place[0] and last.tenure.led_ms > last.tenure.arrived_ms > 0:
            self.away = last.tenure
        elsewhere = [stay for stay in stays if stay.place != self._place]
        self._earlier = elsewhere[:1] + elsewhere[1:][-1:]  # The file has room for two.
        here = next((stay.tenure for stay in stays if stay.place == self._place), None)
        # A copy that has never served belongs nowhere yet: its first start may have been the slip.
        is_unused = is_copy and not any(stay.tenure.written_ms or stay.tenure.origin for stay in stays)
        if here is not None:
            self.tenure = _with_outage(here, here.led_ms, NEVER)
        elif not is_unused:
            self.arrival = Arrival.MOVED
            self.tenure = self.tenure._replace(origin=last.place[0])

    def _read(self, cluster_id: bytes) -> list[Stay]:
        """A file that is damaged, or from before a recovery, counts as missing."""
        stays: list[Stay] = []
        with contextlib.suppress(ValueError, RecursionError):
            match json.loads(read_residence(self._path) if self._path else b""):
                case [id, place, fields, list(refusals), *earlier] if id in (cluster_id.hex(), NO_CLUSTER.hex()):
                    self._refusals = refusals
                    stays = [stay for each in (*earlier, [place, fields]) if (stay := _read_stay(each))]
        if stays and stays[-1].tenure.led_ms and (late_ms := unrecorded_ms(self._path or "")):
            place, tenure = stays[-1]
            tenure = tenure._replace(led_ms=tenure.led_ms + late_ms)
            if place != self._place:  # It was killed there, perhaps just after a write: that is no mere slip.
                tenure = tenure._replace(written_ms=tenure.led_ms)
            stays[-1] = Stay(place, tenure)
        return stays

    def outbid(self, nodes: Collection[NodeRecord]) -> None:
        """Date the order to take over after all that these nodes have done, although their clocks may be ahead."""
        times = [at for node in nodes for at in (node.tenure.taken_ms, node.tenure.since_ms)]
        # A larger difference is corrected by whoever reads the records.
        latest_ms = max((at for at in times if at < self.tenure.taken_ms + SKEW_MS), default=0)
        self.tenure = self.tenure._replace(taken_ms=max(self.tenure.taken_ms, latest_ms + 1))

    def note(self, drivers: Collection[Driver], is_led: bool) -> None:
        """Bring `tenure` up to date."""
        now, before, writes = self._wall_ms(), self._noted_ms, self._writes
        self._writes = {driver.group: driver.compaction.count_writes() for driver in drivers}
        is_written = any(count > writes.get(group, count) for group, count in self._writes.items())
        # A process that was suspended still believes in its leader, and its last writes are from before.
        is_steady = 1000 * (now - before) < interval_us(len(drivers)) + LATE_US
        if is_written:
            self.tenure = self.tenure._replace(written_ms=now if is_steady and (is_led or self._was_led) else before)
        if is_steady and self._was_led:
            self._steady_ms = now  # No outage has begun before this, whenever the last note was.
        elif is_led:
            self.tenure = _with_outage(self.tenure, max(self.tenure.led_ms, self._steady_ms), now)
        if is_led:
            self.tenure = self.tenure._replace(led_ms=now)
        self._noted_ms, self._was_led = now, is_led

    def settle(self, cluster_id: bytes) -> None:
        """The node has started here."""
        is_news = self.is_barred or any(stay.place != self._place for stay in (self._stored or [])[-1:])
        self._stored, self._refusals = None, [each for each in self._refusals if each != self._place]
        self.save(cluster_id, durably=is_news)

    def bar(self, cluster_id: bytes) -> None:
        """Remember a refusal at this place."""
        self._refusals += [] if self.is_barred else [self._place]
        self.save(cluster_id, durably=True)

    def save(self, cluster_id: bytes, durably: bool = False) -> None:
        """Write the file; before `settle` only a refusal."""
        if self._path is None or not (durably or self._stored is None):
            return
        stays = self._stored
        if stays is None:
            here = Stay(self._place, self.tenure)
            stays = [*self._earlier, here] if here.is_slip else [here]
        *earlier, last = [[stay.place, stay.tenure.plain()] for stay in stays or [Stay([], Tenure())]]
        content = [cluster_id.hex(), *last, self._refusals[-_MOST_REFUSALS:], *earlier]
        write_residence(self._path, json.dumps(content, separators=(",", ":")).encode(), durably)


def _read_stay(plain: object) -> Stay | None:
    match plain:
        case [[_, *_] as place, fields]:
            tenure = read_tenure(fields) or Tenure()
            return Stay([str(digest) for digest in place], tenure._replace(outages=tenure.outages or ()))
    return None


def _with_outage(tenure: Tenure, paused_ms: int, resumed_ms: int) -> Tenure:
    """Return the tenure with a new last outage; `resumed_ms` is NEVER while that lasts.

    A restore or recovery may have happened during an earlier one, so some are kept.  The one that is shortest for its
    age is forgotten first: elections and restarts must not push out the loss of the cluster.
    """
    outages = list(tenure.outages or ())
    if 0 < tenure.paused_ms < tenure.resumed_ms < NEVER:
        outages.append((tenure.paused_ms, tenure.resumed_ms))
    if len(outages) > MOST_OUTAGES:
        outages.remove(min(outages, key=lambda outage: (outage[1] - outage[0]) / max(1, paused_ms - outage[0])))
    return tenure._replace(paused_ms=paused_ms, resumed_ms=resumed_ms, outages=tuple(outages))
