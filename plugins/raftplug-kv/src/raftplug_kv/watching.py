"""`Watching`: a client's position in the changes of a range."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial, update_wrapper
from types import MethodType
from typing import Any, Final, TypeVar, cast
from weakref import WeakKeyDictionary

from raftplug import Client, Future
from raftplug.arguments import seconds
from raftplug.errors import QueryFailed, TooLarge
from raftplug.facade import Steps, coroutine, sync
from raftplug.kit.keepalive import clock
from raftplug_kv._compat import lacks_fragments
from raftplug_kv.replies import OWN_ERRORS, checked
from raftplug_kv.requests import Request

_PROBE_S: Final = 4.0  # Between checks for a leader.
_starting: WeakKeyDictionary[Client, dict[Future, int]] = WeakKeyDictionary()

F = TypeVar("F", bound=Callable[..., Any])


def starting(client: Client) -> dict[Future, int]:
    """The first requests of a client's asynchronous watches that are in flight, each with its process id.

    The client's writes must not overtake them.
    """
    return _starting.setdefault(client, {})


class Watching:
    """Sends its first request at once; the answer fixes where the watch starts.

    Args:
        client: of the group.
        query: with the first revision as its cursor.
        idle: seconds without an event after which the watch ends, or None.
        timeout: of a request that does not wait for events.
        require_leader: fail rather than wait while no leader can be reached.
    """

    def __init__(
        self, client: Client, query: Request, idle: float | None, timeout: float | None, require_leader: bool
    ) -> None:
        seconds(idle)
        self._client = client
        self._query = query
        self._idle = math.inf if idle is None else idle
        self._timeout = timeout
        self._period = _PROBE_S if require_leader else math.inf
        if not require_leader and timeout is not None:
            timeout = None if idle is None else max(idle, timeout)
        self._events: list[Any] = []  # Of fragments, until their revision is whole.
        self._is_large = False  # Whether the next answer was refused for its size.
        if query["cursor"]:  # Else the first answer has no events, and must not be delayed by a refusal.
            query["fragment"] = True
        self.first: Future | None = client.read_async(query, timeout=timeout)

    def _next(self) -> Steps[Request | None]:
        """The next answer that has events, with whole revisions; None after the idle timeout."""
        while True:
            try:
                found = yield from self._fragment()
            except (QueryFailed, TooLarge) as error:
                is_large = isinstance(error, TooLarge) or error.kind == "ResponseTooLarge"
                if is_large and "fragment" not in self._query and not self._is_large:
                    self._query["fragment"] = self._is_large = True
                elif lacks_fragments(error) and not self._events:
                    del self._query["fragment"]
                else:
                    raise
                self.first = None
                continue
            if found is None:
                return None
            self._events += found["events"]
            if self._events and not found.get("fragment"):
                found["events"], self._events, self._is_large = self._events, [], False
                return found

    def _fragment(self) -> Steps[Request | None]:
        client, deadline = self._client, clock(self._client) + self._idle
        while True:
            if self.first is not None:
                answer = yield from self._started(self.first)
                self.first, self._query["fragment"] = None, True
            else:
                wait = max(0.0, min(deadline - clock(client), self._period))
                answer = yield client.wait_async(self._query, None if wait == math.inf else wait)
            if answer is None:  # Silence proves nothing: the client or its node may be cut off.
                answer = yield client.read_async(self._query, timeout=self._timeout)
            if answer is not None:
                self._query["cursor"], found = answer
                if found["events"] or self._events:
                    return cast("Request", found)
            elif clock(client) >= deadline:
                return None

    def _started(self, first: Future) -> Steps[Any]:
        try:
            yield first
        except QueryFailed as error:
            if error.kind in OWN_ERRORS:
                raise
        return (yield from checked(self._client, first, is_list=True))

    next = sync(_next)
    next_async = coroutine(_next)


class _Eager(partial[Any]):
    __wrapped__: Callable[..., Any]

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.__wrapped__(*args, **kwargs)

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else MethodType(self, instance)


def returns_async_generator(generator: Callable[..., Any]) -> Callable[[F], F]:
    """Make `inspect.isasyncgenfunction` true for a method that does some work and then returns `generator(...)`."""

    def decorate(method: F) -> F:
        return cast("F", update_wrapper(_Eager(generator), method))

    return decorate
