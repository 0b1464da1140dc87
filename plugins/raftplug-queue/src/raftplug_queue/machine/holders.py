"""Leases, and the reservations, waiters and pinned tubes that belong to them."""

from __future__ import annotations

from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from typing import Any, Final

from raftplug import ApplyContext
from raftplug.errors import QuotaExceeded
from raftplug.leases import Leases
from raftplug_queue.errors import LeaseExpired
from raftplug_queue.machine.requests import SECOND

MAX_LINKS: Final = 100_000
"""Of leases, pins and the tubes of waiters together.  They are outside the quota, so a full queue can be emptied."""
UNTIMED: Final = 1
LAZY: Final = 2
"""The bits of a reservation's mode: it has no time to run; it is no attempt until `start`."""


def topic(lease: int, ticket: int) -> str:
    """What the query of a waiter waits for."""
    return f"{lease}.{ticket}"


@dataclass(slots=True)
class Holder:
    """What belongs to one lease."""

    fence: int = 0  # The highest cancelled ticket: a `reserve` up to it may have been overtaken by its `cancel`.
    pins: set[str] = field(default_factory=set)
    waiting: set[int] = field(default_factory=set)
    jobs: dict[int, list[int]] = field(default_factory=dict)  # By ticket.
    consumers: dict[int, list[str]] = field(default_factory=dict)  # The tubes of each.


class Holders:
    """All leases.  One that has ended stays in `ended` and `by_lease` until its jobs have been returned."""

    def __init__(self) -> None:
        self.leases = Leases()
        self.by_lease: dict[int, Holder] = {}
        self.ended: list[int] = []
        self.waiters: dict[tuple[int, int], tuple[tuple[str, ...], int]] = {}  # Tubes, and the mode.
        self.lines: dict[str, OrderedDict[tuple[int, int], None]] = {}  # The waiters of each tube, oldest first.
        self.pins: Counter[str] = Counter()
        self.consumers: Counter[str] = Counter()
        self._links = 0

    def require_room(self, links: int) -> None:
        """Raise QuotaExceeded unless so many more links fit."""
        if self._links + len(self.by_lease) + links > MAX_LINKS:
            raise QuotaExceeded(f"the queue has reached its limit of {MAX_LINKS:,} leases and watched tubes")

    def grant(self, lease: int, ttl: int, at: ApplyContext) -> None:
        """Create a lease, unless it exists."""
        if lease not in self.by_lease:
            self.require_room(1)
            self.leases.grant(lease, ttl / SECOND, at)
            self.by_lease[lease] = Holder()

    def living(self, lease: int) -> Holder:
        """The holder of a lease that has not ended."""
        if lease not in self.leases:
            raise LeaseExpired(f"lease {lease} has expired")
        return self.by_lease[lease]

    def jobs(self, lease: int, ticket: int) -> list[int]:
        """The ids that are reserved under a ticket."""
        return sorted(self.by_lease[lease].jobs.get(ticket, ())) if lease in self.by_lease else []

    def end(self, lease: int, at: ApplyContext) -> None:
        """Note that a lease was revoked or has expired."""
        self.ended.append(lease)
        for ticket in sorted(self.by_lease[lease].waiting):
            self.dismiss(lease, ticket, at)
        for consumer in list(self.by_lease[lease].consumers):
            self.consume(lease, consumer, [])

    def consume(self, lease: int, consumer: int, tubes: list[str]) -> None:
        """Set the tubes that count a consumer."""
        consumers = self.by_lease[lease].consumers
        before = consumers.pop(consumer, [])
        if tubes:
            consumers[consumer] = tubes
        self._links += len(tubes) - len(before)
        self.consumers.update(tubes)
        for tube in before:
            self.consumers[tube] -= 1
            if not self.consumers[tube]:
                del self.consumers[tube]

    def wait(self, lease: int, ticket: int, tubes: list[str], mode: int) -> None:
        """Add a waiter."""
        names = tuple(dict.fromkeys(tubes))
        self.waiters[lease, ticket] = names, mode
        self.by_lease[lease].waiting.add(ticket)
        self._links += len(names)
        for name in names:
            self.lines.setdefault(name, OrderedDict())[lease, ticket] = None

    def dismiss(self, lease: int, ticket: int, at: ApplyContext) -> None:
        """Remove a waiter, if it exists, and wake its query."""
        if waiter := self.waiters.pop((lease, ticket), None):
            self.by_lease[lease].waiting.remove(ticket)
            self._links -= len(waiter[0])
            for name in waiter[0]:
                del self.lines[name][lease, ticket]
                if not self.lines[name]:
                    del self.lines[name]
            at.touch(topic(lease, ticket))

    def pin(self, holder: Holder, tube: str) -> None:
        """Keep a tube in existence while a lease lasts."""
        if tube not in holder.pins:
            holder.pins.add(tube)
            self.pins[tube] += 1
            self._links += 1

    def unpin(self, holder: Holder, tube: str) -> None:
        """Undo `pin`."""
        if tube in holder.pins:
            holder.pins.remove(tube)
            self.pins[tube] -= 1
            self._links -= 1
            if not self.pins[tube]:
                del self.pins[tube]

    def capture(self) -> list[Any]:
        """Everything but the reservations, which the jobs record."""
        holders = [(lease, each.fence, sorted(each.pins)) for lease, each in self.by_lease.items()]
        return [self.leases.snapshot(), holders, list(self.ended), list(self.waiters.items())]

    def capture_consumers(self) -> list[Any]:
        """The arguments of `consume`."""
        return [(lease, *each) for lease, holder in self.by_lease.items() for each in holder.consumers.items()]

    def load(self, leases: Any, holders: Any, ended: list[int], waiters: Any) -> None:
        """Fill a new object from `capture`."""
        self.leases.restore(leases)
        self.ended = ended
        for lease, fence, pins in holders:
            holder = self.by_lease[lease] = Holder(fence)
            for tube in pins:
                self.pin(holder, tube)
        for key, waiter in waiters:
            self.wait(*key, *waiter)
