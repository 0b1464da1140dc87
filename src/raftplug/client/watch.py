"""`Watch`: the changes of a part of the state, one answer after another, from a position that the caller keeps."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from raftplug._util.foreign import short
from raftplug.core import Future
from raftplug.core.stop_signal import StopSignal, abandon
from raftplug.errors import InvalidArgument


class Watch:
    """An iterator and asynchronous iterator over the answers of a waiting query; `Client.watch` makes it.

    The history is a part of the state: so every node can serve it, and nothing is lost or repeated over a crash,
    another leader or a restart of the client.  Only one thread or task iterates at a time.

    Args:
        wait: asks the group; called with a query.
        query: plain data with str keys.
        cursor: the position from which on the caller wants answers.

    Attributes:
        cursor: the position after the last answer.  Keep it to continue there later.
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
        """Wait for the next answer, and return its changes.

        Raises:
            StopIteration: there was none within the timeout, or the watch was closed.
            QueryFailed: the state machine raised, for example since it keeps no changes from this position on.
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
        """As `__next__`, but raises StopAsyncIteration."""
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
        """End the iteration, also one that waits in another thread or task.  The client stays open."""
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
