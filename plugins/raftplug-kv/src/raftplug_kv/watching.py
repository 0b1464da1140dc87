"""The client side of a watch: `Watching` fetches its events, and `Changes` and `AsyncChanges` iterate over them."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable, Iterator
from functools import WRAPPER_ASSIGNMENTS, partial, update_wrapper
from types import AsyncGeneratorType, MethodType
from typing import Any, Final, TypeVar, cast
from weakref import WeakKeyDictionary

from raftplug import Client, Future
from raftplug.arguments import seconds
from raftplug.errors import QueryFailed, RaftplugError
from raftplug.facade import Steps, coroutine, sync
from raftplug.kit.closing import StopSignal
from raftplug.kit.keepalive import clock
from raftplug_kv.replies import OWN_ERRORS, checked
from raftplug_kv.requests import Request

_PROBE_S: Final = 4.0  # Interval between checks for a leader, with `require_leader`.
_starting: WeakKeyDictionary[Client, dict[Future, int]] = WeakKeyDictionary()

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


def starting(client: Client) -> dict[Future, int]:
    """Return the start requests of a client's asyncio watches that are not answered yet: future -> sender's process id.

    Creating an asyncio watch does not wait for it to start.  So the client's writes wait for these requests instead,
    which ensures that a watch sees every write that was made after it was created.
    """
    return _starting.setdefault(client, {})


class Watching:
    """The client-side state of a watch: its cursor and its buffered events.

    The constructor sends the first request immediately.  The response determines where the watch starts.

    Args:
        client: a client of the group.
        query: the watch query, with the first revision as its cursor.
        idle: seconds without an event after which the watch ends, or None.
        timeout: the timeout in seconds for requests that do not wait for events.
        require_leader: fail rather than wait while no leader can be reached.

    Attributes:
        events: the received events.  After `fill`, they form complete revisions.
        taken: the number of `events` that the caller has consumed.
        stop: set when the watch is closed.
    """

    def __init__(
        self, client: Client, query: Request, idle: float | None, timeout: float | None, require_leader: bool
    ) -> None:
        """Start a watch by sending `query`, whose "cursor" is the first revision, or 0 for "from now on".

        The watch ends after `idle` seconds without an event.  `timeout` applies to requests that do not wait for
        events.  With `require_leader`, the watch fails instead of waiting while no leader can be reached.
        """
        seconds(idle)
        self._client = client
        self._wait = client.long_poll()
        self._query = {**query, "fragment": True}  # The node may split a large revision over several responses.
        self._idle = math.inf if idle is None else idle
        self._timeout = timeout
        self._period = _PROBE_S if require_leader else math.inf
        if not require_leader and timeout is not None:
            timeout = None if idle is None else max(idle, timeout)
        self.events: list[Any] = []
        self.taken = 0
        self.stop = StopSignal()
        self._last: Request = {}  # The last response.
        self.first: Future | None = client.read_async(self._query, timeout=timeout)

    def _fill(self) -> Steps[bool]:
        """Wait until events are buffered.  Returns False after the idle timeout, or once the watch is closed."""
        if self.stop.is_set:
            return False
        if self.taken and self.taken == len(self.events):
            self.events, self.taken = [], 0
        while not self.events or self._last.get("fragment"):
            if not (yield from self.stop.run(self._fragment())):
                return False
        return True

    def _fragment(self) -> Steps[bool]:
        """Fetch the next events, which may end in the middle of a revision.  Returns False after the idle timeout."""
        client, deadline = self._client, clock(self._client) + self._idle
        while True:
            if self.first is not None:
                answer = yield from self._started(self.first)
                self.first = None
            else:
                wait = max(0.0, min(deadline - clock(client), self._period))
                answer = yield self._wait(self._query, None if wait == math.inf else wait)
            # A timeout may mean that nothing changed, or that the client or its node is cut off.  A read tells which.
            if answer is None:
                answer = yield client.read_async(self._query, timeout=self._timeout)
            if answer is not None:
                # The cursor and its events must be stored together.  These two lines make no call, so a signal such as
                # Ctrl-C cannot interrupt them halfway.
                self._query["cursor"], self._last = answer
                self.events += self._last["events"]
                if self.events:
                    return True
            elif clock(client) >= deadline:
                return False

    def _started(self, first: Future) -> Steps[Any]:
        try:
            yield first
        except QueryFailed as error:
            if error.kind in OWN_ERRORS:
                raise
        return (yield from checked(self._client, first, is_list=True))

    fill = sync(_fill)
    fill_async = coroutine(_fill)


class Changes(Iterator[T]):
    """The iterator of a watch.  `take` consumes buffered events and returns the next item.

    Unlike a generator, it can be resumed after an exception from a signal, such as KeyboardInterrupt.
    """

    def __init__(self, watching: Watching, take: Callable[[Watching], T]) -> None:
        self._watching: Watching | None = watching
        self._take = take
        self._stop = watching.stop

    def __next__(self) -> T:
        try:
            if (watching := self._watching) is None or not watching.fill():
                raise StopIteration
        except (StopIteration, RaftplugError):
            self._watching = None
            raise
        taken = watching.taken
        try:
            return self._take(watching)
        except BaseException as error:
            if not isinstance(error, RaftplugError):
                watching.taken = taken
            raise

    def close(self) -> None:
        """End the iteration, even if it is waiting in another thread or task.  The client stays open."""
        self._stop.set()
        self._watching = None


class AsyncChanges(AsyncGenerator[T, None]):
    """The asynchronous generator of a watch.  Unlike a native one, it can be closed while a task is awaiting it."""

    def __init__(self, watching: Watching, generator: AsyncGenerator[T, None]) -> None:
        self._stop = watching.stop
        self._generator = generator

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return AsyncGeneratorType  # Frameworks stream a result only if `inspect.isasyncgen` accepts it.

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_generator"), name)

    async def asend(self, value: None) -> T:
        """Wait for the next change."""
        if self._stop.is_set:
            raise StopAsyncIteration
        return await self._generator.asend(value)

    async def athrow(self, *error: Any) -> T:
        """Raise an exception in the generator."""
        return await self._generator.athrow(*error)

    def close(self) -> None:
        """End the iteration, even if it is waiting in another thread or task.  The client stays open."""
        self._stop.set()

    async def aclose(self) -> None:
        """Same as `close`, for `contextlib.aclosing`."""
        self.close()


class _Eager(partial[Any]):
    """Calls the wrapped method, but looks to `inspect` like a `partial` of an asynchronous generator function."""

    __wrapped__: Callable[..., Any]

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.__wrapped__(*args, **kwargs)

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else MethodType(self, instance)


def returns_async_generator(generator: Callable[..., Any]) -> Callable[[F], F]:
    """Return a decorator that makes `inspect.isasyncgenfunction` true for an ordinary method.

    It is for a method that must do some work immediately when called, and then returns `generator(...)`.
    """

    def decorate(method: F) -> F:
        # Copy `__annotations__` too.  Otherwise Python 3.14+ shows those of the wrapper class instead of the method's.
        copied = (*WRAPPER_ASSIGNMENTS, "__annotations__")
        return cast("F", update_wrapper(_Eager(generator), method, copied))

    return decorate
