"""The application's side of a class's side effects: its messages, and its timers that failed."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, Final, NamedTuple, Self, overload

from raftplug import codec
from raftplug._util.foreign import short
from raftplug.arguments import finite, seconds
from raftplug.classes import calls
from raftplug.classes.failed_timer_calls import FailedTimer as FailedTimer
from raftplug.classes.failed_timer_calls import FailedTimerSteps
from raftplug.classes.keyed.proxies import AsyncObjects
from raftplug.classes.proxies import AsyncProxy, Calls, calls_of, handled
from raftplug.errors import InvalidArgument, OutcomeUnknown, Overloaded, RaftplugError, Unavailable
from raftplug.facade import Steps, coroutine, sync
from raftplug.typed.earlier import tolerant

_AT_ONCE_S: Final = 1e-6


@dataclass(frozen=True)
class Message:
    """One delivery of a message.

    Attributes:
        id: equal in every delivery of the message, and unique, also across a restore.
        attempt: the number of deliveries so far, including this one.
        key: the key of the object that emitted it; empty for a single instance.
        emitted: the time of that call, in UTC.
    """

    id: str
    attempt: int
    key: str
    emitted: datetime
    _decode: Callable[[], Any] = field(repr=False, compare=False)

    @cached_property
    def body(self) -> Any:
        """The value that was given to `logged.emit`.  It raises if it needs a class that only the nodes have."""
        return self._decode()


class OutboxBacklog(NamedTuple):
    """The messages that no worker has acknowledged.

    Attributes:
        messages: their number.
        leased: the number of those that workers have received or deferred.
        size: the bytes that count against the setting `history_bytes`.
        oldest: the first of them, or None.
    """

    messages: int
    leased: int
    size: int
    oldest: Message | None


class _Steps(FailedTimerSteps):
    def __init__(self, group: Calls, lease: float) -> None:
        self._group, self._lease = group, finite(lease, "lease")

    def _message(self, id: str, attempt: int, key: str, wall_us: int, body: bytes) -> Steps[Message]:
        types = self._group.definition.types
        with suppress(Exception):  # `Message.body` raises it, so that the worker can still give the message up.
            value = tolerant(types, substitutes=False).decode(codec.decode(body))
            return Message(id, attempt, key, _time(wall_us), lambda: value)
        # This code may lack a class.  If the nodes have it, a newer worker will get the message; if not, none will.
        awaited = None
        with suppress(RaftplugError):  # Nodes of release 0.5.0 do not know the query.
            awaited = yield from self._group.read({calls.CLASSES: None})
        reader = tolerant(types, substitutes=awaited is not None, awaited=awaited)
        return Message(id, attempt, key, _time(wall_us), lambda: reader.decode(codec.decode(body)))

    def _receive(self, timeout: float | None = None) -> Steps[Message | None]:
        """Wait for a message and lease it; return None after `timeout` seconds.  None waits through outages, too."""
        group, left = self._group, self._group.countdown(seconds(timeout))
        while (yield from group.read({calls.READY: None}) if left() == 0 else group.wait({calls.READY: None}, left())):
            with suppress(*(OutcomeUnknown, Overloaded, Unavailable) if timeout is None else ()):
                if found := (yield from group.propose({calls.RECEIVE: self._lease})):
                    handled.set(found[0])
                    return (yield from self._message(*found))
        return None

    def _ack(self, message: Message | str) -> Steps[bool]:
        """Remove a message, given as an object or an id, also after its lease.  Return False if it is gone already."""
        id = message if isinstance(message, str) else _checked(message).id
        if handled.get() == id:
            handled.set(None)
        return self._group.propose({calls.ACKNOWLEDGE: id})

    def _defer(self, message: Message, delay: float) -> Steps[bool]:
        """End a message's lease in `delay` seconds, to retry then or to work longer.  Return False if it has ended."""
        delay = _AT_ONCE_S if delay == 0 else finite(delay, "delay")
        return self._group.propose({calls.DEFER: [_checked(message).id, message.attempt, delay]})

    def _backlog(self) -> Steps[OutboxBacklog]:
        """Return the number and the size of the unacknowledged messages, and the oldest one."""
        messages, leased, size, oldest = yield from self._group.read({calls.BACKLOG: None})
        message = (yield from self._message(*oldest[0])) if oldest else None
        return OutboxBacklog(messages, leased, size, message)


class Outbox(_Steps):
    """The messages of a group, for a worker; `raftplug.outbox` makes it.  `for` receives them without end."""

    receive = sync(_Steps._receive)
    ack = sync(_Steps._ack)
    defer = sync(_Steps._defer)
    backlog = sync(_Steps._backlog)
    failed_timers = sync(_Steps._failed_timers)
    timer_arguments = sync(_Steps._timer_arguments)
    retry_timer = sync(_Steps._retry_timer)
    discard_timer = sync(_Steps._discard_timer)
    retry_failed_timers = sync(_Steps._retry_failed_timers)
    discard_failed_timers = sync(_Steps._discard_failed_timers)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Message:
        if (message := self.receive()) is None:
            raise StopIteration
        return message


class AsyncOutbox(_Steps):
    """`Outbox` for asyncio, with `async for`."""

    receive = coroutine(_Steps._receive)
    ack = coroutine(_Steps._ack)
    defer = coroutine(_Steps._defer)
    backlog = coroutine(_Steps._backlog)
    failed_timers = coroutine(_Steps._failed_timers)
    timer_arguments = coroutine(_Steps._timer_arguments)
    retry_timer = coroutine(_Steps._retry_timer)
    discard_timer = coroutine(_Steps._discard_timer)
    retry_failed_timers = coroutine(_Steps._retry_failed_timers)
    discard_failed_timers = coroutine(_Steps._discard_failed_timers)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message:
        if (message := await self.receive()) is None:
            raise StopAsyncIteration
        return message


@overload
def outbox(source: AsyncProxy[Any] | AsyncObjects[Any], *, lease: float = 30.0) -> AsyncOutbox: ...  # type: ignore[overload-overlap]
@overload
def outbox(source: object, *, lease: float = 30.0) -> Outbox: ...
def outbox(source: object, *, lease: float = 30.0) -> Outbox | AsyncOutbox:
    """Return the messages that calls have emitted with `logged.emit`.  Any number of workers can share them.

    Args:
        source: the result of `proxy` or `objects`; that of `async_proxy` or `async_objects` gives an `AsyncOutbox`.
        lease: the seconds after which a received message is delivered again, unless it was acknowledged.
    """
    group = calls_of(source)
    if group.key is not None:
        raise InvalidArgument("all objects of a group share one outbox: pass the result of raftplug.objects")
    return (AsyncOutbox if isinstance(source, AsyncProxy | AsyncObjects) else Outbox)(group, lease)


def _checked(message: object) -> Message:
    if not isinstance(message, Message):
        raise InvalidArgument(f"expected a message that was received, not {short(message)}")
    return message


def _time(wall_us: int) -> datetime:
    return datetime.fromtimestamp(wall_us / 1e6, UTC)
