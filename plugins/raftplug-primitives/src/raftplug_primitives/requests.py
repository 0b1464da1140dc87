"""Sends requests to the state machine, enforces their deadlines, and translates rejections into clear errors."""

from __future__ import annotations

import math
import threading
import weakref
from typing import Any, Final

from raftplug import Client, Future
from raftplug.errors import (
    InvalidArgument,
    QueryFailed,
    QuotaExceeded,
    TransitionFailed,
    Unavailable,
    Unconfirmed,
    UpgradePending,
)
from raftplug.facade import Steps
from raftplug.kit.groups import require_machine
from raftplug.kit.keepalive import clock
from raftplug_primitives.machine.pages import WHOLE

REQUEST_S: Final = 10.0
"""The default timeout of a request."""
TRY_S: Final = 2.0
"""The request timeout of a call that tries once without waiting.  It is long enough for a Raft leader election."""
_GRACE_S: Final = 0.5  # Extra time to receive the response that a node sends when the caller's timeout expires.
_TIMER_S: Final = 2.0  # The longest timer.  Timers cannot be cancelled, so long ones would accumulate.
# The maximum attempts to read a listing.  It restarts if the node has evicted it, or a new leader does not have it.
_RESTARTS: Final = 8
_UNKNOWN_OPERATION: Final = "is wanted, with one of acquire, release,"  # Part of the state machine's refusal.
_UPGRADE_POLL_S: Final = 0.5  # Pause before resending a transition that the group's version lacks.


def answered(client: Client, request: Future) -> Steps[Any]:
    """Wait for a request and return its result.

    If the group rejected the request because it runs a different state machine, raise an error that says so.
    """
    try:
        return (yield request)
    except QuotaExceeded:
        raise
    except (TransitionFailed, QueryFailed):
        yield from require_machine(client, "primitives")
        raise


def proposed(client: Client, transition: dict[str, Any], timeout: float | None) -> Steps[Any]:
    """Propose a transition and return its result.

    A rejection by the state machine is raised as InvalidArgument or QuotaExceeded.  A group that was stored at an old
    state machine version may lack the operation.  Then wait up to `timeout` for it to advance, and raise UpgradePending
    if it does not.
    """
    end = end_of(client, timeout)
    while True:
        try:
            return (yield from answered(client, client.propose_async(transition, timeout)))
        except QuotaExceeded:
            raise
        except TransitionFailed as error:
            if _UNKNOWN_OPERATION not in error.message:
                raise InvalidArgument(error.message) from None
        if left_until(client, end) < _UPGRADE_POLL_S:
            raise UpgradePending(
                "the group is still at an old version of the state machine 'primitives', which lacks the operation "
                f"{transition['op']!r}: upgrade and start every member, or remove those that are gone"
            )
        yield client.sleep_async(_UPGRADE_POLL_S)


def read(client: Client, query: dict[str, Any], timeout: float | None) -> Steps[Any]:
    """Run a query and return its result.

    A query that lists rows, such as a map's items, is read in pages.  The timeout then applies to each page.
    """
    if query["op"] in WHOLE:
        first = yield from answered(client, client.read_async(page_of(query), timeout))
        return (yield from completed(client, query, first, timeout))
    return (yield from answered(client, client.read_async(query, timeout)))


def page_of(query: dict[str, Any], after: list[int] | None = None) -> dict[str, Any]:
    """Wrap a query that lists rows, so that it returns only one page of them.

    `after` is the cursor that came with the previous page, or None for the first page.
    """
    return {"op": "page", "query": query, "after": after}


def completed(client: Client, query: dict[str, Any], page: Any, timeout: float | None) -> Steps[Any]:
    """Given the first `page` of a query's result, read the remaining pages and return the complete result.

    Returns None if `page` is None, which means that the query is still waiting for a change.  If the node no longer has
    the result that the pages came from, start again from the first page, a limited number of times.
    """
    for _ in range(_RESTARTS):
        if page is None:
            return None
        rows = []
        while page is not None:
            head, more, after = page
            rows += more
            if after is None:
                return WHOLE[query["op"]](head, rows)
            page = yield client.read_async(page_of(query, after), timeout)
        page = yield client.read_async(page_of(query), timeout)
    raise Unavailable("the listing was interrupted repeatedly: too many clients are reading large listings")


def end_of(client: Client, timeout: float | None) -> float:
    """Return the time on the client's monotonic clock at which a timeout that starts now expires; None gives inf."""
    return math.inf if timeout is None else clock(client) + timeout


def left_until(client: Client, end: float) -> float:
    """Return the seconds until the client's monotonic clock reaches `end`; never negative."""
    return max(0.0, end - clock(client))


def limit_of(client: Client, until: float) -> float:
    """Return the time at which to stop waiting for responses, for a call whose timeout expires at `until`.

    The result is slightly after `until`, so that a response that the node sends at the timeout can still arrive.  If
    `until` has already passed, the result leaves time for one attempt.  Both times are on the client's monotonic clock.
    """
    return until + _GRACE_S if clock(client) < until else clock(client) + TRY_S


def bounded(client: Client, request: Future, limit: float, *, is_write: bool = False) -> Future:
    """Return a future with the request's result, or with an error if the client's clock reaches `limit` first.

    That error is Unavailable.  The request itself continues and may still be executed, so with `is_write` the error is
    Unconfirmed instead, which tells the caller that the write may take effect.
    """
    if limit == math.inf:
        return request
    outcome, first, weak_client = Future(), threading.Lock(), weakref.ref(client)

    def finish(error: BaseException | None) -> None:
        if first.acquire(blocking=False):
            if error is None:
                outcome.set_result(request.result(0))
            else:
                outcome.set_exception(error)

    def wake(timer: Future | None) -> None:
        client = weak_client()
        if first.locked() or client is None or (timer is not None and timer.exception(0)):
            return  # If the client is closed, the request fails by itself.
        if left := left_until(client, limit):
            client.sleep_async(min(left, _TIMER_S)).when_done(wake)
        else:
            finish((Unconfirmed if is_write else Unavailable)("the group did not reply within the timeout"))

    request.when_done(lambda _: finish(request.exception(0)))
    wake(None)
    return outcome


def waited(client: Client, query: dict[str, Any], until: float, limit: float, last: Any) -> Steps[Any]:
    """Long-poll with `query` until it has a result or the client's clock reaches `until`, and return the response.

    `limit` is a slightly later time.  If no response has arrived by then, return `last`, the caller's previous result.
    """
    try:
        return (yield bounded(client, client.wait_async(query, left_until(client, until)), limit))
    except Unavailable:
        if clock(client) < limit:
            raise
        return last
