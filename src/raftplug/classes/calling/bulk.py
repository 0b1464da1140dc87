"""Runs many independent calls with a bounded number in flight, as one generator of steps (see facade.py)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from raftplug.errors import ClusterError, Unavailable
from raftplug.facade import Steps, is_interrupt

IN_FLIGHT: Final = 64

Start = Callable[[], Steps[Any]]


class Bulk:
    """Runs calls, each given as its object's key and a function that starts it.

    A call begins only after the earlier calls of its object have ended.  A proxy sends some refused calls again, so
    calls that are in flight together could overtake each other.
    """

    def __init__(self, calls: Sequence[tuple[str, Start]]) -> None:
        self._calls = calls
        self._outcomes: list[Any] = [None] * len(calls)
        self._by_key: dict[str, deque[int]] = {}  # The positions of the calls that have not ended.
        for position, (key, _) in enumerate(calls):
            self._by_key.setdefault(key, deque()).append(position)
        self._ready = deque(positions[0] for positions in self._by_key.values())
        self._running: deque[tuple[int, Steps[Any], Any]] = deque()  # Each with the future that it waits for.
        self._unserved = 0  # How many of the latest calls the cluster has not served.

    def run(self) -> Steps[list[Any]]:
        """Return each call's result or exception, in order."""
        running = self._running
        while self._ready or running:
            while self._ready and len(running) < IN_FLIGHT:
                position = self._ready.popleft()
                steps = self._call(position)
                self._advance(position, steps, steps.send, None)
            if not running:
                break
            position, steps, future = running.popleft()
            try:
                result = yield future
            except Exception as error:
                if is_interrupt(error):
                    raise
                self._advance(position, steps, steps.throw, error)
            else:
                self._advance(position, steps, steps.send, result)
        return self._outcomes

    def _call(self, position: int) -> Steps[Any]:
        # Otherwise an outage would take one timeout for every few calls.
        if self._unserved >= min(IN_FLIGHT, len(self._by_key)):
            raise Unavailable("this call was not sent, since the cluster has not served the calls before it")
        _, start = self._calls[position]
        return (yield from start())

    def _advance(self, position: int, steps: Steps[Any], resume: Callable[[Any], Any], value: Any) -> None:
        try:
            self._running.append((position, steps, resume(value)))
        except StopIteration as end:
            self._end(position, end.value)
        except Exception as error:
            if is_interrupt(error):
                raise
            self._end(position, error)

    def _end(self, position: int, outcome: Any) -> None:
        self._outcomes[position] = outcome
        self._unserved = self._unserved + 1 if isinstance(outcome, ClusterError) else 0
        positions = self._by_key[self._calls[position][0]]
        positions.popleft()
        if positions:
            self._ready.append(positions[0])
