"""Timers that delete a tube once it has been unused for some time, like AMQP's `x-expires` argument.

If a timer fires while its tube is in use, the timer is stopped, and restarted only when that use ends.  So an idle
consumer causes no log entries.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from sortedcontainers import SortedList


class Expiry(NamedTuple):
    """The expiry settings and timer of one tube.

    Attributes:
        period: how long the tube may stay unused.
        if_empty: whether the tube expires only while it has no jobs.
        until: the logged time at which the timer fires, or 0 while the timer is stopped.
    """

    period: int
    if_empty: bool
    until: int


class Expiries:
    """The timers of all tubes that expire."""

    def __init__(self) -> None:
        self.of_tube: dict[str, Expiry] = {}
        self._timers = SortedList()  # Pairs of the time at which a timer fires, and the tube's name.

    def set(self, tube: str, expiry: Expiry) -> None:
        """Add or replace the expiry of a tube."""
        self.remove(tube)
        self.of_tube[tube] = expiry
        if expiry.until:
            self._timers.add((expiry.until, tube))

    def remove(self, tube: str) -> None:
        """Remove the expiry of a tube, if it has one."""
        expiry = self.of_tube.pop(tube, None)
        if expiry is not None and expiry.until:
            self._timers.remove((expiry.until, tube))

    def restart(self, tube: str, now: int) -> None:
        """Restart a tube's timer because the tube was used.  Do nothing if the tube does not expire."""
        expiry = self.of_tube.get(tube)
        if expiry is not None:
            self.set(tube, expiry._replace(until=now + expiry.period))

    def due(self) -> int | None:
        """Return when the next timer fires, in microseconds on the group's replicated clock, or None if none runs."""
        return self._timers[0][0] if self._timers else None

    def stop_next(self) -> str:
        """Stop the earliest timer, and return the name of its tube."""
        tube: str = self._timers[0][1]
        self.set(tube, self.of_tube[tube]._replace(until=0))
        return tube

    def capture(self) -> list[Any]:
        """Return a copy for a snapshot."""
        return [[tube, *expiry] for tube, expiry in self.of_tube.items()]

    def load(self, rows: list[Any]) -> None:
        """Restore the timers from a snapshot.  `rows` is what `capture` returned, and this object must be empty."""
        for tube, *fields in rows:
            self.set(tube, Expiry(*fields))
