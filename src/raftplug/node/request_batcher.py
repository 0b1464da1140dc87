"""Batches the requests of independent clients, so that they share a round of replication.

A *round* lasts from a leader's append until a quorum has acknowledged it.  If each request began a round of its own,
each would cost every node a frame and a sync.  So requests that reach a leader during a round wait for its end, and
are then delivered together.  To Raft this is only a short delay in the network.

Written in Cython's pure-Python mode; both cores run it.
"""

from typing import Any

from raftplug._base.constants import NEVER
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.replica.driver import Driver

_ROUND_WAIT_US = cython.declare(cython.longlong, 5_000)  # The longest wait: a round may be slow, or never end.
_ROUND_REQUESTS = cython.declare(cython.longlong, 32)  # So many requests, or bytes, are worth a round of their own.
_ROUND_BYTES = cython.declare(cython.longlong, 32 << 10)


@cython.final
@cython.cclass
class RequestBatcher:
    """Holds back the requests for one group at a time, in the order of their arrival.

    Only the thread that has the loop uses it.
    """

    _requests: list[Any]  # Each is (driver, source, nonce, body, directory id), and all have the same driver.
    _bytes: cython.longlong  # Of their bodies.
    _until: cython.longlong  # When the first of them has waited long enough, µs.
    _source: Any  # The sender of the latest request.

    def __init__(self) -> None:
        self._requests = []
        self._bytes = 0
        self._until = 0
        self._source = None

    @cython.ccall
    def takes(
        self, driver: Driver, source: Any, nonce: Any, body: bytes, directory_id: bytes, now: cython.longlong
    ) -> cython.bint:
        """Hold a request back and return True, or return False if it is to be delivered at once."""
        if not self._requests:
            previous = self._source
            self._source = source
            if previous is None or source == previous:
                return False  # A sole caller batches its requests by itself, so waiting would only delay it.
            if not driver.awaits_quorum():
                return False  # No round is under way.
            self._until = now + _ROUND_WAIT_US
            self._bytes = 0
        elif driver is not self._waiting_driver():
            return False
        self._source = source
        self._requests.append((driver, source, nonce, body, directory_id))
        self._bytes += len(body)
        return True

    @cython.ccall
    def due(self) -> cython.longlong:
        """Return when to call `release`, µs: at once (0) if the round has ended or the batch is full."""
        if not self._requests:
            return NEVER
        driver: Driver = self._waiting_driver()
        is_full: cython.bint = len(self._requests) >= _ROUND_REQUESTS or self._bytes >= _ROUND_BYTES
        return self._until if driver.awaits_quorum() and not is_full else 0

    @cython.ccall
    def release(self) -> list[Any]:
        """Remove the waiting requests and return them, each as (driver, source, nonce, body, directory id)."""
        requests = self._requests
        self._requests = []
        return requests

    @cython.cfunc
    def _waiting_driver(self) -> Driver:
        """Return the driver that the waiting requests are for; there must be some."""
        driver: Driver = self._requests[0][0]
        return driver
