"""Checks that the state machines of all nodes see the same logged time, events and alarms."""

from __future__ import annotations

from typing import Any

from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.run import Run

_STEP_US = 2_000  # A transition may get its logged time from a tick that is up to this much older.


class Timeline:
    """Compares what the replicas' state machines see, and keeps their events so that watchers can be checked.

    Args:
        run: provides the simulated time, and raises the violations.

    Attributes:
        events: the state machine's events, by revision.
        known: the revision of the latest event that any caller knows of.
    """

    def __init__(self, run: Run) -> None:
        self._run = run
        self._values: dict[tuple[str, int], Any] = {}
        # By alarm: the earliest time at which it may ring, and the run's `leapt_us` when the alarm was requested.
        self._asked: dict[int, tuple[int, int]] = {}
        self.events: dict[int, Any] = {}
        self.known = 0

    # -- from the callers ---------------------------------------------------------------------------------------------

    def expect(self, alarm: int, after: int) -> None:
        """Record that a caller is about to set an alarm that should ring in `after` µs."""
        self._asked[alarm] = self._run.now + int(after / self._run.fastest) - _STEP_US, self._run.leapt_us

    def learn(self, revision: int) -> None:
        """Record that a caller has received a response from a state with this revision."""
        self.known = max(self.known, revision)

    # -- from the machines --------------------------------------------------------------------------------------------

    def agree(self, what: str, number: int, value: Any) -> None:
        """Check that `value` equals the first value that any state machine reported for `what` and `number`."""
        if what == "event":
            self.events.setdefault(number, value)
        known = self._values.setdefault((what, number), value)
        if known != value:
            self.violated(
                f"all replicas must see the same {what} at {number}, but one has {value}, and another {known}"
            )

    def rang(self, alarm: int, index: int) -> None:
        """Check that an alarm rings at the same log index on every replica, and not before it is due."""
        if ("alarm", alarm) not in self._values:
            self._run.note("rings", alarm, index)
        self.agree("alarm", alarm, index)
        earliest, leapt_us = self._asked[alarm]
        if self._run.now + self._run.leapt_us - leapt_us < earliest:
            self.violated(
                f"an alarm must not ring before it is due, but alarm {alarm} rang {earliest - self._run.now} us early"
            )

    def violated(self, text: str) -> None:
        """Raise a violation in the next event.  Raised here, it would look like an exception of the state machine."""
        self._run.raise_soon(Violation(f"logged time: {text}"))
