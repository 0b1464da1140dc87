"""`StopSignal`: lets any thread end the wait of a watch.

A future cannot be cancelled, and only one thread may set it.  So a watch waits for a second future, which is set by
the reply or by the signal, whichever comes first.  Its query is then *abandoned*: without a timeout it would otherwise
keep a place on a node for ever.
"""

from __future__ import annotations

from typing import TypeVar
from weakref import WeakSet

from raftplug.core import Future
from raftplug.facade import Steps

T = TypeVar("T")

abandoned: WeakSet[Future] = WeakSet()
"""The futures of waiting queries whose answers nobody wants.  Their client or node may end them."""


def abandon(request: Future) -> None:
    """Give up a waiting query, unless it has been answered."""
    if not request.done():
        abandoned.add(request)


class StopSignal:
    """Ends the waits of one watch.  It takes no lock, so any thread or a signal handler may set it.

    Attributes:
        is_set: whether `set` was called.
    """

    def __init__(self) -> None:
        self.is_set = False
        self._waiters: dict[Future, bool] = {}

    def set(self) -> None:
        """End the present wait and all later ones."""
        self.is_set = True
        for waiter in self._waiters.copy():
            self._wake(waiter)

    def or_done(self, request: Future) -> Future:
        """Return a future that is done as soon as the signal is set or the request is done."""
        waiter = Future()
        self._waiters[waiter] = True
        if request.done():
            self._wake(waiter)
        else:
            request.when_done(lambda _: self._wake(waiter))
        if self.is_set:  # Tested last, since `set` may have missed this waiter.
            self._wake(waiter)
        return waiter

    def run(self, steps: Steps[T]) -> Steps[T | None]:
        """Run steps that only read, and return their result; or None as soon as the signal is set."""
        if self.is_set:
            return None
        try:
            request = next(steps)
            while True:
                try:
                    yield self.or_done(request)
                finally:
                    abandon(request)
                if self.is_set:
                    return None
                error = request.exception()
                request = steps.send(request.result()) if error is None else steps.throw(error)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]

    def _wake(self, waiter: Future) -> None:
        if self._waiters.pop(waiter, False):  # Only one thread gets it.
            waiter.set_result(None)
