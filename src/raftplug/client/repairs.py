"""`Repairs`: the background work that a client finishes before it closes, such as the return of a queue's item."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from raftplug.client.loop import ClientLoop
from raftplug.core import Future, encode

REPAIR_S: Final = 3.0
"""How long a closing client waits for its repairs: long enough for an election."""


class Repairs:
    """Decides when a client that was told to stop may do so.  Any thread adds; the client's thread calls the rest."""

    def __init__(self) -> None:
        # No lock, since signal handlers and finalizers add too: each change is one atomic operation.
        self._pending: set[Future] = set()
        self._sources: list[Callable[[], Iterable[Any]]] = []
        self.deadline_us: int | None = None  # None until `begin`.

    def add(self, future: Future) -> None:
        """Have the client wait for a future before it closes."""
        if not future.done():
            self._pending.add(future)
            future.when_done(self._pending.discard)

    def add_source(self, last_transitions: Callable[[], Iterable[Any]]) -> None:
        """Register a function that returns the transitions to propose when the client begins to close."""
        self._sources.append(last_transitions)

    def begin(self, loop: ClientLoop, now_us: int) -> None:
        """Start the time limit, and propose the last transitions."""
        deadline_us = self.deadline_us = now_us + int(REPAIR_S * 1e6)
        for source in self._sources.copy():
            for transition in source():
                future = Future()
                self.add(future)
                loop.call(loop.propose, encode(transition), future, deadline_us)

    def are_over(self, now_us: int) -> bool:
        """Whether the client has begun to close, and has no reason or no time to wait any longer."""
        if self.deadline_us is None:
            return False
        return now_us >= self.deadline_us or all(future.done() for future in self._pending.copy())
