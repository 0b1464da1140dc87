"""Batches the requests of independent clients, so that they share a round of replication.

A *round* lasts from a leader's append until a quorum has acknowledged it.  If every request started its own round, each
would cost every node a frame and a sync.  So requests that reach a leader during a round are held until the round ends,
and are then delivered together.  To Raft this looks like a short network delay.

Written in Cython's pure-Python mode; both cores run it.
"""

from typing import Any

from raftplug.base.constants import NEVER
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.replica.driver import Driver

_ROUND_WAIT_US = cython.declare(cython.longlong, 5_000)  # The maximum wait, since a round may be slow or never end.
_ROUND_REQUESTS = cython.declare(cython.longlong, 32)  # A batch with this many requests, or bytes, is not delayed.
_ROUND_BYTES = cython.declare(cython.longlong, 32 << 10)


@cython.final
@cython.cclass
class RequestBatcher:
    """Holds requests back until a quorum has acknowledged the leader's last append, which ends a replication round.

    Requests are held for one group at a time, and stay in arrival order.

    Event loop thread only.
    """

    _requests: list[Any]  # Each is (driver, source, nonce, body, directory id), and all have the same driver.
    _bytes: cython.longlong  # The total size of the request bodies.
    _until: cython.longlong  # When the oldest request reaches the maximum wait, µs.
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
        """Decide whether to hold a request back.  Return True if it was queued, or False if the caller must deliver it.

        `driver` is the replica that the request is for, and `source` is the sender's id.
        """
        if not self._requests:
            previous = self._source
            self._source = source
            if previous is None or source == previous:
                # The previous request had the same sender, or there was none.  A single client batches its own
                # requests, so waiting would only delay it.
                return False
            if not driver.awaits_quorum():
                return False  # No round is in progress.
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
        """Return when to deliver the held requests, µs; 0 (immediately) if the round has ended or the batch is full."""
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
        """Return the replica that the queued requests are for.  The queue must not be empty."""
        driver: Driver = self._requests[0][0]
        return driver
