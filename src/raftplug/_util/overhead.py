"""Counts the time that the process spends on upkeep, so that no state machine is blamed for it.

The writing of rows that earlier calls have changed falls into whichever call happens to be running.  `Pace` subtracts
that time before it judges the call.

One total serves all threads.  Where stretches overlap, too much is subtracted: a slow call may then go unreported once,
but a fast one is never reported.
"""

from time import perf_counter_ns


class Overhead:
    """A context manager that adds its elapsed time to `total`."""

    __slots__ = ("_began_ns",)

    def __enter__(self) -> None:
        self._began_ns = perf_counter_ns()

    def __exit__(self, *_: object) -> None:
        total.ns += perf_counter_ns() - self._began_ns


class _Total:
    """The overhead since the process began."""

    ns = 0


total = _Total()
