"""Helpers for sending requests to the queue's state machine and decoding the responses.  All its clients use them."""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final, TypeVar

from raftplug import Client, Future, reading, was_executed
from raftplug.errors import ClusterError, InvalidArgument, QueryFailed, QuotaExceeded, TransitionFailed, Unavailable
from raftplug.facade import Steps
from raftplug.kit.batching import RETRY
from raftplug.kit.closing import finish_before_close
from raftplug.kit.groups import require_machine
from raftplug.kit.ops import short
from raftplug.outcomes import executed_as, set_executed
from raftplug_queue.errors import Draining, LeaseExpired
from raftplug_queue.machine.requests import MAX_COUNT, MAX_U32, SECOND

T = TypeVar("T")
Seconds = float | timedelta | str
Request = dict[str, Any]
PAUSE_S: Final = 0.2
"""The delay before retrying a request that the cluster did not answer."""
WAIT_S: Final = 30.0
"""The timeout of one long-polling query, after which the query is sent again."""
NOT_UPGRADED: Final = (
    "the group still runs an earlier version of the queue, which rises once all its members run the current release: "
    "start or upgrade the members that `raftplug status` names, or remove them"
)
# How the queue refuses an operation or a field that belongs to a later version than the group runs.
_TOO_NEW: Final = re.compile(r'\w+: unknown field |a dict like \{"op": …\} is wanted, with one of put, reserve, ')
_REFUSALS: Final = {each.__name__: each for each in (Draining, LeaseExpired, QuotaExceeded)}


def microseconds(value: Seconds, what: str, least: int = 0, most: int = MAX_U32) -> int:
    """Convert a duration to microseconds.  Raise InvalidArgument unless it is from `least` to `most` seconds."""
    number = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(number, str):
        with suppress(InvalidArgument):
            number = reading.duration(number)
    if isinstance(number, bool) or not isinstance(number, int | float) or not least <= number <= most:
        raise InvalidArgument(f"{what} must be from {least} to {most:,} seconds, not {short(value)}")
    return round(number * SECOND)


def new_lease_id() -> int:
    """Return a random lease id, from a range so large that no other client will choose the same id."""
    return secrets.randbits(62) + 1


def chunks(items: list[T], size: int = MAX_COUNT) -> Iterator[list[T]]:
    """Split a list into consecutive chunks of at most `size` items."""
    return (items[start : start + size] for start in range(0, len(items), size))


def cancel(lease: int, tickets: list[int], unused: bool = True) -> Request:
    """Build the request that undoes earlier `reserve` requests, given their tickets.

    Those requests stop waiting for a job, and any jobs that they have reserved are released.  With `unused`, these
    reservations do not count towards the jobs' attempt limits.
    """
    return {"op": "cancel", "lease": lease, "tickets": tickets, "unused": unused}


def batch(requests: list[Request]) -> Request:
    """Build a request that executes several requests in one transition."""
    return {"op": "batch", "requests": requests}


def refusal(kind: str, message: str) -> Exception:
    """Return the exception for a request that the state machine refused.  `kind` is the name of the error class."""
    if kind == ValueError.__name__ and _TOO_NEW.match(message):
        return Unavailable(NOT_UPGRADED)
    return _REFUSALS.get(kind, InvalidArgument)(message)


def translated(error: TransitionFailed | QueryFailed) -> Exception:
    """Convert an error that the state machine raised into the exception that this package's callers expect.

    If the state machine refused the request on purpose, as for a full queue, the exception is marked as "not executed"
    (see `was_executed`).  Other errors do not get that mark, since the request may have changed the state.
    """
    is_refusal = error.kind in _REFUSALS or error.kind == ValueError.__name__
    return set_executed(refusal(error.kind, error.message), False if is_refusal else was_executed(error))


def outcome(item: list[Any]) -> Any:
    """Decode the response to one request of a batch.

    `[result]` gives the result, and `[error class name, message]` gives an exception, which is returned, not raised.
    `[]` means that the request was not executed, and gives the sentinel RETRY.
    """
    return item[0] if len(item) == 1 else refusal(*item) if item else RETRY


def answered(client: Client, request: Future) -> Steps[Any]:
    """Wait for a request's result, and translate the state machine's errors.

    If the request was refused because the group runs a state machine other than `queue`, the error says so.
    """
    try:
        return (yield request)
    except (TransitionFailed, QueryFailed) as error:
        own = translated(error)
        if error.kind not in _REFUSALS:
            with executed_as(was_executed(own)):
                yield from require_machine(client, "queue")
        raise own from None


def proposed(client: Client, request: Request, timeout: float | None) -> Steps[Any]:
    """Propose a transition and return its result, translating the state machine's errors."""
    return answered(client, client.propose_async(request, timeout))


def insist(client: Client, request: Request, timeout: float = 10.0) -> Future:
    """Propose an idempotent transition, and retry it in the background until it is answered or the client is closed.

    Returns the future of the first attempt.  A client that is closing waits briefly for the response.
    """

    def ended(attempt: Future) -> None:
        if isinstance(attempt.exception(), ClusterError):
            pause = finish_before_close(client, client.sleep_async(PAUSE_S))
            pause.when_done(lambda _: pause.exception() or insist(client, request))

    first = finish_before_close(client, client.propose_async(request, timeout))
    first.when_done(ended)
    return first


def later(client: Client, seconds: float, call: Callable[[], object]) -> None:
    """Run `call` in the client's thread after `seconds`, unless the client is closed by then."""
    client.sleep_async(seconds).when_done(lambda pause: pause.exception() or call())
