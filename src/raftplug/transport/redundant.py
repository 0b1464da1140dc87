"""Combines several independent transports, called *parts*, into one redundant transport.

Every message is sent over all parts, and the first copy to arrive is delivered.  There is no failover step, so losing
all parts but one causes no delay.  Two processes can communicate as long as they share one working part.

A single thread must wait on all parts, so `wait` polls the file descriptors of every part, and lets a part read when
one of its descriptors is ready.  The parts' discovery records are merged.  As long as some part is healthy, problems
of the other parts are reported only as reduced redundancy.
"""

from __future__ import annotations

import contextlib
import math
import socket
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from raftplug import core, system
from raftplug.base.constants import TEND_S
from raftplug.base.ids import Id
from raftplug.errors import TransportError
from raftplug.problems import Problem, coded
from raftplug.runtime.forks import follow
from raftplug.transport.cluster import POLL_S, Cluster, with_defaults

# Duplicates are filtered among at least this many recent messages.  A later duplicate may reach the node or client,
# which also drops it, but at a higher cost.
_REMEMBERED: Final = 2048
_AGREE_S: Final = 1.0  # Peer-gone reports from different parts within this time count as the same event.


class Redundant(Cluster):
    """A transport that sends every message over all of the transports in `parts`.  `Cluster` documents the methods.

    `parts` may be a generator that opens the transports.  If it raises, those already opened are closed.
    """

    def __init__(self, parts: Iterable[Any]) -> None:
        with contextlib.ExitStack() as opened:
            self._parts = [opened.enter_context(contextlib.closing(with_defaults(each))) for each in parts]
            self._wake_in, self._wake_out = map(opened.enter_context, socket.socketpair())
            self._opened = opened.pop_all()
        self.largest_message = min(each.largest_message for each in self._parts)
        self.is_metered = any(each.is_metered is True for each in self._parts)
        self._wake_out.setblocking(False)
        self._waker = core.Waker(partial(self._wake_out.send, b"!"))  # type: ignore[arg-type]
        self._is_believed: Callable[[dict[str, Any]], bool] = lambda record: True
        self._closed = False

        self._poll = system.poll()
        self._polled: list[dict[int, int] | None] = []  # Each part's descriptors, as registered in `_poll`.
        self._part_by_fd: dict[int, Cluster] = {}
        self._visit_all_at = 0.0  # When to let every part do its periodic work, even if no descriptor is ready.
        self._waited = False  # Whether `wait` has run since the last `receive_messages`.

        self._messages: list[bytes] = []
        # Hashes of recent messages, kept in two generations.  Dropping the older generation bounds memory use.
        self._seen: set[int] = set()
        self._seen_before: set[int] = set()

        # State for `_on_report`.  Parts are identified by their index in `_parts`.
        self._checking: set[int] = set()  # The parts that support `check_peer`.
        self._connected: set[int] = set()  # The parts that had a connection at the last check.
        self._reported_at: dict[Id, dict[int, float]] = {}  # When each part last reported each member as gone.
        follow(self)

    def forked(self) -> None:
        """Close the wake sockets that a forked child has inherited."""
        self._closed = True
        self._wake_in.close()
        self._wake_out.close()

    def close(self) -> None:
        self._closed = True
        self._opened.close()

    # -------------------------------------------------------------------- messages

    def send_message(self, to_id: Id, message: bytes) -> None:
        for part in self._parts:
            part.send_message(to_id, message)

    def flush(self) -> None:
        for part in self._parts:
            part.flush()

    def receive_messages(self) -> list[bytes]:
        if not self._waited:
            self.wait(0)
        self._waited = False
        messages = self._messages
        self._messages = []
        return messages

    def wait(self, timeout_s: float) -> None:
        self._waited = True
        now = time.monotonic()
        deadline = now + timeout_s
        while not self._closed:
            self._update_poll(now)
            may_block = self._waker.begin() and not self._messages
            limit_s = min(deadline, self._visit_all_at) - now if may_block else 0
            ready = []
            for fd, _ in self._poll.poll(max(0, math.ceil(1000 * limit_s))):
                if fd in self._part_by_fd:
                    ready.append(self._part_by_fd[fd])
                else:  # The wake socket.
                    self._wake_in.recv(4096)
                    self._waker.nudged = False
            must_return = self._waker.end()
            now = time.monotonic()
            if now >= self._visit_all_at:
                ready = self._parts
                self._visit_all_at = now + TEND_S
            for part in ready:
                # Return if a ready part has no messages, since it may have read new discovery records instead.
                # If it has only duplicates, keep waiting.
                if not self._collect(part):
                    must_return = True
            if must_return or self._messages or now >= deadline:
                return

    def wake(self) -> None:
        self._waker.wake()

    def _update_poll(self, now: float) -> None:
        """Make the parts send their queued messages, and register their current descriptors in `_poll`."""
        wanted = [part.descriptors() for part in self._parts]
        if None in wanted:  # A part without descriptors must be checked frequently.
            self._visit_all_at = min(self._visit_all_at, now + POLL_S)
        if wanted == self._polled:
            return
        self._polled = [None if each is None else dict(each) for each in wanted]
        self._part_by_fd = {}
        self._poll = system.poll()
        self._poll.register(self._wake_in, system.POLLIN)
        for part, events in zip(self._parts, wanted, strict=True):
            for fd, mask in (events or {}).items():
                self._part_by_fd[fd] = part
                self._poll.register(fd, mask)

    def _collect(self, part: Cluster) -> bool:
        """Read a part's messages and keep those not seen before.  Returns whether any arrived, even duplicates."""
        part.wait(0)
        arrived = part.receive_messages()
        if len(self._seen) > _REMEMBERED:
            self._seen_before = self._seen
            self._seen = set()
        for message in arrived:
            # Frames are numbered, so identical messages are duplicates.  A hash collision merely loses a message.
            digest = hash(message)
            if digest not in self._seen and digest not in self._seen_before:
                self._seen.add(digest)
                self._messages.append(message)
        return bool(arrived)

    # ------------------------------------------------------------------- directory

    def announce(self, record: dict[str, Any]) -> None:
        for part in self._parts:
            part.announce(record)

    def directory(self) -> list[dict[str, Any]]:
        """Return the discovery records of all parts, merged to one record per process."""
        listed = [(part.directory(), part) for part in self._parts]
        # Prefer connected parts: a disconnected part still lists processes that have left since.
        current = [records for records, part in listed if records and not _is_cut_off(part)]
        best: dict[str, dict[str, Any]] = {}
        for records in current or [records for records, _ in listed]:
            for record in records:
                name = repr((record.get("cluster"), record.get("id")))
                if best.setdefault(name, record) != record:
                    best[name] = max(best[name], record, key=self._preference)
        return list(best.values())

    def _preference(self, record: dict[str, Any]) -> tuple[bool, float]:
        """Return a sort key for competing records of one process: authentic records win, then the newest."""
        at = record.get("at")
        return self._is_believed(record), at if isinstance(at, int | float) else 0

    def directory_is_complete(self) -> bool:
        """Return whether at least one part has read all discovery records, and no healthy part is still reading.

        A part that reports a problem is not waited for, since the problem may be delaying it.
        """
        missing = [part for part in self._parts if not part.directory_is_complete()]
        return len(missing) < len(self._parts) and all(part.problems() for part in missing)

    def believe(self, is_believed: Callable[[dict[str, Any]], bool]) -> None:
        self._is_believed = is_believed
        for part in self._parts:
            part.believe(is_believed)

    # ------------------------------------------------------------------- diagnosis

    def problems(self) -> list[str]:
        """Return the problems of all parts.  If any part is healthy, they are reported as "redundancy_reduced"."""
        by_part = [coded("transport", part.problems()) for part in self._parts]
        distinct = dict.fromkeys(problem for problems in by_part for problem in problems)
        if all(by_part):
            return list(distinct)
        # Two processes that share an id are misconfigured, and a healthy part does not make up for that.
        return [each if each.code == "duplicate_id" else Problem("redundancy_reduced", each) for each in distinct]

    def round_trips(self) -> dict[str, float]:
        return {name: seconds for part in self._parts for name, seconds in part.round_trips().items()}

    def examine_server(self) -> dict[str, Any]:
        """Check the servers, and return the first usable server's result along with the problems of all servers.

        Raises only if no server is usable.
        """
        usable: list[dict[str, Any]] = []
        errors: list[TransportError] = []
        for part in sorted(self._parts, key=_is_cut_off):
            if usable and _is_cut_off(part):  # Skip it: checking a frozen server would take a second.
                errors += map(TransportError, part.problems())
                continue
            try:
                usable.append(part.examine_server() or {})
            except TransportError as error:
                errors.append(error)
        if not usable:
            refusal = TransportError("; ".join(map(str, errors)))
            refusal.may_pass = any(each.may_pass for each in errors)
            raise refusal
        problems = [text for each in usable for text in each.get("problems", ())]
        return {**usable[0], "problems": [*map(str, errors), *problems]}

    # ----------------------------------------------------------------------- hints

    def own_address(self) -> str | None:
        return next(filter(None, (part.own_address() for part in self._parts)), None)

    def register_leader(self, leader_id: Id | None) -> None:
        for part in self._parts:
            part.register_leader(leader_id)

    def set_cluster(self, cluster: bytes) -> None:
        for part in self._parts:
            part.set_cluster(cluster)

    def set_members(self, ids: frozenset[Id]) -> None:
        self._reported_at = {id: self._reported_at.get(id, {}) for id in ids}
        for part in self._parts:
            part.set_members(ids)

    def set_secrets(self, secrets: tuple[bytes, ...]) -> None:
        for part in self._parts:
            part.set_secrets(secrets)

    def on_peer_gone(self, report: Callable[[Id], None]) -> None:
        for number, part in enumerate(self._parts):
            part.on_peer_gone(partial(self._on_report, report, number))

    def check_peer(self, id: Id) -> bool:
        self._connected = {number for number, part in enumerate(self._parts) if not _is_cut_off(part)}
        self._checking = {number for number, part in enumerate(self._parts) if part.check_peer(id)}
        return bool(self._checking)

    def _on_report(self, report: Callable[[Id], None], number: int, id: Id) -> None:
        """Record that part `number` reported node `id` as gone, and call `report` once the parts agree.

        A node that has lost one server may still be using another, so every connected part that supports `check_peer`
        must report the node.  A report from a part without that support is forwarded immediately.  Thread-safe.
        """
        times = self._reported_at.get(id, {})
        now = time.monotonic()
        times[number] = now
        needed = self._checking & self._connected if number in self._checking else ()
        if all(now - times.get(each, -math.inf) < _AGREE_S for each in needed):
            report(id)


def _is_cut_off(part: Cluster) -> bool:
    """Return whether a part has no connection to its server."""
    return any(each.code == "redis_unreachable" for each in coded("transport", part.problems()))
