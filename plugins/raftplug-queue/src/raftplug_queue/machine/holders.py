"""Who holds what in the queue, so that all of it can be released when a worker dies.

Each client has a *lease*, which expires unless the client renews it.  These belong to a lease:

- *Reservations*: the jobs that it works on, by the *ticket* (the number) of the `reserve` that got them.
- *Waiters*: tickets that found no job, and stand in line at their tubes for the next one.
- *Pins*: tubes that exist, even while they are empty, as long as the lease lasts.
- *Consumers*: Celery's subscriptions to tubes, which are counted.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from raftplug import ApplyContext
from raftplug.errors import QuotaExceeded
from raftplug.leases import Leases
from raftplug_queue.errors import LeaseExpired
from raftplug_queue.machine.requests import SECOND

MAX_LINKS: Final = 100_000
"""The limit on *links*: each lease, each pin, and each tube of a waiter or a consumer is one.

Links do not count towards the quota of bytes.  Otherwise no worker could connect to empty a full queue.
"""

# The bits of a reservation's mode.
UNTIMED: Final = 1
"""The reservation has no time to run: it lasts as long as its lease."""
LAZY: Final = 2
"""The reservation counts as an attempt only once the worker sends `start`."""


def topic(lease: int, ticket: int) -> str:
    """Return the topic that wakes a waiter's query when the waiter gets a job or is removed."""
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
    """All leases, with indexes of what they hold.

    Args:
        on_leave: called with a tube that has lost a waiter, a consumer or a pin.

    Attributes:
        leases: those that have not ended, with their deadlines.
        by_lease: what each lease holds.  One that has ended stays here until its jobs and pins are released, which
            can take several log entries.
        ended: the leases that wait for this, oldest first.
        waiters: by lease and ticket, the tubes and the mode of each waiter.
        lines: by tube, the lease and ticket of its waiters, oldest first.
        pins, consumers: by tube, how many it has.
    """

    def __init__(self, on_leave: Callable[[str], None]) -> None:
        self._on_leave = on_leave
        self.leases = Leases()
        self.by_lease: dict[int, Holder] = {}
        self.ended: list[int] = []
        self.waiters: dict[tuple[int, int], tuple[tuple[str, ...], int]] = {}
        self.lines: dict[str, OrderedDict[tuple[int, int], None]] = {}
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
        """Return what a lease holds.  Raise LeaseExpired if the lease has ended."""
        if lease not in self.leases:
            raise LeaseExpired(f"lease {lease} has expired")
        return self.by_lease[lease]

    def jobs(self, lease: int, ticket: int) -> list[int]:
        """Return the sorted ids of the jobs that are reserved under a ticket."""
        return sorted(self.by_lease[lease].jobs.get(ticket, ())) if lease in self.by_lease else []

    def end(self, lease: int, at: ApplyContext) -> None:
        """Record that a lease was revoked or has expired.

        Its waiters are removed at once, so that no further job goes to a dead worker.
        """
        self.ended.append(lease)
        for ticket in sorted(self.by_lease[lease].waiting):
            self.dismiss(lease, ticket, at)
        for consumer in list(self.by_lease[lease].consumers):
            self.consume(lease, consumer, [])

    def consume(self, lease: int, consumer: int, tubes: list[str]) -> None:
        """Replace the tubes that a consumer subscribes to.  An empty list removes the consumer."""
        consumers = self.by_lease[lease].consumers
        before = consumers.pop(consumer, [])
        if tubes:
            consumers[consumer] = tubes
        self._links += len(tubes) - len(before)
        self.consumers.update(tubes)
        for tube in before:
            self.consumers[tube] -= 1
            self._on_leave(tube)
            if not self.consumers[tube]:
                del self.consumers[tube]

    def wait(self, lease: int, ticket: int, tubes: list[str], mode: int) -> None:
        """Put a ticket at the end of the line of each of these tubes."""
        names = tuple(dict.fromkeys(tubes))
        self.waiters[lease, ticket] = names, mode
        self.by_lease[lease].waiting.add(ticket)
        self._links += len(names)
        for name in names:
            self.lines.setdefault(name, OrderedDict())[lease, ticket] = None

    def dismiss(self, lease: int, ticket: int, at: ApplyContext) -> None:
        """Remove a waiter, if it exists, and wake its query."""
        waiter = self.waiters.pop((lease, ticket), None)
        if waiter is None:
            return
        tubes, _ = waiter
        self.by_lease[lease].waiting.remove(ticket)
        self._links -= len(tubes)
        for tube in tubes:
            del self.lines[tube][lease, ticket]
            self._on_leave(tube)
            if not self.lines[tube]:
                del self.lines[tube]
        at.touch(topic(lease, ticket))

    def pin(self, holder: Holder, tube: str) -> None:
        """Keep a tube in existence while a lease lasts."""
        if tube not in holder.pins:
            holder.pins.add(tube)
            self.pins[tube] += 1
            self._links += 1

    def unpin(self, holder: Holder, tube: str) -> None:
        """Remove a lease's pin from a tube, if it has one."""
        if tube in holder.pins:
            holder.pins.remove(tube)
            self.pins[tube] -= 1
            self._on_leave(tube)
            self._links -= 1
            if not self.pins[tube]:
                del self.pins[tube]

    def capture(self) -> list[Any]:
        """Return a copy for a snapshot.  It omits the reservations, which the jobs record, and the consumers."""
        holders = [(lease, holder.fence, sorted(holder.pins)) for lease, holder in self.by_lease.items()]
        return [self.leases.snapshot(), holders, list(self.ended), list(self.waiters.items())]

    def capture_consumers(self) -> list[Any]:
        """Return the lease, number and tubes of each consumer, for a snapshot."""
        return [
            (lease, consumer, tubes)
            for lease, holder in self.by_lease.items()
            for consumer, tubes in holder.consumers.items()
        ]

    def load(self, leases: Any, holders: Any, ended: list[int], waiters: Any) -> None:
        """Fill a new object from `capture`."""
        self.leases.restore(leases)
        self.ended = ended
        for lease, fence, pins in holders:
            holder = self.by_lease[lease] = Holder(fence)
            for tube in pins:
                self.pin(holder, tube)
        for (lease, ticket), (tubes, mode) in waiters:
            self.wait(lease, ticket, tubes, mode)
