"""The layer of the SQL client that takes a *ticket* (a place in the write queue), and waits for its *turn* to write.

A ticket is a lease (turns.py).  While a statement runs, the leader keeps logging the time and new requests, but it
responds to none of them.  So a client that knows its ticket keeps sending renewals, without waiting for the responses.
A client that is still waiting to learn its ticket cannot do that, and the ticket may have expired when it arrives.  The
nodes have then rolled back whatever ran with that ticket, so the client can safely queue again.
"""

from __future__ import annotations

import math
import os
import re
import socket
import sqlite3
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Final

from raftplug import Client, Future, arguments
from raftplug.errors import RaftplugError, TransitionFailed, Unavailable
from raftplug.facade import Steps, is_interrupt
from raftplug.kit import forks
from raftplug.kit.closing import finish_before_close
from raftplug.outcomes import executed_as
from raftplug_sqlite.errors import checked, exception_of
from raftplug_sqlite.handover import pass_on, send_rollbacks
from raftplug_sqlite.leases import LEASE_S, close_view
from raftplug_sqlite.pages import Pages
from raftplug_sqlite.results import Result, failure
from raftplug_sqlite.turns import FIRST_LOCAL

_UPGRADE_POLL_S: Final = 0.5
_NOT_UPGRADED: Final = (
    "the group still runs an earlier version of the sqlite machine, which rises once all its members run the current "
    "release: start or upgrade the members that `raftplug status` names, or remove them"
)
# How the state machine refuses an operation or a field that belongs to a later revision than the group runs.
_TOO_NEW: Final = re.compile(r'\w+: unknown field |a dict like \{"op": …\} is wanted, with one of execute, begin, ')


def owner() -> str:
    """Return "host:pid", which identifies this process as a transaction's owner in `raftplug status`."""
    return f"{socket.gethostname()[:100]}:{os.getpid()}"


def _locked() -> sqlite3.Error:
    return exception_of(failure("Busy", "database is locked"))


def _woken_by(future: Any) -> tuple[Future[None], Callable[..., None]]:
    """Return a future that completes when `future` does, and a thread-safe function that completes it earlier."""
    woken: Future[None] = Future()
    calls = count()

    def wake(_: object = None) -> None:
        if not next(calls):
            woken.set_result(None)

    future.when_done(wake)
    return woken, wake


def _block_on(future: Any, seconds: float) -> None:
    """Block until `future` is done, but for at most `seconds`."""
    try:
        future.exception(seconds)
    except TimeoutError as error:
        if is_interrupt(error):  # Raised by the program's signal handler.
            raise


@dataclass
class FirstQuery:
    """A transaction's first query, and its result if the node has answered it in place of a poll for the turn."""

    query: Result
    result: Result | None = None


class Tickets(Pages):
    """Takes, renews and releases tickets.  A base class of `Database`.  Deadlines are `time.monotonic` values."""

    _is_async = False  # Whether the methods run in an asyncio event loop.
    _asked: list[Future[Any]]  # The running method's requests for tickets.
    _renewed_at = 0.0  # When the request was sent that created the latest ticket, or last renewed it while it waited.

    def _once_supported(self, send: Callable[..., Steps[Any]], *arguments: Any) -> Steps[Any]:
        """Call `send`, which proposes a transition, and repeat it while the group's revision is too old for that.

        A group that an earlier release has stored reaches the current revision once all its members are upgraded.
        Raise Unavailable if that takes longer than the timeout.
        """
        deadline = self._deadline()
        while True:
            try:
                return (yield from send(*arguments))
            except TransitionFailed as error:
                if not _TOO_NEW.match(error.message):
                    raise
            if (left := deadline - time.monotonic()) <= 0:
                raise Unavailable(_NOT_UPGRADED)
            yield from self._ends_within(Future(), min(left, _UPGRADE_POLL_S))  # Sleeps: the future never completes.

    def _take(self, transition: Result, deadline: float = math.inf) -> Steps[Result]:
        """Propose a `transition` that requests a ticket, and return the response.

        Raise "database is locked" if `deadline` passes before the request's own timeout.
        """
        return self._once_supported(self._try_to_take, transition, deadline)

    def _try_to_take(self, transition: Result, deadline: float) -> Steps[Result]:
        forks.notice()
        self._asked.append(future := Future[Any]())
        self._renewed_at = time.monotonic()
        # Send from the client's background thread.  In this thread, a signal could arrive after the request is sent but
        # before it is linked to `future`, and then no one would release the ticket.
        if isinstance(self._target, Client):
            context = copy_context()
            self._target.sleep_async(0, then=lambda slept: context.run(self._request, transition, future, slept))
        else:
            self._request(transition, future, None)
        if not (yield from self._is_in_time(future, deadline)):
            self._forgo(future)
            raise _locked()
        return checked((yield from self._await_ticket(future, transition)))

    def _request(self, transition: Result, outcome: Future[Any], _: object) -> None:
        if isinstance(self._target, Client):
            send_rollbacks(self._target)
        try:
            self._propose(transition).when_done(partial(pass_on, outcome))
        except (RaftplugError, ValueError, TypeError) as error:
            outcome.set_exception(error)

    def _await_ticket(self, future: Any, transition: Result) -> Steps[Any]:
        return (yield future)

    def _forgo(self, future: Any) -> None:
        """Give up on a pending ticket request: once `future` delivers the ticket, release it from the queue."""
        finish_before_close(self._target, future)
        future.when_done(lambda done: done.exception(0) or self._abandon(done.result(0).get("ticket", 0)))

    def _abandon(self, ticket: int) -> Any:
        """Start rolling back a ticket's transaction.  Return the rollback's future, or None if nothing was sent."""
        with suppress(RaftplugError):
            if ticket and isinstance(self._target, Client) and self._target.is_read_only:
                return close_view(self._target, ticket)
            if ticket:
                return finish_before_close(self._target, self._propose({"op": "rollback", "ticket": ticket}))
        return None

    # -- the turn ------------------------------------------------------------------------------------------------------

    def _timeout_s(self) -> float:
        seconds = arguments.seconds(self.timeout)
        return math.inf if seconds is None else seconds

    def _deadline(self, seconds: float = math.inf) -> float:
        """Return the deadline of a wait that begins now, and is limited by both `seconds` and `self.timeout`."""
        return time.monotonic() + min(seconds, self._timeout_s())

    def _turn(
        self, deadline: float, is_writer: bool = True, first: FirstQuery | None = None, **fields: Any
    ) -> Steps[int]:
        """Take a ticket, wait until it is first in the write queue, and return it.  If it expires, queue again.

        `is_writer` is False if the transaction only wants to read so far.  If it must wait, `first` is sent ahead.
        """
        begin = {"op": "begin", **fields, "owner": owner()}
        limit = deadline if is_writer else math.inf  # A reader limits this wait in `Session._await_ticket`.
        ticket = 0
        # A failure here counts as not executed: a ticket stores no data, and expires if the response is lost.
        with executed_as(False):
            while not ticket:
                answer = yield from self._take(begin, limit)
                if first and not answer["ready"]:
                    answer["ready"] = yield from self._send_ahead(first, answer["ticket"])
                ticket = yield from self._await_turn(answer, deadline, is_writer)
        return ticket

    def _send_ahead(self, first: FirstQuery, ticket: int) -> Steps[bool]:
        """Send a query that the leader holds until `ticket` has the turn.  Return whether its result has come soon.

        The request names its node.  Otherwise it would count as a read in flight, for which the client holds back
        further reads, including those of the transaction that has the turn.
        """
        if not isinstance(self._target, Client) or (leader := self._target._known_leader()) is None:
            return False
        with suppress(RaftplugError):  # The caller then polls for the turn, and sends the query again.
            first.result = yield from self._ask_without_quorum(first.query | {"ticket": ticket}, leader)
        return first.result is not None

    def _await_turn(self, answer: Result, deadline: float, is_writer: bool = True) -> Steps[int]:
        """Wait until the ticket in `answer` is first in the queue of writers, and return the ticket.

        Renew the ticket's lease while waiting.  At `deadline`, release the ticket and raise "database is locked".
        Return 0 if a writer's lease has expired.  A reader learns that from its first query instead.
        """
        ticket: int = answer["ticket"]
        ready = answer["ready"]
        where: Any = {} if isinstance(self._target, Client) else {"group": self._group}
        poll = None
        try:
            while not ready:
                if (left := deadline - time.monotonic()) <= 0:
                    raise _locked()
                with suppress(Unavailable):
                    if poll is None or poll.done():
                        query = {"op": "turn", "ticket": ticket}
                        poll = self._target.wait_async(query, timeout=min(left, LEASE_S / 4), **where)
                    # If a statement keeps the node from responding, the poll outlasts its timeout.
                    if (yield from self._ends_within(poll, min(left, LEASE_S / 3))):
                        ready = yield poll
                if not ready:
                    sent, renewal = time.monotonic(), self._renew(ticket)
                    seconds = min(deadline - sent, LEASE_S / 4)
                    # A reader does not wait for the renewal to be committed.
                    if is_writer and (yield from self._ends_within(renewal, seconds)) and not (yield renewal):
                        self._renewed_at = sent
            is_gone = yield from self._renew_if_due(ticket, deadline)
            if is_writer and is_gone is None:
                raise _locked()
            return 0 if is_writer and is_gone and self._may_have_expired() else ticket
        except BaseException:
            self._abandon(ticket)
            raise

    # -- renewals ------------------------------------------------------------------------------------------------------

    def _renew(self, ticket: int) -> Any:
        """Start renewing a lease.  The future's result is true if the ticket is no longer in the queue."""
        return self._propose({"op": "renew", "tickets": [ticket]})

    def _renew_if_due(self, ticket: int, deadline: float) -> Steps[bool | None]:
        """Renew the latest ticket if it has arrived so late that it could expire before its first regular renewal.

        Return whether that renewal shows that the ticket has left the queue, or None if `deadline` passes first.
        """
        if ticket >= FIRST_LOCAL or time.monotonic() - self._renewed_at < LEASE_S / 3:
            return False
        renewal = self._renew(ticket)
        return bool((yield renewal)) if (yield from self._is_in_time(renewal, deadline)) else None

    def _may_have_expired(self) -> bool:
        """Return whether the latest ticket is old enough to have expired.  A newer one that is gone was killed."""
        return time.monotonic() - self._renewed_at > LEASE_S / 2

    def _await_renewing(self, future: Any, ticket: int) -> Steps[Any]:
        """Return the result of `future`, and keep the ticket alive meanwhile.  For a node, which has no `Lease`."""
        while not (yield from self._ends_within(future, LEASE_S / 3)):
            with suppress(RaftplugError):  # The outcome of `future` is what counts.
                self._renew(ticket)
        return (yield future)

    # -- timers --------------------------------------------------------------------------------------------------------

    def _is_in_time(self, future: Any, deadline: float) -> Steps[bool]:
        """Wait for a request that has just been sent.  Return False if there is no response soon after `deadline`.

        Usually the request's own timeout is about as early.  Then return True immediately, which saves a timer.
        """
        seconds = max(deadline - time.monotonic(), 0) + LEASE_S / 10
        return seconds >= self._timeout_s() or (yield from self._ends_within(future, seconds))

    def _ends_within(self, future: Any, seconds: float) -> Steps[bool]:
        """Wait for `future` for at most `seconds`, and return whether it is done.  Do not raise its error.

        A node offers no timer.  To avoid a thread for each wait, use the caller's own thread or event loop then.
        """
        seconds = max(seconds, 0)
        if isinstance(self._target, Client):
            woken, wake = _woken_by(future)
            self._target.sleep_async(seconds, then=wake)
            yield woken
        elif self._is_async:
            import asyncio  # Blocking programs need not load it.

            woken, wake = _woken_by(future)
            timer = asyncio.get_running_loop().call_later(seconds, wake)
            try:
                yield woken
            finally:
                timer.cancel()
        else:
            _block_on(future, seconds)
        return bool(future.done())
