"""A state machine's return value or exception is a result, the same on every replica, or the replica stops.

An exception is a transition's result where every replica raises it alike.  MemoryError, RecursionError, an OSError
with an errno, SQLite's storage errors and `LocalFailure` come from this process, its stack or its disk: another replica
may have executed the transition, so this one stops.  So does everything that is no `Exception`: SystemExit,
KeyboardInterrupt, GeneratorExit, asyncio's CancelledError.  An exception that was raised while one of these was
handled, or because of it, or that groups one of them, is no better.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

import msgpack

from raftplug._base.constants import FAILED, LARGEST_RESULT, OK, UNDELIVERABLE
from raftplug._machine.failures import describe, result_of
from raftplug._machine.failures import is_exhausted as is_exhausted
from raftplug._machine.failures import reply_of as reply_of
from raftplug._machine.failures import stops as stops
from raftplug._machine.state_machine import NotOverridden, Wait
from raftplug._util.foreign import described, is_a, is_interrupt, text_of, type_name
from raftplug.core import decode, encode
from raftplug.core.error_texts import result_too_large
from raftplug.errors import (
    InvalidTransition,
    LocalFailure,
    MachineFailed,
    MissingDependency,
    QueryFailed,
    RaftplugError,
    TransitionFailed,
)
from raftplug.replica.apply.checksums import SKIPPED, checksum_of_error
from raftplug.wire.remote_caller import decode_reply as decode_reply

_SHORT: Final = 1_000_000  # Characters of a text that can be delivered whatever they are.

Encoded = tuple[Any, ...]
"""A result as it is kept and sent: OK and plain data; FAILED and [kind, message]; or UNDELIVERABLE and its size.

The place of a bug follows as a third element, which is not kept."""


def handled() -> BaseException | None:
    """The exception that raftplug's caller handles now: Python makes it the context of each one that is raised."""
    return sys.exc_info()[1]


def failure(raised: BaseException, outside: BaseException | None = None) -> TransitionFailed:
    """The result of a transition on which the machine raised.

    Raises:
        BaseException: it is none, or the making of its text is none: the replica must stop.
    """
    if stops(raised, outside):
        raise raised
    text = text_of(raised, passes=lambda error: stops(error, outside))
    return describe(TransitionFailed(type_name(raised), text), raised)


def query_failure(raised: BaseException) -> QueryFailed:
    """The answer to a read on which the machine raised."""
    return describe(QueryFailed(type_name(raised), text_of(raised)), raised)


def stopping(group: str, machine: object, error: BaseException) -> BaseException:
    """Why a replica stops, when what its machine did ended with `error`; with a note of what to do."""
    if (is_a(error, RaftplugError) and not is_a(error, LocalFailure)) or is_interrupt(error):
        return error
    if is_a(error, RecursionError) or is_exhausted(error):
        advice = "start this node again once the cause is gone"
        if is_a(error, RecursionError):
            advice = (
                "raise the recursion limit (sys.setrecursionlimit) equally on every node, or reduce the "
                "machine's recursion, and start this node again"
            )
        is_storage = is_a(error, LocalFailure) and not is_a(error, MissingDependency)
        what = "the storage of {} failed" if is_storage else "{} raised it"
        error.add_note(
            f"group {group}: {what.format(type_name(machine))} here, and perhaps not on the other replicas, so this "
            f"one stops: {advice}"
        )
        return error
    made = MachineFailed(
        f"group {group}: {type_name(machine)} raised {described(error)}: that is not a result, as other replicas may "
        "have continued, so this one stops: correct the machine, and start this node again"
    )
    made.__cause__ = error
    return made


def encoded(value: Any, outside: BaseException | None = None) -> Encoded:
    """The return value of a transition, as it is kept and sent."""
    try:
        data = encode(value)
    except InvalidTransition as unencodable:
        if stops(unencodable, outside):
            raise  # It is the stack here that does not suffice.
        return encoded_failure(TransitionFailed("InvalidTransition", f"the result: {unencodable}"))
    if len(data) > LARGEST_RESULT:
        return UNDELIVERABLE, b"%d" % len(data)
    return OK, data


def encoded_failure(failed: TransitionFailed) -> Encoded:
    """The exception of a transition, as it is kept and sent."""
    data = encode(result_of(failed))
    return (FAILED, data) if failed.place is None else (FAILED, data, failed.place)


def encoded_exception(raised: BaseException, outside: BaseException | None = None) -> Encoded:
    """The same, from what the machine raised.  Raises as `failure`."""
    return encoded_failure(failure(raised, outside))


def local(value: Any, outside: BaseException | None = None) -> tuple[int, Any]:
    """The return value of a transition for a caller in this process: the same as for a caller elsewhere.

    Returns: OK and the result, a copy of what the machine may go on to change; or FAILED and the error.
    """
    kind = type(value)
    if value is None or kind is bool or kind is float or (kind is int and -(1 << 63) <= value < 1 << 64):
        return OK, value
    if kind is str and len(value) <= _SHORT and value.isascii():
        return OK, value
    code, data = encoded(value, outside)
    if code == OK:
        return OK, value if kind is str or kind is bytes else decode(data)
    if code == UNDELIVERABLE:
        return FAILED, result_too_large(data)
    return FAILED, TransitionFailed(*decode(data))


def undeliverable(reply: bytes) -> bytes:
    """The reply in place of one that is too large for the transport."""
    nonce, counter, _, _ = decode_reply(reply)
    data: bytes = msgpack.packb([nonce, counter, UNDELIVERABLE, b"%d" % len(reply)])
    return data


class Deferred(NamedTuple):
    """The result of a read that another thread finishes.

    Attributes:
        future: of the answer.
        finish: makes the read's value from `future.result`, which it is given once the future is done.
    """

    future: Future[Any]
    finish: Callable[[Callable[[], Any]], Any]


def ask(machine: Any, query: bytes, make: Callable[[bytes, Wait | None], Any] = lambda answer, wait: answer) -> Any:
    """`make` of a machine's encoded answer to an encoded query, and of its `Wait`; or a `Deferred` of that.

    Raises:
        BaseException: whatever the machine raises.
        InvalidTransition: its answer is not plain data.
        NotOverridden: it answers no queries.
    """
    found = call_query(machine, query)
    if type(found) is Wait:
        return make(encode(found.answer), found)
    if is_a(found, Future):
        return Deferred(found, lambda result: make(encode(result()), None))
    return make(encode(found), None)


def call_query(machine: Any, query: bytes) -> Any:
    """The answer itself, a `Wait` or a future.  Raises as `ask`."""
    method = getattr(machine, "query", None)
    if method is None:
        raise NotOverridden(f"{type_name(machine)} answers no queries: write query, or read with a function")
    return method(decode(query))


class Results:
    """This module as an argument of the compiled classes.  They cannot import it, since it imports the core."""

    SKIPPED: Final = SKIPPED
    Deferred: Final = Deferred
    ask = staticmethod(ask)
    checksum_of_error = staticmethod(checksum_of_error)
    encoded = staticmethod(encoded)
    encoded_failure = staticmethod(encoded_failure)
    handled = staticmethod(handled)
    is_exhausted = staticmethod(is_exhausted)
    local = staticmethod(local)
    query_failure = staticmethod(query_failure)
    reply_of = staticmethod(reply_of)
    stopping = staticmethod(stopping)
    stops = staticmethod(stops)
    undeliverable = staticmethod(undeliverable)
    failures = 0
    """How many transitions of this replica have failed."""

    def failure(self, raised: BaseException, outside: BaseException | None = None) -> TransitionFailed:
        """The function of this name, which also counts."""
        self.failures += 1
        return failure(raised, outside)

    def encoded_exception(self, raised: BaseException, outside: BaseException | None = None) -> Any:
        """Likewise."""
        self.failures += 1
        return encoded_exception(raised, outside)
