"""`Keepalive` renews a client's leases and tells each owner when its lease is lost, for any state machine::

    def renew(client, ids, timeout):  # Returns the ids that have expired.
        return (yield client.propose_async({"op": "renew", "ids": ids}, timeout))

    sent = clock(client)
    hold = Hold(client.propose({"op": "grant", "ttl": 10}), ttl=10)
    keepalive(client, renew).keep(hold, sent)
    hold.lost.add_done_callback(stop_working)

An owner that is cut off from the group treats its lease as expired before the group expires it.  Renewal runs in the
client's thread.
"""

from __future__ import annotations

import logging
import math
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Final

from raftplug.client.client import Client
from raftplug.client.connection import runner_of
from raftplug.core import Future
from raftplug.errors import PermissionDenied, RaftplugError
from raftplug.facade import Steps
from raftplug.kit.closing import is_closing
from raftplug.runtime import forks, threads

__all__ = ["BELIEF", "Hold", "Keepalive", "Renew", "clock", "keepalive"]

_logger = logging.getLogger("raftplug")

Renew = Callable[[Client, list[int], float], Steps[Iterable[int]]]
"""A generator function `(client, ids, timeout)` that renews leases, yields its futures, and returns the expired ids.

If a future fails or the function raises a RaftplugError, the renewal of all these leases is retried.  The function must
not block.
"""

BELIEF: Final = 0.9
"""The fraction of the TTL for which a holder may rely on its lease, since clock rates may differ by 10%."""
_PERIOD: Final = 1 / 3  # The interval between renewals, as a fraction of the TTL.
_PAUSE: Final = 1 / 30  # The delay before a failed renewal is retried, as a fraction of the TTL.


def clock(client: Client | None = None) -> float:
    """Return monotonic time in seconds, including suspension of the host where the platform supports that.

    Args:
        client: the client whose clock to read; in a `VirtualCluster`, that clock is virtual.  If None, the current
            thread's clock is read.
    """
    return threads.clock_of(client)()


class Hold:
    """The client's state of one lease, which `Keepalive` updates.

    Args:
        id: identifies the lease in the state machine.
        ttl: the time to live, in seconds.

    Attributes:
        token: the fencing token; 0 until the client knows that the lease is granted.
        deadline: the `clock` time from which the client must treat the lease as expired.
        renews: whether the lease is renewed.
        renew_at (float): the `clock` time of the next renewal; infinity while one is in flight.
        lost: a future that completes when the lease is lost, but not when it is released.
        label: describes the lease in the warning about its loss, such as "lock 'report'".  If None, the warning
            names the lease by its id, and is only logged if the lease was granted.
        anchor: None, or a weak reference.  Once the referenced object is garbage-collected, the lease is lost instead
            of being renewed.
        on_close: None, or a transition that ends the lease.  When the client closes or the process exits, the lease
            is lost and this transition is proposed, so that other clients need not wait for the TTL.
        pid (int): the id of the process that created this object.
    """

    __slots__ = (
        "__weakref__",
        "_clock",
        "_generation",
        "_is_reported",
        "anchor",
        "deadline",
        "id",
        "label",
        "lost",
        "on_close",
        "pid",
        "renew_at",
        "renews",
        "token",
        "ttl",
    )

    def __init__(self, id: int, ttl: float) -> None:
        self.id = id
        self.ttl = ttl
        self.token = 0
        self.deadline = 0.0
        self.renews = True
        self.renew_at = math.inf
        self.lost: Future[None] = Future()
        self.label: str | None = None
        self._is_reported = False
        self.anchor: Callable[[], object] | None = None
        self.on_close: Any = None
        self.pid = os.getpid()
        forks.notice()
        self._generation = forks.generation
        self._clock: Callable[[], float] = clock

    def is_held(self) -> bool:
        """Whether the client may rely on the lease.  Always False in a forked child."""
        return bool(self.token) and not self.lost.done() and self._clock() < self.deadline and not self.is_inherited()

    def is_inherited(self) -> bool:
        """Whether the lease belongs to a process that this one was forked from."""
        forks.notice()  # Process ids are not enough: a child in another PID namespace may have the same id.
        return forks.generation != self._generation

    def require_own(self, what: str) -> None:
        """Raise InvalidArgument if the lease was inherited through a fork.  `what` names it, such as "this lock"."""
        if self.is_inherited():
            raise forks.refusal(what, "only that process may renew or end it")

    def report_loss(self) -> None:
        """Log a warning that the lease is lost, at most once.  Call this if you notice the loss before `Keepalive`."""
        if self._is_reported or not (self.token or self.label):
            return
        self._is_reported = True
        is_overdue = self._clock() >= self.deadline
        reason = f"it was not renewed within its TTL of {self.ttl:g} s" if is_overdue else "its lease has ended"
        _logger.warning("this process has lost %s: %s", self.label or f"lease {self.id}", reason)

    def renewed(self, sent: float) -> None:
        """Record a successful renewal whose request was sent at `sent`."""
        self.deadline = max(self.deadline, sent + BELIEF * self.ttl)
        self.renew_at = sent + _PERIOD * self.ttl

    def next(self) -> float:
        """Return the `clock` time of the next renewal or the deadline, whichever comes first."""
        return min(self.renew_at if self.renews else math.inf, self.deadline if self.token else math.inf)


class Keepalive:
    """Renews the leases of one client, in batches, until they are removed.  Thread-safe.

    It holds only a weak reference to the client.  If the client is garbage-collected, the leases are lost.  A forked
    child starts with no leases.
    """

    def __init__(self, client: Client, renew: Renew) -> None:
        self._renew = renew
        self._client = weakref.ref(client)
        self._clock = threads.clock_of(client)
        self._reset()

    def forked(self) -> None:
        """Forget all leases and timers in a forked child, because they belong to the parent."""
        self._reset()

    def _reset(self) -> None:
        self._lock = threading.RLock()  # Reentrant, since a signal handler may interrupt a call and make another.
        self._holds: dict[int, Hold] = {}
        self._timer: tuple[float, Future] = (math.inf, Future())  # The due time and future of the latest timer.
        # The leases that have `on_close`.  They stay here as long as their owners reference them, which includes the
        # time before renewal starts and after it stops.
        self._ending_with_client: weakref.WeakSet[Hold] = weakref.WeakSet()
        self._follows_close = False  # Whether `_closing` is registered with this process's connection.
        forks.follow(self)

    @property
    def _mutex(self) -> threading.RLock:
        forks.notice()
        # During interpreter shutdown, a frozen thread may hold the lock forever, so return a fresh lock.
        return threading.RLock() if sys.is_finalizing() else self._lock

    def keep(self, hold: Hold, sent: float, renew: bool = True) -> None:
        """Combine `add` and `grant`, for a lease without a fencing token.

        If the lease is already past its deadline, it is lost immediately.
        """
        hold.token, hold.renews = 1, renew
        self.add(hold, sent)

    def find(self, id: int) -> Hold | None:
        """Return the lease with this id, or None if it was removed, lost or never added."""
        forks.notice()
        return self._holds.get(id)

    def add(self, hold: Hold, sent: float) -> None:
        """Start renewing a lease.  `sent` is the `clock` time at which the request that created it was sent."""
        with self._mutex:
            self._wake_at(sent + _PERIOD * hold.ttl)  # Set the timer first: a signal may interrupt this call anywhere.
            if hold.on_close is not None and not self.end_with_client(hold):
                return  # The client is already closing.  The lease is not added, so `grant` will fail.
            hold._clock = self._clock
            hold.renewed(sent)
            self._holds[hold.id] = hold
        self._wake_at(hold.next())

    def grant(self, hold: Hold, token: int, renew: bool) -> bool:
        """Mark the lease as granted, and start enforcing its deadline.  Returns False if it may already have expired.

        Args:
            hold: the lease.
            token: its fencing token.
            renew: whether to keep renewing it.
        """
        with self._mutex:
            if self._holds.get(hold.id) is not hold or self._clock() >= hold.deadline:
                return False
            hold.token, hold.renews = token, renew
        self._wake_at(hold.next())
        return True

    def shorten(self, hold: Hold, ttl: float, sent: float) -> None:
        """Prepare for a renewal with a different TTL.  Call this before you send the request.

        If the new TTL is shorter, the deadline moves earlier now, because the renewal may apply even if no response
        arrives.
        """
        with self._mutex:
            if ttl < hold.ttl:
                self._wake_at(sent + BELIEF * ttl)
                hold.ttl, hold.deadline = ttl, min(hold.deadline, sent + BELIEF * ttl)

    def extend(self, hold: Hold, ttl: float, sent: float) -> None:
        """Record a successful renewal with a different TTL, whose request was sent at `sent`."""
        with self._mutex:
            self._wake_at(sent + _PERIOD * ttl)
            hold.ttl, hold.deadline, hold.renew_at = ttl, sent + BELIEF * ttl, sent + _PERIOD * ttl

    def abandon(self, hold: Hold) -> bool:
        """Remove a lease that is not granted yet, so that `grant` will fail.  Returns whether it was removed."""
        with self._mutex:
            return not hold.token and self._holds.pop(hold.id, None) is not None

    def remove(self, hold: Hold) -> None:
        """Forget a released lease: it is no longer renewed or reported as lost."""
        with self._mutex:
            self._holds.pop(hold.id, None)

    def end_with_client(self, hold: Hold) -> bool:
        """Arrange for a lease's `on_close` transition to be proposed when the client closes.

        Returns False if the client has already begun to close.  `add` calls this too, but call it before you request
        the lease, so that the lease is ended no matter how far its owner has got when the client closes.
        """
        runner = runner_of(self._client())
        if runner is None:
            return True
        with self._mutex:
            self._ending_with_client.add(hold)
            if not self._follows_close:
                runner.repairs.add_source(self._closing)
                self._follows_close = True
        return not runner.is_stopping

    def _closing(self) -> list[Any]:
        """Mark the leases that have `on_close` as lost, and return those transitions.  Runs in the client's thread."""
        with self._mutex:
            ending = sorted(self._ending_with_client, key=lambda hold: hold.id)
            lost = self._take([hold for hold in ending if hold.id in self._holds])
        # Notify the owners before the leases are released, since another process may then acquire them.
        self._end(lost)
        # An owner may have cleared `on_close` in order to end the lease itself.
        return [hold.on_close for hold in ending if hold.on_close is not None]

    def _wake_at(self, when: float) -> None:
        """Make sure that `_woken` is called no later than `when`."""
        client, (ends, timer) = self._client(), self._timer
        if client is not None and when < (math.inf if timer.done() else ends):
            # Record the timer only after it is set.  A signal or a race may then cause an extra timer, but never a
            # missing one.
            self._timer = when, client.sleep_async(max(0.0, when - self._clock()), interruptible=True, then=self._woken)

    def _woken(self, future: Future) -> None:
        """Handle the timer: expire overdue leases and renew those that are due.  Runs in the client's thread."""
        # The timer fails if the client is closed, and also if its cluster was replaced.  All leases are then lost,
        # because the new cluster may grant them to other clients.
        is_closed = future.exception(0) is not None
        with self._mutex:
            now, holds = self._clock(), [*self._holds.values()]
            # The timer's result is True after a cluster recovery, which may have dropped any lease.  Only a renewal
            # can confirm a lease, so renew all now, and expire those that are not being renewed.
            if not is_closed and future.result(0):
                for hold in holds:
                    hold.renew_at, hold.deadline = now, hold.deadline if hold.renews else now
            lost = self._take([hold for hold in holds if is_closed or (hold.token and now >= hold.deadline)])
            lost += self._take([hold for hold in holds if hold.anchor is not None and hold.anchor() is None])
            holds = [hold for hold in self._holds.values() if hold.renews]
            if any(now >= hold.renew_at for hold in holds):
                # Also renew the leases that are due soon, so that eventually one transition renews all of them.
                holds = [hold for hold in holds if now >= hold.renew_at - hold.ttl * _PERIOD / 2]
                for hold in holds:
                    hold.renew_at = math.inf
            else:
                holds = []
        self._end(lost)
        client = self._client()
        if holds and client is not None:
            asked, timeout = Future(), min(hold.ttl for hold in holds) * _PERIOD
            _drive(self._renew(client, [hold.id for hold in holds], timeout), None, asked)
            asked.when_done(lambda future: self._renewed(holds, now, future))
        self._plan()

    def _renewed(self, holds: list[Hold], sent: float, future: Future) -> None:
        """Handle the response to a renewal that was sent at `sent`.  Runs in the client's thread."""
        with self._mutex:
            now, lost = self._clock(), list[Hold]()
            try:
                ended = set(future.result(0))
            except PermissionDenied:
                # No retry can succeed.  Granted leases stay valid until their deadlines.  Leases that are not granted
                # yet have no deadline, so they are lost now.
                lost = self._take([hold for hold in holds if not hold.token])
            except RaftplugError:
                for hold in holds:
                    hold.renew_at = now + _PAUSE * hold.ttl
            else:
                # A lease past its deadline is lost even if it was renewed: the program may have seen it expire.
                lost = self._take([hold for hold in holds if hold.id in ended or (hold.token and now >= hold.deadline)])
                for hold in holds:
                    if hold.id in self._holds:
                        hold.renewed(sent)
        self._end(lost)
        self._plan()
        if isinstance(error := future.exception(0), PermissionDenied):
            _logger.error("%s cannot be renewed: %s", holds[0].label or "a lease", error)

    def _plan(self) -> None:
        """Set the timer for the earliest renewal or deadline."""
        with self._mutex:
            when = min((hold.next() for hold in self._holds.values()), default=math.inf)
        self._wake_at(when)

    def _take(self, holds: Iterable[Hold]) -> list[Hold]:
        """Remove lost leases, and return those that had not been removed before."""
        return [hold for hold in holds if self._holds.pop(hold.id, None) is not None]

    def _end(self, lost: list[Hold]) -> None:
        """Notify the owners of lost leases.

        Do not hold the mutex: if the client is closed, the owners' callbacks may run inside this call.
        """
        if not lost:
            return
        client = self._client()
        is_intended = client is not None and is_closing(client)
        for hold in lost:
            hold.lost.set_result(None)
        if not is_intended:
            for hold in lost:  # Log last, since a log handler may be slow.
                hold.report_loss()


def _drive(steps: Steps[Iterable[int]], last: Future | None, outcome: Future) -> None:
    """Resume a renewal generator with the result of `last`, without blocking.  `outcome` receives its return value."""
    try:
        while last is None or last.done():
            last = steps.send(None if last is None else last.result(0))
    except StopIteration as end:
        outcome.set_result(end.value)
    except RaftplugError as error:
        outcome.set_exception(error)
    else:
        last.when_done(lambda done: _drive(steps, done, outcome))


_keepalives: weakref.WeakKeyDictionary[Client, dict[Renew, Keepalive]] = weakref.WeakKeyDictionary()


def keepalive(client: Client, renew: Renew) -> Keepalive:
    """Return the shared `Keepalive` for a client and a module-level `renew` function.

    The `Keepalive` lives as long as the client.
    """
    # Rely on the atomic `setdefault` instead of a lock, which a fork could copy while it is held.
    known = _keepalives.setdefault(client, {})
    return known.get(renew) or known.setdefault(renew, Keepalive(client, renew))
