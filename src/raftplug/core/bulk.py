"""Submits many requests in batches, and returns their results in one list.

The next batch is sent while the results of the previous one are awaited, so at most two are in flight.  Even a million
requests therefore need little memory, stay within the limits in the settings, and may come from a generator.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from copy import copy
from itertools import chain
from typing import Any, Final

from raftplug.base.constants import WINDOW
from raftplug.base.settings import Settings
from raftplug.core import Future, encode
from raftplug.errors import (
    ClusterError,
    InvalidTransition,
    RaftplugError,
    Unavailable,
)
from raftplug.facade import Steps
from raftplug.outcomes import set_executed, unconfirmed, was_executed
from raftplug.runtime import threads

Request = tuple[Any, ...]
"""The encoded request, its future, and any further values that the sending function needs."""
# A batch may use a quarter of each limit.  So the two batches in flight leave half for the requests of other threads.
_PARTS: Final = 4
# Other clients' writes, such as renewals of locks, queue behind both batches.  A leader that is short of disk space may
# write only 1 MB per second, so a batch is kept small.
_SMALL_BATCH_BYTES: Final = 1 << 20
_QUICK_S: Final = 0.25  # A batch that is awaited for less than this counts as quick.


def proposals(transitions: Iterable[Any], method: object = None, sequence: int | None = None) -> Iterator[Request]:
    """Lazily turn transitions into requests for `gather`: (encoded transition, future, `method`, sequence number).

    `method` is passed through for the function that sends the requests.  The sequence numbers count up from `sequence`,
    or are all None.  If a transition cannot be encoded, its future has already failed.
    """
    for transition in transitions:
        future, encoded = Future(), b""
        try:
            encoded = encode(transition)
        except InvalidTransition as error:
            future.set_exception(error)
        yield encoded, future, method, sequence
        if sequence is not None:
            sequence += 1


def gather(
    requests: Iterable[Request],
    send: Callable[[list[Request]], None],
    settings: Settings,
    return_exceptions: bool,
    reads: Container[int] = (),
) -> Steps[list[Any]]:
    """Send all requests, wait until they have finished, and return their results in request order.

    Once a request has failed with a `ClusterError`, later batches are not sent, since each would wait out its timeout.

    Args:
        requests: may be a generator.
        send: submits one batch.  It is not given requests whose future is already done.
        settings: provides the limits that determine the batch size.
        return_exceptions: if True, errors are returned in the list.  Otherwise the first error is raised at the end.
            That error may say that its request was not executed, although another write was or may still be.  It is
            then raised as `Unconfirmed`, so that the caller does not take the whole call as safe to repeat.
        reads: the positions of the read-only requests, which do not count as writes for that purpose.
    """
    results: list[Any] = []
    failed: list[RaftplugError] = []
    lost: ClusterError | None = None
    before: list[Future] = []
    batches = _Batches(requests, settings)
    now = threads.here.clock.monotonic
    try:
        for batch in chain(batches, [[]]):
            futures = [request[1] for request in batch]
            if lost is not None:
                for future in futures:
                    if not future.done():
                        future.set_exception(Unavailable(f"not sent, since an earlier request failed: {lost}"))
            elif batch:
                send([request for request in batch if not request[1].done()])
            if before:
                began = now()
                with suppress(RaftplugError):
                    # Wait for the previous batch's last future first.  It usually finishes last, so the caller wakes
                    # only once per batch.
                    yield before[-1]
                batches.is_quick = now() - began < _QUICK_S
            for future in before:
                try:
                    results.append(future.result() if future.done() else (yield future))
                except RaftplugError as error:
                    results.append(error)
                    failed.append(error)
                    if isinstance(error, ClusterError):
                        lost = error
            before = futures
    except Exception as error:  # From the caller's generator, for example.
        if before or results:
            set_executed(error, None)
        raise
    if failed and not return_exceptions:
        raise _error_of_all(failed[0], [result for index, result in enumerate(results) if index not in reads])
    return results


def _error_of_all(first: RaftplugError, writes: list[Any]) -> RaftplugError:
    """Return the error to raise for a bulk call: `first`, adjusted to say whether the call as a whole was executed.

    `writes` has each write's result or error.  `was_executed` of the returned error is True if all of them were
    executed, False if none was, and otherwise None (unknown).
    """
    answers = {was_executed(result) if isinstance(result, RaftplugError) else True for result in writes} or {False}
    answer = answers.pop() if len(answers) == 1 else None
    if answer is was_executed(first):
        return first
    # Change a copy, since the error in that request's future must still describe only that request.
    error = unconfirmed(copy(first), "other transitions of the call were executed, or may still be")
    return error if was_executed(error) is answer else set_executed(error, answer)


class _Batches:
    """Divides requests into batches.

    Attributes:
        is_quick: whether the last batch has finished quickly.  The next one may then have two requests even if they
            exceed `_SMALL_BATCH_BYTES`, since single requests would leave a distant leader idle.
    """

    def __init__(self, requests: Iterable[Request], settings: Settings) -> None:
        self.is_quick = False
        self._requests = requests
        self._max_count = min(WINDOW, max(1, settings.max_pending // _PARTS))
        self._max_bytes = settings.max_uncommitted_bytes // _PARTS

    def __iter__(self) -> Iterator[list[Request]]:
        batch: list[Request] = []
        size = 0
        for request in self._requests:
            more = len(request[0])
            if batch and not self._fits(len(batch) + 1, size + more):
                yield batch
                batch, size = [], 0
            batch.append(request)
            size += more
        if batch:
            yield batch

    def _fits(self, count: int, size: int) -> bool:
        """Return whether a batch may have this many requests and bytes."""
        if count > self._max_count or size > self._max_bytes:
            return False
        return size <= _SMALL_BATCH_BYTES or (self.is_quick and count <= 2)
