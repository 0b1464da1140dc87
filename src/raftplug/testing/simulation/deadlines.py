"""Every caller gets an answer: each future ends by its deadline, at the latest in the first turn after it."""

from __future__ import annotations

from heapq import heappop, heappush

from raftplug._base.ids import Id
from raftplug.core import Future
from raftplug.testing.simulation.report import Violation


class Deadlines:
    """The futures that callers wait for in one incarnation of a process, or of a client.

    Args:
        id: of the process or client.
    """

    def __init__(self, id: Id) -> None:
        self._id = id
        self._number = 0
        self._awaited: list[tuple[int, int, str, Future, int]] = []

    def add(self, what: str, future: Future, deadline: int, patience: int = 0) -> None:
        """Watch a future.

        Args:
            what: describes it in a violation.
            future: the answer.
            deadline: µs on the owner's clock.
            patience: µs that the answer may take from the first turn after the deadline on, which a pause can delay.
        """
        self._number += 1
        heappush(self._awaited, (deadline, self._number, what, future, patience))

    def check(self, now: int) -> None:
        """Check the futures whose deadline is over.  Called after each turn of the owner."""
        awaited = self._awaited
        while awaited and awaited[0][0] <= now:
            deadline, _, what, future, patience = heappop(awaited)
            if patience and not future.done():
                self.add(what, future, now + patience)
            elif not future.done():
                raise Violation(f"no limbo: {what} on {self._id} has no answer {now - deadline} us after its deadline")

    def check_closed(self) -> None:
        """Check that all futures are done.  Called when the owner has stopped."""
        for _, _, what, future, _ in self._awaited:
            if not future.done():
                raise Violation(f"no limbo: {what} on {self._id} has no answer, and that has stopped")

    def are_over(self) -> bool:
        """Whether all futures are done."""
        return all(future.done() for _, _, _, future, _ in self._awaited)
