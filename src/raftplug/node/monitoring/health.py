"""Monitors the parts of a node that belong to no group: its disk, its certificates and its listeners.

While a node's disk accepts no writes, the node says so with each heartbeat, so that every peer knows whether a quorum
is left.  A joining node cannot answer clients until it knows the cluster id, so it tells its peers what is blocking it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftplug.base.ids import Id
from raftplug.base.settings import Settings
from raftplug.node.group_commit import COMMITTING
from raftplug.problems import CODES, Problem
from raftplug.replica.leader.stuck import TIMEOUTS
from raftplug.runtime.disks import DiskSpace
from raftplug.runtime.reporters import Certificate, Reporter
from raftplug.runtime.threads import Executor
from raftplug.storage.inodes import NONE_LEFT, Inodes
from raftplug.wire.obstacle import OF_DISK

if TYPE_CHECKING:
    from raftplug.core import GroupCommit
    from raftplug.replica.driver import Driver

_MEASURE_US: Final = 2_000_000
_MAX_CHARACTERS: Final = 300  # The maximum length of a problem's text in a note to a peer.
DISK_FULL: Final = "disk full: this node acknowledges nothing until there is space"


@dataclass(frozen=True, kw_only=True, slots=True)
class Host:
    """Facts about a node that come from its process rather than from its event loop.

    Attributes:
        data_dir: the data directory; None if the program passed an open storage.
        transport: "redis", or the URL scheme of another transport; None if the program passed an open transport.
        auto_join: whether the node's `auto_join` option is set.
        reporters: the node's listeners.  Other threads change this set.
        problems: returns additional problems.
    """

    data_dir: str | None = None
    transport: str | None = None
    auto_join: bool = False
    reporters: set[Reporter] = field(default_factory=set)
    problems: Callable[[], list[Problem]] = list


class _DiskNote(NamedTuple):
    """A peer's report of why its disk accepts no writes.  It expires unless the peer repeats it."""

    code: str
    valid_until: int


class _JoiningNote(NamedTuple):
    """A joining peer's report of what is blocking it.  It expires unless the peer repeats it."""

    problem: Problem
    valid_until: int


class Health:
    """Detects node-level problems for `status`, and exchanges reports of disk problems with the peers.

    Event loop thread only.  This class makes no call that a stuck disk could block, since that would stop the loop just
    when the problem has to be reported.  Times are in µs.

    Args:
        settings: the node's settings, which contain the thresholds.
        commit: the node's group commit.
        executor: runs jobs in the storage thread.
        wall_ms: wall-clock time, ms since 1970.
    """

    def __init__(self, settings: Settings, commit: GroupCommit, executor: Executor, wall_ms: Callable[[], int]) -> None:
        self.host = Host()
        self._settings = settings
        self._commit = commit
        self._executor = executor
        self._wall_ms = wall_ms
        # The writes of the commit that was in progress at the last heartbeat, and when they were first seen.
        self._writes: object = None
        self._writes_since = 0
        self._measured_at = -_MEASURE_US
        self._is_measuring = False
        self._disk: dict[str, int] | None = None
        self._inodes = Inodes()
        self._is_read_only = False
        self._peer_disks: dict[Id, _DiskNote] = {}
        self._joining: dict[Id, _JoiningNote] = {}

    def tick(self, now: int, peers: Iterable[Id], send: Callable[[Id, list[Any]], None]) -> None:
        """Check the disk.  If it accepts no writes, tell `peers` why, using `send`.  Call it once per heartbeat."""
        writes = self._commit.writes if self._commit.state == COMMITTING else None
        if writes is not self._writes:
            self._writes = writes
            self._writes_since = now
        # Query the file system's free space, but only one query at a time: on a stuck disk they would pile up.
        if now >= self._measured_at + _MEASURE_US and not self._is_measuring and self.host.data_dir is not None:
            self._measured_at = now
            self._is_measuring = True
            self._executor(self._measure, lambda error: None)
        codes = self._own_disk(now)
        if codes:
            for id in peers:
                send(id, ["disk", codes[0]])

    def tell_joining(
        self, drivers: Iterable[Driver], now: int, peers: Iterable[Id], send: Callable[[Id, list[Any]], None]
    ) -> None:
        """If a disk problem keeps this node from joining the cluster, tell the peers, so that their status shows it.

        Call it once per heartbeat until the cluster id is known.  Until then, this node cannot answer clients itself.
        """
        problems = [problem for problem in self._of_disk(now) if problem.code in OF_DISK]
        problems += filter(None, (driver.snapshots.shortage.problem(now) for driver in drivers))
        if problems:
            first = problems[0]
            for id in peers:
                send(id, ["joining", first.code, first[:_MAX_CHARACTERS]])

    def joining(self, now: int) -> dict[str, Any]:
        """Return the "joining" field for `status`, which lists the peers that have reported that they cannot join.

        Each row has a peer's id, and its problem's code and text.  If there is no such peer, the result is empty.
        """
        rows = [
            [id, note.problem.code, str(note.problem)] for id, note in self._joining.items() if now <= note.valid_until
        ]
        return {"joining": rows} if rows else {}

    def receive(self, source: Id, note: object, now: int) -> None:
        """Record a peer's report that its disk accepts no writes, or that it cannot join.  Ignore other messages."""
        valid_until = now + 1000 * self._settings.election_timeout_ms
        match note:
            case ["disk", str(code)] if code in OF_DISK:
                self._peer_disks[source] = _DiskNote(code, valid_until)
            case ["joining", str(code), str(text)] if code in CODES:
                self._joining[source] = _JoiningNote(Problem(code, text[:_MAX_CHARACTERS]), valid_until)

    def disks(self, own_id: Id, now: int) -> dict[Id, list[str]]:
        """Return, by node, the problem codes that explain why its disk accepts no writes."""
        of_peers = {id: [note.code] for id, note in self._peer_disks.items() if now <= note.valid_until}
        return {**of_peers, own_id: self._own_disk(now)}

    def _own_disk(self, now: int) -> list[str]:
        return [problem.code for problem in self._of_disk(now) if problem.code in OF_DISK]

    def _measure(self) -> None:
        """Read the file system's size and flags.  That may block, so it runs in the storage's thread."""
        disk, inodes = DiskSpace(), Inodes()  # If the call fails, old figures must not keep a warning alive.
        with suppress(OSError):
            found = os.statvfs(self.host.data_dir or "")
            self._is_read_only = bool(found.f_flag & os.ST_RDONLY)
            disk, inodes = DiskSpace.reported(found), Inodes.reported(found)
        self._disk = disk._asdict() if disk.total else None
        self._inodes = inodes
        self._is_measuring = False

    def fields(self) -> dict[str, Any]:
        """Return the fields that this class adds to a status."""
        return {
            "transport": self.host.transport,
            "auto_join": self.host.auto_join,
            "disk": self._disk and dict(self._disk),
            "certificates": [certificate._asdict() for certificate in self._certificates()],
        }

    def problems(self, now: int) -> list[Problem]:
        """Return the node's current problems."""
        reporters = self.host.reporters.copy()  # Other threads change the set.
        of_listeners = sorted({problem for reporter in reporters for problem in reporter._problems()})
        return [*self._of_disk(now), *self._of_certificates(), *of_listeners, *self.host.problems()]

    def _of_disk(self, now: int) -> Iterator[Problem]:
        """Yield the problems of the data directory's disk: full, read-only, unresponsive or nearly full."""
        inodes = self._inodes
        if self._commit.was_full:
            yield Problem("disk_full", f"{DISK_FULL}; {NONE_LEFT}" if inodes.are_exhausted() else DISK_FULL)
        if self._is_read_only:
            yield Problem("disk_read_only", "the file system of the data directory is read-only")
        waited_us = self._disk_wait_us(now)
        election_timeout_us = 1000 * self._settings.election_timeout_ms
        if waited_us >= TIMEOUTS * election_timeout_us:
            yield Problem("disk_stuck", f"the disk has not answered for {waited_us / 1e6:.0f} s")
        disk = self._disk
        # Cap the threshold at a tenth of the disk, or a small volume would always count as nearly full.
        if disk is not None and disk["free"] < min(self._settings.min_free_disk_bytes, disk["total"] // 10):
            text = f"the disk has {disk['free'] >> 20:,} of {disk['total'] >> 20:,} MiB free"
            yield Problem("disk_nearly_full", text)
        elif inodes.free < inodes.margin(self._settings.min_free_disk_bytes):
            yield Problem("disk_nearly_full", f"the disk has {inodes.free:,} of {inodes.total:,} inodes free")

    def _disk_wait_us(self, now: int) -> int:
        """Return how long the oldest unfinished disk operation has taken so far, or 0 if there is none.

        The operation is a commit, or the free-space query (`_measure`), which also runs on an idle node.
        """
        since = now
        if self._writes is self._commit.writes and self._commit.state == COMMITTING:
            since = min(since, self._writes_since)
        if self._is_measuring:
            since = min(since, self._measured_at)
        return now - since

    def _certificates(self) -> list[Certificate]:
        found = {certificate for reporter in self.host.reporters.copy() for certificate in reporter._expiries}
        return sorted(found, key=lambda certificate: (certificate.expires, certificate.file))

    def _of_certificates(self) -> Iterator[Problem]:
        for file, expires in self._certificates():
            left_ms = 1000 * expires - self._wall_ms()
            if left_ms >= self._settings.certificate_warning_ms:
                continue
            date = time.strftime("%Y-%m-%d %H:%M", time.gmtime(expires))
            if left_ms > 0:
                yield Problem("certificate_expiring", f"the certificate in {file} expires on {date} UTC")
            else:
                yield Problem("certificate_expired", f"the certificate in {file} expired on {date} UTC")
