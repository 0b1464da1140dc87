"""`Watch`: iterates over the changes to a part of the state, starting from a cursor that the caller keeps."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from raftplug.core import Future
from raftplug.core.stop_signal import StopSignal, abandon
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short


class Watch:
    """An iterator and asynchronous iterator over the results of a long-polled query, returned by `Client.watch`.

    The change history is part of the replicated state.  Any node can therefore serve it, and no change is lost or
    repeated after a crash, a leader change or a client restart.  Only one thread or task may iterate at a time.

    Args:
        wait: sends a long-poll query to the group, and returns its future.
        query: a mapping of plain data with str keys.
        cursor: the position at which to start.

    Attributes:
        cursor: the position after the last changes that were returned.  Save it to resume from there later.
    """

    def __init__(self, wait: Callable[[Any], Future], query: Mapping[str, Any], cursor: Any) -> None:
        if not isinstance(query, Mapping) or "cursor" in query:
            raise InvalidArgument(
                f"the query of a watch must be a dict without a cursor, not {short(query)}; "
                "pass the cursor as an argument of its own"
            )
        self.cursor = cursor
        self._wait = wait
        self._query = dict(query)
        self._stop = StopSignal()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Any:
        """Wait for the next changes, and return them.

        Raises:
            StopIteration: there was no change within the timeout, or the watch was closed.
            QueryFailed: the state machine raised, for example because it no longer has the changes from this cursor on.
            Unavailable: the client was closed.
        """
        if self._stop.is_set:
            raise StopIteration
        request = self._ask()
        try:
            self._stop.or_done(request).result()
        finally:
            abandon(request)
        answer = None if self._stop.is_set else request.result()
        if answer is None:
            raise StopIteration
        return self._take(answer)

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Any:
        """Wait for the next changes, and return them.  Raises StopAsyncIteration on timeout, or after `close`."""
        if self._stop.is_set:
            raise StopAsyncIteration
        request = self._ask()
        try:
            await self._stop.or_done(request)
        finally:
            abandon(request)
        answer = None if self._stop.is_set else request.result()
        if answer is None:
            raise StopAsyncIteration
        return self._take(answer)

    def close(self) -> None:
        """End the iteration, even if another thread or task is waiting in it.  The client stays open."""
        self._stop.set()

    async def aclose(self) -> None:
        """As `close`, for `contextlib.aclosing`."""
        self.close()

    def _ask(self) -> Future:
        return self._wait({**self._query, "cursor": self.cursor})

    def _take(self, answer: Any) -> Any:
        if type(answer) is not list or len(answer) != 2:
            text = (
                f"the state machine must answer a watch with [next cursor, changes], or with Wait, not {short(answer)}"
            )
            raise InvalidArgument(text)
        self.cursor, changes = answer
        return changes
