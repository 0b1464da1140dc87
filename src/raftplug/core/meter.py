"""Measures request latencies and counts request errors, for a node's metrics."""

from collections.abc import Callable
from typing import Any, Final

from raftplug import errors
from raftplug.base.constants import FAILED, REFUSED_NOT_LEADER, REFUSED_UNAVAILABLE, UNKNOWN, ReplyCode
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.core.durations import Durations

_CAUSES: Final[dict[str, set[object]]] = {
    "failed": {errors.TransitionFailed, errors.QueryFailed, FAILED},
    "outcome_unknown": {errors.OutcomeUnknown, UNKNOWN},
    "unavailable": {errors.NotLeader, errors.Unavailable, REFUSED_NOT_LEADER, REFUSED_UNAVAILABLE},
    "overloaded": {errors.Overloaded, ReplyCode.REFUSED_OVERLOADED},
    "too_large": {errors.TooLarge, ReplyCode.REFUSED_TOO_LARGE},
}


@cython.final
@cython.cclass
class Meter(Durations):
    """A latency histogram of a node's successful reads or writes, plus counts of the failed ones by error.

    Attributes:
        now: while a batch of requests is being answered, the current time in µs, which saves reading the clock for
            each of them.  Otherwise 0.
    """

    now: int = cython.declare(cython.longlong, visibility="public")
    _clock: Any
    _errors: dict[str, int]
    # Consecutive requests often have the same latency, as within a batch, so they are added to the histogram together.
    # `_times` requests with a latency of `_us` have not been added yet.
    _us: cython.longlong
    _times: cython.longlong

    def __init__(self, clock: Callable[[], int]) -> None:
        Durations.__init__(self)
        self._clock, self._errors = clock, dict.fromkeys([*_CAUSES, "other"], 0)
        self.now = self._us = self._times = 0

    @cython.ccall
    def end(self, since: cython.longlong, weight: cython.longlong, error: Any) -> None:
        """Record that `weight` requests begun at `since` (µs) have ended.

        `error` is None on success, and otherwise an exception or a reply code.
        """
        if error is not None:
            self._errors[_label_of(error)] += weight
            return
        now: cython.longlong = self.now if self.now else self._clock()
        # Requests in a batch often have the same latency.  So count a run of equal latencies in `_times`, and add it to
        # the histogram only when the latency changes.
        if now - since != self._us:
            self.add(self._us, self._times)
            self._us, self._times = max(0, now - since), 0
        self._times += weight

    def plain(self) -> dict[str, Any]:
        """Return the measurements as plain data."""
        self.add(self._us, self._times)
        self._times = 0
        return {**Durations.plain(self), "errors": dict(self._errors)}


def _label_of(error: Any) -> str:
    causes = (error,) if isinstance(error, int) else type(error).__mro__
    return next((label for label, known in _CAUSES.items() if not known.isdisjoint(causes)), "other")
