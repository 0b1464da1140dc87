"""Requests that reach a leader during a round of replication wait for its end, and share the next round.

Otherwise each request of independent clients would cost every node a frame and a sync.  To the rules this is a short
delay in the network.  Written in Cython's pure-Python mode; both cores run it.
"""

from typing import Any

from raftplug._base.constants import NEVER
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.replica.driver import Driver

_ROUND_WAIT_US = cython.declare(cython.longlong, 5_000)  # Slower rounds overlap.
_ROUND_REQUESTS = cython.declare(cython.longlong, 32)  # So many requests, or bytes, are worth a round of their own.
_ROUND_BYTES = cython.declare(cython.longlong, 32 << 10)


@cython.final
@cython.cclass
class Gathering:
    """The requests that wait, in the order of their arrival.  Only the thread that has the loop uses it."""

    _requests: list[Any]
    _bytes: cython.longlong
    _until: cython.longlong
    _source: Any

    def __init__(self) -> None:
        self._requests = []
        self._bytes = self._until = 0
        self._source = None

    @cython.ccall
    def takes(
        self, driver: Driver, source: Any, nonce: Any, body: bytes, directory_id: bytes, now: cython.longlong
    ) -> cython.bint:
        """Keep a request, unless it is to be delivered at once.  A sole caller batches by itself, and never waits."""
        if not self._requests:
            previous, self._source = self._source, source
            if previous is None or source == previous or not driver.awaits_quorum():
                return False
            self._until, self._bytes = now + _ROUND_WAIT_US, 0
        elif driver is not self._requests[0][0]:
            return False
        self._source = source
        self._requests.append((driver, source, nonce, body, directory_id))
        self._bytes += len(body)
        return True

    @cython.ccall
    def due(self) -> cython.longlong:
        """When to call `release`, µs."""
        if not self._requests:
            return NEVER
        driver: Driver = self._requests[0][0]
        is_full: cython.bint = len(self._requests) >= _ROUND_REQUESTS or self._bytes >= _ROUND_BYTES
        return self._until if driver.awaits_quorum() and not is_full else 0

    @cython.ccall
    def release(self) -> list[Any]:
        """Hand out the requests, each as the arguments of `takes` without the time."""
        found, self._requests = self._requests, []
        return found
