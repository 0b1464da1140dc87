"""`Contender`: what locks, semaphores and elections have in common.  Each method is written once, as a generator."""

from __future__ import annotations

import logging
import math
import os
import socket
import threading
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftplug import Client, Future
from raftplug.errors import ClusterError, InvalidArgument, TransitionFailed
from raftplug.facade import Steps
from raftplug.kit.keepalive import clock, keepalive
from raftplug_primitives.errors import LockLost, NotAcquired, NotHeld
from raftplug_primitives.tickets import Ticket, renew_tickets

_logger = logging.getLogger("raftplug.primitives")

_LEAST_PATIENCE_S: Final = 2.0
"""A request has this much time at least, also if the caller does not wait for the resource: a leader may have to be
elected."""


class Holder(NamedTuple):
    """A process that holds a resource.

    Attributes:
        name: the text that it gave as `holder`, by default host and process id.
        value: its plain data.
        token: its fencing token.
    """

    name: str
    value: Any
    token: int


class Contender:
    """Contends for one resource, and holds it at most once.  Any thread may release what another one acquired.

    A ticket in the resource's queue has a lease of `ttl` seconds, which the client renews in its own thread.

    Args:
        client: of a group that runs the state machine "primitives".
        name: of the resource.
        ttl: seconds, 1 to 86,400: how long the resource stays held after this process has died.
        timeout: seconds that `with` waits at most; None waits without limit, 0 only tries.
        renew: False: the resource is lost when the TTL is over, unless `extend` is called.
        holder: the text that others see; None is host and process id.
        value: plain data that others see.

    Raises:
        InvalidArgument: an argument is invalid.
    """

    _kind = "lock"
    _limit = 1

    def __init__(
        self,
        client: Client,
        name: str,
        ttl: float = 10.0,
        timeout: float | None = None,
        renew: bool = True,
        *,
        holder: str | None = None,
        value: Any = None,
    ) -> None:
        check_place(client, name)
        self.name = name
        self._client = client
        self._ttl = ttl_of(ttl)
        self._timeout = seconds_of(timeout)
        self._renew = renew
        self._holder = holder_of(holder)
        self._value = value
        self._keepalive = keepalive(client, renew_tickets)
        self._hold: Ticket | None = None
        self._taking = threading.Lock()  # Locked while a thread or task waits with this object.
        self._is_cancelled = False

    # -- without I/O -----------------------------------------------------------------------------------------------

    def is_held(self) -> bool:
        """Whether this object holds the resource for certain.  It asks nobody, and costs less than a microsecond."""
        return self._hold is not None and self._hold.is_held()

    @property
    def token(self) -> int:
        """The fencing token: higher than that of every earlier holder.  It stays the same after the resource was lost.

        Raises:
            NotHeld: the resource was not acquired, or was released.
        """
        return self._held().token

    @property
    def lost(self) -> Future:
        """A future that ends once the resource is lost; not if it is released.

        Raises:
            NotHeld: the resource was not acquired, or was released.
        """
        return self._held().lost

    def cancel(self) -> None:
        """End the wait of another thread: its `acquire` returns False, and so does each later one of this object.

        What this object holds, it keeps.
        """
        self._is_cancelled = True
        hold = self._hold
        if hold is not None and self._keepalive.abandon(hold):
            self._withdraw(hold, None)

    def _held(self) -> Ticket:
        if self._hold is None or not self._hold.token:
            raise NotHeld(self.name)
        return self._hold

    # -- steps -----------------------------------------------------------------------------------------------------

    def _acquire(self, timeout: float | None = None) -> Steps[bool]:
        """Wait until this object holds the resource.

        Args:
            timeout: seconds; None waits without limit, 0 only tries.

        Returns:
            False if the time is over, or `cancel` was called; nothing of the request is left then.

        Raises:
            InvalidArgument: this object holds the resource already, or another thread or task waits with it.
            ClusterError: the group cannot be reached.
        """
        return (yield from self._take(seconds_of(timeout))) is None

    def _release(self) -> Steps[bool]:
        """Give the resource back, to the next one that waits.

        Returns:
            False if this object did not hold it any more.

        Raises:
            ClusterError: the group cannot be reached; the resource is free when the TTL is over.
        """
        return (yield from self._give())

    def _extend(self, ttl: float | None = None) -> Steps[None]:
        """Let the lease begin again now, with `ttl` seconds from now on; None is the TTL that it has.

        Raises:
            NotHeld: the resource was not acquired, or was released.
            LockLost: the lease has ended.
            InvalidArgument: the TTL is invalid.
            ClusterError: the group cannot be reached.
        """
        hold = self._held()
        ttl = hold.ttl if ttl is None else ttl_of(ttl)
        sent = clock()
        self._keepalive.shorten(hold, ttl, sent)
        is_there = yield self._client.propose_async({"op": "extend", "ticket": hold.id, "ttl": ttl}, hold.ttl)
        if not is_there or not hold.is_held():
            raise LockLost(self.name, hold.token)
        self._keepalive.extend(hold, ttl, sent)

    def _holders(self) -> Steps[list[Holder]]:
        """Who holds the resource, in the order in which they got it."""
        request = {"op": "holders", "kind": self._kind, "name": self.name, "cursor": None}
        return holders_of((yield self._client.read_async(request))[1])

    def _contenders(self) -> Steps[list[str]]:
        """Who holds the resource, then who waits for it, in their order."""
        queue = yield self._client.read_async({"op": "queue", "kind": self._kind, "name": self.name})
        return [each["holder"] for each in (*queue["holders"], *queue["waiting"])]

    def _break_lock(self) -> Steps[bool]:
        """Take the resource from its holders, which lose it.  Returns whether there was one."""
        return bool((yield self._client.propose_async({"op": "break", "kind": self._kind, "name": self.name})))

    def _enter_block(self) -> Steps[None]:
        refused = yield from self._take(self._timeout)
        if refused is not None:
            raise NotAcquired(self.name, refused["holder"], refused["since"])

    def _exit_block(self, error: BaseException | None) -> Steps[None]:
        if self._hold is None:
            return  # The program has released it.
        token, was_held = self.token, self.is_held()
        try:
            was_held = yield from self._give()
        except ClusterError as reason:
            _logger.warning("%r ends by its TTL, since it could not be released: %s", self.name, reason)
        if not was_held and error is None:
            raise LockLost(self.name, token)

    # -- inside ----------------------------------------------------------------------------------------------------

    def _take(self, timeout: float | None) -> Steps[dict[str, Any] | None]:
        """Wait for the resource.  Returns None once it is held, or who holds it when the time is over."""
        is_free = self._taking.acquire(blocking=False)
        try:
            if not is_free or self.is_held():
                raise InvalidArgument(
                    f"this object holds {self.name!r} already, or waits for it: make one for each use"
                )
            until = end_of(timeout)
            answer = None
            while answer is None:  # Its ticket has ended, since the lease could not be renewed in time: take another.
                if self._is_cancelled:
                    return {"holder": None, "since": 0}
                hold = self._hold = Ticket(self._ttl)
                try:
                    answer = yield from self._wait(hold, until)
                finally:
                    if not hold.token:
                        self._hold = None
            return None if answer["token"] else answer
        finally:
            if is_free:
                self._taking.release()

    def _wait(self, hold: Ticket, until: float) -> Steps[dict[str, Any] | None]:
        """Take a ticket, and wait until it is granted.  Returns the last answer about it, or None if it has ended."""
        asked, waits, sent = None, clock() < until, clock()
        try:
            asked = self._client.propose_async(self._request(hold, waits), self._patience(until))
            answer: dict[str, Any] | None = yield asked
            if answer is None or (answer["token"] is None and not waits):
                return answer
            self._keepalive.add(hold, sent)
            has_waited = answer["token"] is None
            # `cancel` finds the ticket once it is added, so a look after that misses no call.
            while answer is not None and answer["token"] is None and clock() < until and not self._is_cancelled:
                answer = yield self._client.wait_async({"op": "ticket", "ticket": hold.id}, until - clock())
            if answer is not None and answer["token"] is not None:
                if clock() >= hold.deadline or (has_waited and not self._renew):
                    sent = clock()
                    if not (yield self._client.propose_async({"op": "renew", "tickets": [hold.id]}, hold.ttl)):
                        self._keepalive.add(hold, sent)
                hold.item = answer.get("item")
                if not self._is_cancelled and self._keepalive.grant(hold, answer["token"], self._renew):
                    return answer
                answer = None
            self._keepalive.remove(hold)
            with suppress(ClusterError):  # The ticket ends with its lease.
                yield self._client.propose_async({"op": "release", "ticket": hold.id}, _LEAST_PATIENCE_S)
            return answer
        except TransitionFailed as error:  # There is no ticket.
            raise InvalidArgument(error.message) from None
        except BaseException:
            self._withdraw(hold, asked)
            raise

    def _give(self, op: str = "release") -> Steps[bool]:
        """Release the resource, or consume it.  Returns whether it was held until now."""
        hold = self._hold
        if hold is None or not hold.token or hold.pid != os.getpid():
            return False
        self._hold = None
        if not hold.is_held():
            self._withdraw(hold, None)
            return False
        self._keepalive.remove(hold)
        return bool((yield self._client.propose_async({"op": op, "ticket": hold.id}, hold.ttl)))

    def _withdraw(self, hold: Ticket, asked: Future | None) -> None:
        """End a ticket, and do not wait for it.

        Args:
            hold: the ticket.
            asked: the request that makes it: of two that are under way, either may be executed first.
        """
        hold.token = 0
        self._keepalive.remove(hold)
        client, transition = self._client, {"op": "release", "ticket": hold.id}
        if asked is None:
            client.propose_async(transition, hold.ttl)
        else:
            asked.when_done(lambda _: client.propose_async(transition, hold.ttl))

    def _request(self, hold: Ticket, waits: bool) -> dict[str, Any]:
        return {
            "op": "acquire",
            "kind": self._kind,
            "name": self.name,
            "ticket": hold.id,
            "ttl": hold.ttl,
            "limit": self._limit,
            "holder": self._holder,
            "value": self._value,
            "wait": waits,
        }

    def _patience(self, until: float) -> float:
        """How long to wait until a ticket is made: seconds."""
        return max(_LEAST_PATIENCE_S, min(until - clock(), self._ttl))


class Reentrant(Contender):
    """A contender that may acquire again what it holds, and releases it with the last release."""

    _count = 0

    def _take(self, timeout: float | None) -> Steps[dict[str, Any] | None]:
        if self._count:
            if not self.is_held():
                raise LockLost(self.name, self.token)
            self._count += 1
            return None
        refused = yield from super()._take(timeout)
        self._count = int(refused is None)
        return refused

    def _give(self, op: str = "release") -> Steps[bool]:
        self._count = max(0, self._count - 1)
        return self.is_held() if self._count else (yield from super()._give(op))


def holders_of(found: list[dict[str, Any]]) -> list[Holder]:
    """Of an answer of the state machine."""
    return [Holder(each["holder"], each["value"], each["token"]) for each in found]


def proposed(client: Client, transition: dict[str, Any]) -> Steps[Any]:
    """Propose a transition, and return its result.  A refusal by the state machine is raised as InvalidArgument."""
    try:
        return (yield client.propose_async(transition))
    except TransitionFailed as error:
        raise InvalidArgument(error.message) from None


def check_place(client: Any, name: Any) -> None:
    """Raise InvalidArgument if one of them is of another type."""
    if not isinstance(client, Client):
        raise InvalidArgument(f"client must be a raftplug.Client, not {type(client).__name__}")
    if type(name) is not str:
        raise InvalidArgument(f"name must be text, not {type(name).__name__}")


def holder_of(holder: Any) -> str:
    """The text that the caller gave, or host and process id; or InvalidArgument."""
    if holder is None:
        return f"{socket.gethostname()}:{os.getpid()}"
    if type(holder) is not str:
        raise InvalidArgument(f"holder must be text, not {type(holder).__name__}")
    return holder


def ttl_of(ttl: Any) -> float:
    """A TTL as the caller gave it, or InvalidArgument."""
    if type(ttl) not in (int, float) or not 1 <= ttl <= 86_400:
        raise InvalidArgument(f"ttl must be 1 to 86,400 seconds, not {ttl!r}")
    return float(ttl)


def end_of(timeout: float | None) -> float:
    """When a time that begins now is over, by `clock`."""
    return math.inf if timeout is None else clock() + timeout


def seconds_of(timeout: Any) -> float | None:
    """A timeout as the caller gave it, or InvalidArgument."""
    if timeout is None:
        return None
    if type(timeout) not in (int, float) or not timeout >= 0:
        raise InvalidArgument(f"timeout must be a number of seconds from 0 on, or None for no limit, not {timeout!r}")
    return float(timeout)
