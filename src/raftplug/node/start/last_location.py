"""Remembers where a data directory has last run, what it did there, and where it was refused.

A *place* is a prefix on a server.  The directory's *run history* at its place (`RunHistory`) says when it first ran
there, last had a leader, last saw a write, and when its outages were.  The node announces it, and `identity.rivalry`
decides by it which of two clusters goes on.  It must survive restarts, so it is kept in the file `residence`.  That
file is rewritten with each announcement, but synced only for a new place or a refusal.

A move to another place may be a *slip*, such as a mistyped prefix, and that must not cost a cluster its standing.  So
until a write is acknowledged at the new place, the file also keeps the earlier *stays*.  A directory that goes back
resumes its old history, as if it had only been stopped.

The file is one JSON list: `[cluster id, place, run history, refusals, *earlier stays]`.  The place and the history are
those of the last stay, the refusals are places, and each earlier stay is `[place, run history]`, the oldest first.
If there are refusals, a last item follows: the names of their remedies, in one text.  Releases up to 0.6.0 skip it.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
import threading
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from raftplug._base.constants import NEVER
from raftplug._base.ids import NO_CLUSTER
from raftplug._util.threads import Job
from raftplug.identity.facts import Arrival
from raftplug.identity.observer import LATE_US, SKEW_MS
from raftplug.identity.verdicts import Remedy
from raftplug.node.registry.announcements import interval_us
from raftplug.replica.driver import Driver
from raftplug.storage.residence import read_residence, unrecorded_ms, write_residence
from raftplug.urls import each_of
from raftplug.wire.directory_record import MOST_OUTAGES, NodeRecord, RunHistory, read_run_history

_MOST_REFUSALS: Final = 16


def place_of(url: str, prefix: str) -> list[str]:
    """Return a place: the digests of the prefix and of the servers.  Another password makes no other place."""
    servers = sorted(re.sub(r"(?<=//).*@|password=[^&]*", "", server) for server in each_of(url))
    return [_digest(prefix), _digest(servers)]


def _digest(value: object) -> str:
    return hashlib.blake2b(ascii(value).encode(), digest_size=6).hexdigest()


def _prefix_of(place: list[str]) -> str:
    return place[0]


class Stay(NamedTuple):
    """A place, and the run history of a directory there."""

    place: list[str]
    run_history: RunHistory

    @property
    def is_slip(self) -> bool:
        """Whether no write was acknowledged since it last came there, so that going back undoes the move."""
        return self.run_history.written_ms <= self.run_history.arrived_ms


_NO_STAY: Final = Stay(place=[], run_history=RunHistory())
"""Fills the fields of the last stay if the file has only refusals.  `_read_stay` drops it, since it has no place."""


class _Refusal(NamedTuple):
    """A place at which a directory is refused, and what its operator was told to do."""

    place: list[str]
    remedy: Remedy


class LastLocation:
    """Keeps one data directory's run history and refusals up to date.  Only the thread that has the loop uses it.

    A start calls `load`, and then `bar` if it is refused, or `settle` if it succeeds.  The running node calls `note`
    and `save`.

    Args:
        wall_ms: the wall clock.
        path: of the data directory.  Without one, nothing outlasts the process.
        place: where the node runs now: see `place_of`.

    Attributes:
        run_history: the run history at this place.
        arrival: whether the directory comes from another place.
        away: its history under the prefix that it comes from, if it had been moved there and had a leader there.
        submit: runs a job that writes the file.  A running node uses another thread, since a frozen volume blocks it.
    """

    def __init__(self, wall_ms: Callable[[], int], path: str | None = None, place: list[str] | None = None) -> None:
        now = wall_ms()
        self.run_history = RunHistory(since_ms=now, outages=())
        self.arrival = Arrival.HOME
        self.away: RunHistory | None = None
        self.submit: Callable[[Job], object] = lambda job: job()
        self._content = b""  # What the file should hold.
        self._is_write_queued = False
        self._writing = threading.Lock()
        self._wall_ms = wall_ms
        self._path = path
        self._place = place or []
        self._loaded: list[Stay] = []  # The stays that the file had before this start, the latest last.
        self._has_settled = False  # Whether the start has succeeded, so that the stay here belongs in the file.
        self._earlier: list[Stay] = []  # The stays that the directory can resume.
        self._refusals: list[_Refusal] = []
        # As of the last call of `note`:
        self._noted_ms = now
        self._was_led = False
        self._led_through_ms = 0  # No outage has begun before this time.
        self._write_counts: dict[str, int] = {}  # By group.

    @property
    def is_barred(self) -> bool:
        """Whether the directory was refused at this place, and has not run here since."""
        return any(refusal.place == self._place for refusal in self._refusals)

    @property
    def remedy(self) -> Remedy:
        """The remedy of the refusal at this place."""
        return next((refusal.remedy for refusal in self._refusals if refusal.place == self._place), Remedy.UNKNOWN)

    def load(self, cluster_id: bytes, name: str, take_over: bool, is_copy: bool = False) -> None:
        """Read the file before a start, and derive the run history at this place.

        Args:
            cluster_id, name: of the directory's cluster.
            take_over: whether the operator has told it to displace its rivals.
            is_copy: whether the cluster was restored or recovered.
        """
        stays = self._read(cluster_id)
        self._loaded = stays
        self._has_settled = False
        now = self._wall_ms()
        self.run_history = RunHistory(since_ms=now, name=name, outages=())
        if stays:
            last = stays[-1]
            if last.place == self._place:
                self._earlier = stays[:-1]
                self.run_history = _after_stop(last.run_history)
            else:
                # A write at the last place has made the move there final, so the stays before it are void.
                self._move(stays if last.is_slip else [last], is_copy)
                self.run_history = self.run_history._replace(arrived_ms=now)
        if take_over:
            self.run_history = self.run_history._replace(taken_ms=now)

    def _move(self, stays: list[Stay], is_copy: bool) -> None:
        """Arrive here from the last of `stays`.  All but the first of them are slips."""
        last = stays[-1]
        # Another URL may lead to the same server, but another prefix is certainly another place.
        has_other_prefix = _prefix_of(last.place) != _prefix_of(self._place)
        was_moved_there = last.run_history.arrived_ms > 0
        was_led_after_move = was_moved_there and last.run_history.led_ms > last.run_history.arrived_ms
        if has_other_prefix and was_led_after_move:
            self.away = last.run_history
        elsewhere = [stay for stay in stays if stay.place != self._place]
        if len(elsewhere) > 2:  # The file has room for two: keep the home, and the latest.
            elsewhere = [elsewhere[0], elsewhere[-1]]
        self._earlier = elsewhere
        here = next((stay.run_history for stay in stays if stay.place == self._place), None)
        # A copy that has never served belongs nowhere yet: its first start may have been the slip.
        is_unused = is_copy and not any(stay.run_history.written_ms or stay.run_history.origin for stay in stays)
        if here is not None:
            self.run_history = _after_stop(here)
        elif not is_unused:
            self.arrival = Arrival.MOVED
            self.run_history = self.run_history._replace(origin=_prefix_of(last.place))

    def _read(self, cluster_id: bytes) -> list[Stay]:
        """Load the refusals, and return the stays.  A file that is damaged, or from before a recovery, is ignored."""
        stays: list[Stay] = []
        with contextlib.suppress(ValueError, RecursionError):
            match json.loads(read_residence(self._path) if self._path else b""):
                case [id, place, fields, list(refusals), *earlier] if id in (cluster_id.hex(), NO_CLUSTER.hex()):
                    self._refusals = _read_refusals(refusals, earlier[-1] if earlier else None)
                    parsed = map(_read_stay, [*earlier, [place, fields]])
                    stays = [stay for stay in parsed if stay is not None]
        if stays and stays[-1].run_history.led_ms:
            stays[-1] = self._with_unrecorded_work(stays[-1])
        return stays

    def _with_unrecorded_work(self, stay: Stay) -> Stay:
        """Extend the last stay by the time for which a killed node went on writing after it had saved the file."""
        late_ms = unrecorded_ms(self._path or "")
        if not late_ms:
            return stay
        run_history = stay.run_history._replace(led_ms=stay.run_history.led_ms + late_ms)
        if stay.place != self._place:  # It may have been killed there just after a write, so that was no mere slip.
            run_history = run_history._replace(written_ms=run_history.led_ms)
        return Stay(stay.place, run_history)

    def outbid(self, nodes: Collection[NodeRecord]) -> None:
        """Date the order to take over after all that these nodes have done, although their clocks may be ahead."""
        times = [at for node in nodes for at in (node.run_history.taken_ms, node.run_history.since_ms)]
        # A larger difference is corrected by whoever reads the records.
        latest_ms = max((at for at in times if at < self.run_history.taken_ms + SKEW_MS), default=0)
        self.run_history = self.run_history._replace(taken_ms=max(self.run_history.taken_ms, latest_ms + 1))

    def note(self, drivers: Collection[Driver], is_led: bool) -> None:
        """Bring the run history up to date.  `is_led` says whether one of the groups has a leader now."""
        now = self._wall_ms()
        before = self._write_counts
        self._write_counts = {driver.group: driver.compaction.count_writes() for driver in drivers}
        # A group's first count is only the baseline: those writes are from earlier runs.
        is_written = any(group in before and count > before[group] for group, count in self._write_counts.items())

        # The node calls this at least with each announcement, which then has `LATE_US` to spare.
        # A longer gap between two calls means that the process was suspended.  It then still believes in its leader,
        # and the writes that it finds are from before the gap.  Neither may count as work during the gap.
        gap_us = 1000 * (now - self._noted_ms)
        is_on_time = gap_us < interval_us(len(drivers)) + LATE_US
        if is_written:
            # The write is dated now only if the node was awake, and had a leader at either end of the gap.  Otherwise
            # it gets the time of the last call, so that the directory claims no later work than it has done.
            is_recent = is_on_time and (is_led or self._was_led)
            self.run_history = self.run_history._replace(written_ms=now if is_recent else self._noted_ms)

        if is_on_time and self._was_led:
            self._led_through_ms = now  # Even if the leader is gone now, that may have happened only a moment ago.
        elif is_led:  # An outage has just ended: the last call saw no leader, or the process was suspended since.
            began_ms = max(self.run_history.led_ms, self._led_through_ms)
            self.run_history = _with_outage(self.run_history, began_ms, now)
        if is_led:
            self.run_history = self.run_history._replace(led_ms=now)
        self._noted_ms = now
        self._was_led = is_led

    def settle(self, cluster_id: bytes) -> None:
        """Record that the node has started here, which ends a refusal at this place."""
        has_moved = bool(self._loaded) and self._loaded[-1].place != self._place
        was_barred = self.is_barred
        self._has_settled = True
        self._refusals = self._refusals_elsewhere()
        self.save(cluster_id, durably=has_moved or was_barred)  # A plain restart does not pay for a sync.

    def bar(self, cluster_id: bytes, remedy: Remedy) -> None:
        """Remember a refusal at this place."""
        self._refusals = [*self._refusals_elsewhere(), _Refusal(self._place, remedy)][-_MOST_REFUSALS:]
        self.save(cluster_id, durably=True)

    def _refusals_elsewhere(self) -> list[_Refusal]:
        return [refusal for refusal in self._refusals if refusal.place != self._place]

    def save(self, cluster_id: bytes, durably: bool = False) -> None:
        """Write the file.  Before `settle` only a refusal is written: a start that fails must not count as a move."""
        if self._path is None:
            return
        if self._has_settled:
            here = Stay(self._place, self.run_history)
            # A write here has made the move final, so the earlier stays can no longer be resumed.
            stays = [*self._earlier, here] if here.is_slip else [here]
        elif durably:  # This is `bar`, for a refused start.  The stays remain as they were.
            stays = self._loaded or [_NO_STAY]
        else:
            return
        last = stays[-1]
        earlier = [[stay.place, stay.run_history.plain()] for stay in stays[:-1]]
        places = [refusal.place for refusal in self._refusals]
        content = [cluster_id.hex(), last.place, last.run_history.plain(), places, *earlier]
        if self._refusals:
            content.append(" ".join(refusal.remedy.name for refusal in self._refusals))
        self._content = json.dumps(content, separators=(",", ":")).encode()
        if durably:  # The node is starting or ending, and must wait for it.
            self._write(durably=True)
        elif not self._is_write_queued:  # On a stuck disk the jobs would pile up.
            self._is_write_queued = True
            self.submit(self._write)

    def _write(self, durably: bool = False) -> None:
        """Write the latest content, so that a job that runs late cannot undo a refusal.  Any thread."""
        with self._writing:
            self._is_write_queued = False
            write_residence(self._path or "", self._content, durably)


def _read_refusals(places: list[list[str]], remedies: object) -> list[_Refusal]:
    """Pair the file's refusals with its last item, which may name their remedies."""
    names = iter(remedies.split() if isinstance(remedies, str) else ())
    return [_Refusal(place, Remedy.__members__.get(next(names, ""), Remedy.UNKNOWN)) for place in places]


def _read_stay(plain: object) -> Stay | None:
    """Parse a stay from the file, or return None if it is invalid."""
    match plain:
        case [[_, *_] as place, fields]:  # The place must not be empty.
            run_history = read_run_history(fields) or RunHistory()
            return Stay([str(digest) for digest in place], run_history._replace(outages=run_history.outages or ()))
    return None


def _after_stop(run_history: RunHistory) -> RunHistory:
    """Return the history of a directory that starts again: it has been in an outage since it last had a leader."""
    return _with_outage(run_history, run_history.led_ms, NEVER)


def _with_outage(run_history: RunHistory, paused_ms: int, resumed_ms: int) -> RunHistory:
    """Return the history with a new last outage; `resumed_ms` is NEVER while that lasts.

    A restore or recovery may have happened during an earlier one, so some are kept.  The one that is shortest for its
    age is forgotten first: elections and restarts must not push out the loss of the cluster.
    """

    def length_per_age(outage: tuple[int, int]) -> float:
        start, end = outage
        return (end - start) / max(1, paused_ms - start)

    outages = list(run_history.outages or ())
    # The outage that was the last one so far joins the earlier ones, if there is one and it is over.
    has_begun = run_history.paused_ms > 0
    has_ended = run_history.paused_ms < run_history.resumed_ms < NEVER
    if has_begun and has_ended:
        outages.append((run_history.paused_ms, run_history.resumed_ms))
    if len(outages) > MOST_OUTAGES:
        outages.remove(min(outages, key=length_per_age))
    return run_history._replace(paused_ms=paused_ms, resumed_ms=resumed_ms, outages=tuple(outages))
