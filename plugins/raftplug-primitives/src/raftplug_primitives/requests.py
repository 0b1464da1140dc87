"""Sends requests to the state machine, limits their duration, and explains a refusal."""

from __future__ import annotations

import math
import threading
import weakref
from contextlib import suppress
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
from raftplug_primitives._compat import lacks_operation
from raftplug_primitives.pages import WHOLE

REQUEST_S: Final = 10.0
"""The default timeout of a request."""
TRY_S: Final = 2.0
"""The timeout of a call that only tries: long enough for an election."""
_GRACE_S: Final = 0.5  # For the reply that a node sends at the caller's timeout.
_TIMER_S: Final = 2.0  # A timer cannot be cancelled, so long ones would accumulate.
_RESTARTS: Final = 8  # Of a listing that the node has dropped, or that a new leader does not have.


def answered(client: Client, request: Future) -> Steps[Any]:
    """The result of a request.  If the group refused it because it runs another state machine, the error says so."""
    try:
        return (yield request)
    except QuotaExceeded:
        raise
    except (TransitionFailed, QueryFailed):
        yield from require_machine(client, "primitives")
        raise


def proposed(client: Client, transition: dict[str, Any], timeout: float | None) -> Steps[Any]:
    """The result of a transition.  A refusal by the state machine is raised as InvalidArgument or QuotaExceeded."""
    try:
        return (yield from answered(client, client.propose_async(transition, timeout)))
    except QuotaExceeded:
        raise
    except TransitionFailed as error:
        if lacks_operation(error.message):
            raise UpgradePending(f"{transition['op']} needs a newer raftplug-primitives on every member") from None
        raise InvalidArgument(error.message) from None


def read(client: Client, query: dict[str, Any], timeout: float | None) -> Steps[Any]:
    """The answer to a query.  A listing is read in pages, and each has the timeout."""
    if query["op"] in WHOLE:
        with suppress(QueryFailed):  # A node of release 0.1 has no pages.
            first = yield client.read_async(page_of(query), timeout)
            return (yield from completed(client, query, first, timeout))
    return (yield from answered(client, client.read_async(query, timeout)))


def page_of(query: dict[str, Any], after: list[int] | None = None) -> dict[str, Any]:
    """The query for a page of a listing."""
    return {"op": "page", "query": query, "after": after}


def completed(client: Client, query: dict[str, Any], page: Any, timeout: float | None) -> Steps[Any]:
    """The whole answer that begins with a page; None if the query waits."""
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
    """The `clock` reading at which a timeout that starts now expires."""
    return math.inf if timeout is None else clock(client) + timeout


def left_until(client: Client, end: float) -> float:
    """Seconds until a `clock` reading; never negative."""
    return max(0.0, end - clock(client))


def limit_of(client: Client, until: float) -> float:
    """The `clock` reading at which a call that starts now, and waits up to `until`, stops waiting for replies."""
    return until + _GRACE_S if clock(client) < until else clock(client) + TRY_S


def bounded(client: Client, request: Future, limit: float, *, is_write: bool = False) -> Future:
    """The outcome of a request, or Unavailable at the `clock` reading `limit`.

    The request itself continues, so for a write that error is Unconfirmed.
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
            return  # A closed client fails the request too.
        if left := left_until(client, limit):
            client.sleep_async(min(left, _TIMER_S)).when_done(wake)
        else:
            finish((Unconfirmed if is_write else Unavailable)("the group did not reply within the timeout"))

    request.when_done(lambda _: finish(request.exception(0)))
    wake(None)
    return outcome


def waited(client: Client, query: dict[str, Any], until: float, limit: float, last: Any) -> Steps[Any]:
    """Wait for a query up to `until`.  Returns `last`, the caller's latest answer, if no reply has come by `limit`."""
    try:
        return (yield bounded(client, client.wait_async(query, left_until(client, until)), limit))
    except Unavailable:
        if clock(client) < limit:
            raise
        return last
