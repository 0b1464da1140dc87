"""Tracks what each client's lease holds in the queue, so that all of it can be released when the client dies.

Each client has a *lease*, which expires unless the client renews it.  These belong to a lease:

- *Reservations*: the jobs that the client works on, grouped by *ticket* (the number of the `reserve` that got them).
- *Waiters*: `reserve` requests that found no job, and wait in line at their tubes for the next one.
- *Pins*: claims that keep a tube in existence, even while it is empty, as long as the lease lasts.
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
"""The limit on *links*.  Each lease, each pin, and each tube of a waiter or a consumer counts as one link.

Links are not charged to the byte quota, because workers could then not connect to a full queue in order to empty it.
"""

# The bits of a reservation's mode.
UNTIMED: Final = 1
"""The reservation has no time to run: it lasts as long as its lease."""
LAZY: Final = 2
"""The reservation counts as an attempt only once the worker sends `start`."""


def topic(lease: int, ticket: int) -> str:
    """Return the name of the event ("topic") for the waiting `reserve` request with this lease and number (`ticket`).

    The worker's blocking query waits for this event, which fires when the request gets a job or is removed.
    """
    return f"{lease}.{ticket}"


@dataclass(slots=True)
class Holder:
    """Everything that one lease holds: pinned tubes, waiting `reserve` requests, reserved jobs and consumers."""

    # The highest cancelled ticket.  A `reserve` with a ticket up to this one is refused, since its `cancel` may have
    # overtaken it.
    fence: int = 0
    pins: set[str] = field(default_factory=set)
    waiting: set[int] = field(default_factory=set)
    jobs: dict[int, list[int]] = field(default_factory=dict)  # The ids of the reserved jobs, by ticket.
    consumers: dict[int, list[str]] = field(default_factory=dict)  # The subscribed tubes, by consumer number.


class Holders:
    """All client leases, and what they hold: reserved jobs, waiting requests, and claims on tubes.

    Args:
        on_leave: called with the name of a tube that has lost a waiter, a consumer or a pin.

    Attributes:
        leases: the live leases, with their deadlines.
        by_lease: what each lease holds.  An ended lease stays here until its jobs and pins are released, which can
            take several log entries.
        ended: the ended leases whose jobs and pins are still being released, oldest first.
        waiters: the tubes and the reservation mode of each waiting `reserve`, by lease and ticket.
        lines: for each tube, the lease and ticket of its waiters, oldest first.
        pins, consumers: the number of pins and of consumers of each tube.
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
        """Raise QuotaExceeded if tracking `links` more objects would exceed the limit, `MAX_LINKS`.

        Each lease counts as one.  So does each tube that a lease keeps alive, waits for, or consumes from.
        """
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
        """Return the sorted ids of the jobs that a lease has reserved with its `reserve` request numbered `ticket`."""
        return sorted(self.by_lease[lease].jobs.get(ticket, ())) if lease in self.by_lease else []

    def end(self, lease: int, at: ApplyContext) -> None:
        """Record that a lease was revoked or has expired.

        Its waiting `reserve` requests are removed immediately, so that no further job goes to a dead worker.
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
        """Make a `reserve` request that found no job wait for one, at the end of each of these tubes' waiting lines.

        `ticket` is the request's number within the lease.  `mode` has its option bits, for when it gets a job.
        """
        names = tuple(dict.fromkeys(tubes))
        self.waiters[lease, ticket] = names, mode
        self.by_lease[lease].waiting.add(ticket)
        self._links += len(names)
        for name in names:
            self.lines.setdefault(name, OrderedDict())[lease, ticket] = None

    def dismiss(self, lease: int, ticket: int, at: ApplyContext) -> None:
        """Remove a `reserve` request from its waiting lines, and wake the worker's query that waits for its jobs.

        `ticket` is the request's number within the lease.  Do nothing if the request is not waiting.
        """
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
        """Pin a tube to the lease of `holder`, which keeps the tube in existence, even if empty, during the lease."""
        if tube not in holder.pins:
            holder.pins.add(tube)
            self.pins[tube] += 1
            self._links += 1

    def unpin(self, holder: Holder, tube: str) -> None:
        """Remove the pin with which the lease of `holder` keeps a tube in existence, if it has one."""
        if tube in holder.pins:
            holder.pins.remove(tube)
            self.pins[tube] -= 1
            self._on_leave(tube)
            self._links -= 1
            if not self.pins[tube]:
                del self.pins[tube]

    def capture(self) -> list[Any]:
        """Return a copy of the leases, their claims on tubes, and their waiting requests, for a snapshot.

        Consumers are saved by `capture_consumers`.  Reservations are omitted, since each job records who reserved it.
        """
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
        """Restore this object, which must be empty, from a snapshot.  The arguments are what `capture` returned."""
        self.leases.restore(leases)
        self.ended = ended
        for lease, fence, pins in holders:
            holder = self.by_lease[lease] = Holder(fence)
            for tube in pins:
                self.pin(holder, tube)
        for (lease, ticket), (tubes, mode) in waiters:
            self.wait(lease, ticket, tubes, mode)
