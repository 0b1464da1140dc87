"""Measures the time that the process spends on housekeeping, so that it is not blamed on a state machine.

For example, rows that earlier calls have changed are written during whichever call happens to be running.  `Pace`
subtracts that time before it decides whether the call was slow.

All threads share one total.  If their housekeeping overlaps with a call, too much is subtracted.  A slow call may then
go unreported once, but a fast call is never reported as slow.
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
    """The total housekeeping time since the process started."""

    ns = 0


total = _Total()
collects_itself = False
"""Whether this process schedules its own full garbage collections, as `raftplug node` does."""
