"""The iterators that `observe` returns.  They long-poll for changes to shared state, such as a map or a leader."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Generic, Self, TypeVar

from raftplug import Client, Future
from raftplug.facade import Steps, coroutine, sync
from raftplug.kit.closing import StopSignal
from raftplug_primitives.arguments import seconds_of
from raftplug_primitives.requests import (
    REQUEST_S,
    TRY_S,
    answered,
    bounded,
    completed,
    end_of,
    left_until,
    limit_of,
    page_of,
)

T = TypeVar("T")

_CONTACT_S: Final = 7.0
"""The longest single wait for a change, in seconds.

Each wait starts with a linearizable read, so it fails if the group is unreachable for its whole duration.
"""


class _Observer(Generic[T]):
    """Yields the observed state as of the iterator's creation, then the state after each change.

    Iteration raises Unavailable when the client is cut off from the group.  Iterating again resumes where it stopped.
    """

    def __init__(
        self, client: Client, query: dict[str, Any], timeout: float | None, convert: Callable[[Any], T]
    ) -> None:
        """Start reading the initial state with `query`.  `convert` turns each result into the value to yield.

        `timeout` is the number of seconds without a change after which the iteration ends; None means no limit.
        """
        self._client = client
        self._query = {**query, "cursor": None}
        self._timeout = seconds_of(timeout)
        self._page_s = REQUEST_S if timeout is None else self._timeout or TRY_S
        self._convert = convert
        self._stop = StopSignal()
        self._asked: Future | None = self._ask(end_of(self._client, self._timeout))

    def _ask(self, until: float) -> Future:
        asked = self._client.wait_async(page_of(self._query), min(_CONTACT_S, left_until(self._client, until)))
        return bounded(self._client, asked, limit_of(self._client, until))

    def close(self) -> None:
        """End the iteration, even if it is waiting in another thread or task.  The client stays open."""
        self._stop.set()

    def _answer(self, until: float) -> Steps[Any]:
        """Send one long poll, which waits for a change at most until the client's clock reaches `until`.

        Returns `[cursor, state]`, or None if nothing has changed.  The cursor identifies this state in the next poll.
        """
        asked = self._asked or self._ask(until)
        self._asked = None
        first = yield from answered(self._client, asked)
        return (yield from completed(self._client, self._query, first, self._page_s))

    def _advance(self) -> Steps[list[T]]:
        """Wait for the next state and return `[state]`, or `[]` on timeout or after `close`."""
        until = end_of(self._client, self._timeout)
        while not self._stop.is_set:
            answer = yield from self._stop.run(self._answer(until))
            if answer is not None:
                found = self._convert(answer[1])
                self._query["cursor"] = answer[0]  # Done last, so that an interrupted call skips no state.
                return [found]
            if not left_until(self._client, until):
                break
        return []


class Observer(_Observer[T]):
    """A blocking iterator over the states of an observed resource, for use with `for`."""

    def started(self) -> Self:
        """Wait until the initial state has been read, so that the caller's next write shows up as a change.

        An error from that read is not raised here, but by the first `next`.
        """
        if self._asked is not None:
            self._asked.exception()
        return self

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        found: list[T] = _advance(self)
        return next(iter(found))


class AsyncObserver(_Observer[T]):
    """An asynchronous iterator over the states of an observed resource, for use with `async for`."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        found: list[T] = await _advance_async(self)
        if not found:
            raise StopAsyncIteration
        return found[0]

    async def aclose(self) -> None:
        """Same as `close`; for use with `contextlib.aclosing`."""
        self.close()


_advance = sync(_Observer[Any]._advance)
_advance_async = coroutine(_Observer[Any]._advance)
