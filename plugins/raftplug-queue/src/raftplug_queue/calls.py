"""What all clients of the state machine share: sending requests, and reading their outcomes."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final, TypeVar

from raftplug import Client, Future, reading, was_executed
from raftplug.errors import ClusterError, InvalidArgument, QueryFailed, QuotaExceeded, TransitionFailed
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
"""Before a request is repeated that the cluster did not answer."""
WAIT_S: Final = 30.0
"""A waiting query is renewed this often."""
_REFUSALS: Final = {each.__name__: each for each in (Draining, LeaseExpired, QuotaExceeded)}


def microseconds(value: Seconds, what: str, least: int = 0, most: int = MAX_U32) -> int:
    """Validate a duration."""
    number = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(number, str):
        with suppress(InvalidArgument):
            number = reading.duration(number)
    if isinstance(number, bool) or not isinstance(number, int | float) or not least <= number <= most:
        raise InvalidArgument(f"{what} must be from {least} to {most:,} seconds, not {short(value)}")
    return round(number * SECOND)


def new_lease_id() -> int:
    """An id that no other client has."""
    return secrets.randbits(62) + 1


def chunks(items: list[T], size: int = MAX_COUNT) -> Iterator[list[T]]:
    """Consecutive parts of a list."""
    return (items[start : start + size] for start in range(0, len(items), size))


def cancel(lease: int, tickets: list[int], unused: bool = True) -> Request:
    """The request that ends tickets."""
    return {"op": "cancel", "lease": lease, "tickets": tickets, "unused": unused}


def batch(requests: list[Request]) -> Request:
    """One request for several."""
    return {"op": "batch", "requests": requests}


def refusal(kind: str, message: str) -> Exception:
    """The error for a request that the state machine refused."""
    return _REFUSALS.get(kind, InvalidArgument)(message)


def translated(error: TransitionFailed | QueryFailed) -> Exception:
    """Return this package's error for what the state machine raised.  Only a refusal is known to change nothing."""
    is_refusal = error.kind in _REFUSALS or error.kind == ValueError.__name__
    return set_executed(refusal(error.kind, error.message), False if is_refusal else was_executed(error))


def outcome(item: list[Any]) -> Any:
    """The result or error of one request of a batch, or RETRY."""
    return item[0] if len(item) == 1 else refusal(*item) if item else RETRY


def answered(client: Client, request: Future) -> Steps[Any]:
    """The result of a request.  If the group refused it because it runs another state machine, the error says so."""
    try:
        return (yield request)
    except (TransitionFailed, QueryFailed) as error:
        own = translated(error)
        if error.kind not in _REFUSALS:
            with executed_as(was_executed(own)):
                yield from require_machine(client, "queue")
        raise own from None


def proposed(client: Client, request: Request, timeout: float | None) -> Steps[Any]:
    """The result of a transition."""
    return answered(client, client.propose_async(request, timeout))


def insist(client: Client, request: Request, timeout: float = 10.0) -> Future:
    """Repeat an idempotent transition until it is answered or the client is closed.  Returns the first attempt.

    A closing client waits briefly for the answer.
    """

    def ended(attempt: Future) -> None:
        if isinstance(attempt.exception(), ClusterError):
            pause = finish_before_close(client, client.sleep_async(PAUSE_S))
            pause.when_done(lambda _: pause.exception() or insist(client, request))

    first = finish_before_close(client, client.propose_async(request, timeout))
    first.when_done(ended)
    return first


def later(client: Client, seconds: float, call: Callable[[], object]) -> None:
    """Make a call in the client's thread after a pause, unless the client is closed by then."""
    client.sleep_async(seconds).when_done(lambda pause: pause.exception() or call())
