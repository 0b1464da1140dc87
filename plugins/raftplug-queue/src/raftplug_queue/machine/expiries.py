"""The tubes that are deleted once nobody has used them for some time: AMQP's queue argument `x-expires`.

A timer that ends while its tube is in use is stopped, and the end of that use starts it again.  So a consumer that
only waits causes no log entries.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from sortedcontainers import SortedList


class Expiry(NamedTuple):
    """When a tube expires.

    Attributes:
        period: how long it may stay unused.
        if_empty: whether any job counts as a use.
        until: the logged time at which its timer ends, or 0 while that is stopped.
    """

    period: int
    if_empty: bool
    until: int


class Expiries:
    """The timers of all tubes that expire."""

    def __init__(self) -> None:
        self.of_tube: dict[str, Expiry] = {}
        self._timers = SortedList()  # Pairs of `until` and the tube's name.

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
        """Record that a tube was used, if it is one that expires."""
        expiry = self.of_tube.get(tube)
        if expiry is not None:
            self.set(tube, expiry._replace(until=now + expiry.period))

    def due(self) -> int | None:
        """Return the logged time at which the next timer ends, or None."""
        return self._timers[0][0] if self._timers else None

    def stop_next(self) -> str:
        """Stop the timer that ends next, and return its tube."""
        tube: str = self._timers[0][1]
        self.set(tube, self.of_tube[tube]._replace(until=0))
        return tube

    def capture(self) -> list[Any]:
        """Return a copy for a snapshot."""
        return [[tube, *expiry] for tube, expiry in self.of_tube.items()]

    def load(self, rows: list[Any]) -> None:
        """Fill a new object from `capture`."""
        for tube, *fields in rows:
            self.set(tube, Expiry(*fields))
