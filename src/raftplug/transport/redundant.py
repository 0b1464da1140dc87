"""Several independent transports, the *parts*, as one: every message goes over all, and its first copy is delivered.

Nothing fails over, so the loss of all parts but one costs no time.  Two processes need one working part in common.

One thread must wait for all parts.  So `wait` polls the descriptors that they name, and lets a part read when one of
its own is ready.  The parts' directories are merged, and a problem that spares some part only reduces the redundancy.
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
from raftplug._base.constants import TEND_S
from raftplug._base.ids import Id
from raftplug._util.forks import follow
from raftplug.errors import TransportError
from raftplug.problems import Problem, coded
from raftplug.transport.cluster import POLL_S, Cluster, with_defaults

_REMEMBERED: Final = 2048  # A copy that is late by more messages may reach the owner, which drops it at a higher cost.
_AGREE_S: Final = 1.0  # Reports of several parts are about the same event if they are so close in time.


class Redundant(Cluster):
    """Sends over all `parts`.  `Cluster` documents the methods.

    `parts` may be a generator that opens them.  If it raises, the earlier ones are closed.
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
        self._polled: list[dict[int, int] | None] = []  # Each part's descriptors, as `_poll` has them.
        self._part_by_fd: dict[int, Cluster] = {}
        self._visit_all_at = 0.0  # When every part gets a turn for its periodic work, even if it is not ready.
        self._waited = False  # Since the last `receive_messages`.

        self._messages: list[bytes] = []
        # The hashes of recent messages, in two generations: dropping the older one bounds the memory.
        self._seen: set[int] = set()
        self._seen_before: set[int] = set()

        # For `_on_report`.  A part is named by its position.
        self._checking: set[int] = set()  # The parts that check peers.
        self._connected: set[int] = set()  # The parts that had a connection at the last check.
        self._reported_at: dict[Id, dict[int, float]] = {}  # When each part has reported a member as gone.
        follow(self)

    def forked(self) -> None:
        """In a forked child: close its copies of the wake sockets."""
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
                # A part that is ready without a message may have news of the directory.  Mere copies end no wait.
                if not self._collect(part):
                    must_return = True
            if must_return or self._messages or now >= deadline:
                return

    def wake(self) -> None:
        self._waker.wake()

    def _update_poll(self, now: float) -> None:
        """Have the parts send what is queued, and make `_poll` watch the descriptors that they name now."""
        wanted = [part.descriptors() for part in self._parts]
        if None in wanted:  # A part without descriptors must be asked frequently.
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
        """Let a part read, and keep its messages that are new.  Returns whether any arrived, copies included."""
        part.wait(0)
        arrived = part.receive_messages()
        if len(self._seen) > _REMEMBERED:
            self._seen_before = self._seen
            self._seen = set()
        for message in arrived:
            digest = hash(message)  # Frames are numbered, so equal ones are copies.  A collision is a lost message.
            if digest not in self._seen and digest not in self._seen_before:
                self._seen.add(digest)
                self._messages.append(message)
        return bool(arrived)

    # ------------------------------------------------------------------- directory

    def announce(self, record: dict[str, Any]) -> None:
        for part in self._parts:
            part.announce(record)

    def directory(self) -> list[dict[str, Any]]:
        """Merge the parts' directories."""
        listed = [(part.directory(), part) for part in self._parts]
        # A part that is cut off remembers processes that have left since.
        current = [records for records, part in listed if records and not _is_cut_off(part)]
        best: dict[str, dict[str, Any]] = {}
        for records in current or [records for records, _ in listed]:
            for record in records:
                name = repr((record.get("cluster"), record.get("id")))
                if best.setdefault(name, record) != record:
                    best[name] = max(best[name], record, key=self._preference)
        return list(best.values())

    def _preference(self, record: dict[str, Any]) -> tuple[bool, float]:
        """Rank the records of one process: an authentic one wins, and then the newest."""
        at = record.get("at")
        return self._is_believed(record), at if isinstance(at, int | float) else 0

    def directory_is_complete(self) -> bool:
        """Return whether some part's directory is complete, and every other part has a problem that may delay it."""
        missing = [part for part in self._parts if not part.directory_is_complete()]
        return len(missing) < len(self._parts) and all(part.problems() for part in missing)

    def believe(self, is_believed: Callable[[dict[str, Any]], bool]) -> None:
        self._is_believed = is_believed
        for part in self._parts:
            part.believe(is_believed)

    # ------------------------------------------------------------------- diagnosis

    def problems(self) -> list[str]:
        """Return the problems of all parts.  While some part has none, they only reduce the redundancy."""
        by_part = [coded("transport", part.problems()) for part in self._parts]
        distinct = dict.fromkeys(problem for problems in by_part for problem in problems)
        if all(by_part):
            return list(distinct)
        # A duplicate id is a fault of the processes, so a healthy part does not make up for it.
        return [each if each.code == "duplicate_id" else Problem("redundancy_reduced", each) for each in distinct]

    def round_trips(self) -> dict[str, float]:
        return {name: seconds for part in self._parts for name, seconds in part.round_trips().items()}

    def examine_server(self) -> dict[str, Any]:
        """Return the result of the first usable server, with the problems of all.  Raises only if none is usable."""
        usable: list[dict[str, Any]] = []
        errors: list[TransportError] = []
        for part in sorted(self._parts, key=_is_cut_off):
            if usable and _is_cut_off(part):  # Examining a frozen server would take a second.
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
        """Note that part `number` has reported a node as gone, and call `report` once all parts agree.  Any thread.

        A node that has lost one server may still use another, so every connected part that checks peers must report it.
        A report from a part that makes no such checks is passed on at once.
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
