"""Limits the bytes in flight on a link, so that a heartbeat queued behind them is not late."""

from __future__ import annotations

from typing import Final

from raftplug.base.constants import NEVER

LEAST_BYTES: Final = 4 << 10
_GROWTH: Final = 4


class Window:
    """A delay-based congestion window, sized to what the link carries in a round trip plus 1/5 of an election timeout.

    Args:
        most: the upper bound, bytes.
        timeout_us: the election timeout.

    Attributes:
        size: the bytes that may be in flight.
    """

    def __init__(self, most: int, timeout_us: int) -> None:
        self.size = min(most, LEAST_BYTES)  # Start small: the first bursts to all peers and servers share one uplink.
        self._most = most
        self._queueing_us = timeout_us // 5
        self._shortest_us = NEVER

    def measure(self, flight: int, took_us: int) -> None:
        """Adjust the window for data that was confirmed `took_us` after it was sent.

        `flight` is the number of bytes in flight when the data was sent, including the data itself.
        """
        self._shortest_us = min(self._shortest_us, took_us)
        fitting = flight * (self._shortest_us + self._queueing_us) // max(1, took_us)
        if fitting >= flight:
            size = max(self.size, min(fitting, _GROWTH * flight))
        else:
            size = min(self.size, max(fitting, self.size // _GROWTH, LEAST_BYTES))
        self.size = min(size, self._most)
