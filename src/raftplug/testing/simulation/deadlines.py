"""Checks that every caller gets a response, at the latest in the first event loop iteration after its deadline."""

from __future__ import annotations

from heapq import heappop, heappush

from raftplug.base.ids import Id
from raftplug.core import Future
from raftplug.testing.simulation.report import Violation


class Deadlines:
    """Tracks the futures that callers are waiting for in one incarnation of a node or client.

    Args:
        id: the id of the node or client that owns the futures.
    """

    def __init__(self, id: Id) -> None:
        self._id = id
        self._number = 0
        self._awaited: list[tuple[int, int, str, Future, int]] = []

    def add(self, what: str, future: Future, deadline: int, patience: int = 0) -> None:
        """Watch a future.

        Args:
            what: describes the future in a violation message.
            future: the future that receives the response.
            deadline: when the future must be done, in µs on the owner's clock.
            patience: extra time for the response, in µs.  It counts from the first event loop iteration after the
                deadline, because a pause can delay that iteration.
        """
        self._number += 1
        heappush(self._awaited, (deadline, self._number, what, future, patience))

    def check(self, now: int) -> None:
        """Check that the futures whose deadline has passed are done.  Called after each of the owner's iterations."""
        awaited = self._awaited
        while awaited and awaited[0][0] <= now:
            deadline, _, what, future, patience = heappop(awaited)
            if patience and not future.done():
                self.add(what, future, now + patience)
            elif not future.done():
                raise Violation(
                    f"no limbo: every call must end by its deadline, but {what} on {self._id} is still pending "
                    f"{now - deadline} us after it"
                )

    def check_closed(self) -> None:
        """Check that all futures are done.  Called when the owner has stopped."""
        for _, _, what, future, _ in self._awaited:
            if not future.done():
                raise Violation(
                    f"no limbo: stopping must end every call, but {what} is still pending after {self._id} has stopped"
                )

    def are_over(self) -> bool:
        """Whether all futures are done."""
        return all(future.done() for _, _, _, future, _ in self._awaited)
