"""Chooses how many entries the state machine applies in one run, that is, between two readings of the clock.

A job must end within its time budget, or it delays the event loop and therefore the heartbeats.  But reading the clock
after each entry is expensive, and a state machine that takes batches or commits to disk pays a fixed cost for each run.
So the length adapts: it is halved after a run that exceeded the budget, and doubled after one that used little of it.
"""

from typing import Final

from raftplug.core import _cy as cython

_FIRST_BATCH_ENTRIES: Final = 16
_MAX_RUN_ENTRIES: Final = 64
_MAX_FIXED_COST_RUN_ENTRIES: Final = 1_024  # Longer runs pay off when each run has a fixed cost.
_LONG_RUN_US: Final = 50_000  # A fixed cost raises the budget to four times that cost, up to this limit.


@cython.final
@cython.cclass
@cython.infer_types(True)
class RunLength:
    """Adapts the number of entries per run to the time that runs take.  Used in the state machine's jobs.

    Args:
        budget_us: how long a run should take at most.
        takes_batches: whether the state machine receives all transitions of a run in one call.
        has_fixed_cost: whether each run may have a cost that does not depend on its length, such as a commit.

    Attributes:
        entries: the length of the next run.
    """

    entries: int = cython.declare(cython.longlong, visibility="readonly")
    _budget_us: cython.longlong
    _has_fixed_cost: cython.bint
    _max_entries: cython.longlong
    # The estimated fixed cost: the duration of the fastest run since the last run with a single transition.
    _fixed_us: cython.longlong

    def __init__(self, budget_us: int, takes_batches: bool, has_fixed_cost: bool) -> None:
        self.entries = _FIRST_BATCH_ENTRIES if takes_batches else 1
        self._budget_us = budget_us
        self._has_fixed_cost = has_fixed_cost
        self._max_entries = _MAX_FIXED_COST_RUN_ENTRIES if has_fixed_cost else _MAX_RUN_ENTRIES
        self._fixed_us = 0

    @cython.ccall
    def adapt(self, took_us: cython.longlong, count: cython.longlong, transitions: cython.longlong) -> None:
        """Choose the length of the next run (`entries`) from the duration of the last run.

        The length is halved if the run exceeded its time budget, and doubled if it used less than a quarter.  Some
        state machines have a *fixed cost* for each run regardless of its length, such as a commit to disk.  That cost
        is estimated from the fastest runs.

        Args:
            took_us: how long the last run took.
            count: the number of entries in that run.
            transitions: the number of transitions that the state machine received in that run.
        """
        budget_us: cython.longlong = self._budget_us
        if self._has_fixed_cost:
            if transitions == 1 or (transitions and took_us < self._fixed_us):
                self._fixed_us = took_us
            if count >= self.entries:
                # A shorter run would still pay the fixed cost, so count only the remaining time.  Also scale the budget
                # with the fixed cost, or a slow disk would spend nearly all its time committing short runs.
                took_us -= self._fixed_us
                budget_us = max(budget_us, min(4 * self._fixed_us, _LONG_RUN_US), self._fixed_us // 2)
            elif took_us > budget_us:
                # The run had fewer entries than allowed, and was still over budget.  With a fixed cost, it may take as
                # long as a full run, so its duration says nothing about the right length.
                return
        if took_us > budget_us:
            self.entries = max(1, self.entries // 2)
        elif self.entries < self._max_entries and took_us < budget_us // 4:
            self.entries = min(self._max_entries, 2 * self.entries)
