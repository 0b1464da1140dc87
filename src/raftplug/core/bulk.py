"""Many requests together: they are handed over in batches, and their results come back in one list.

The next batch is under way while the results of one are awaited.  So a million requests need little memory, exceed no
bound of the settings, and may come from a generator.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from copy import copy
from itertools import chain
from typing import Any, Final

from raftplug._base.constants import WINDOW
from raftplug._base.settings import Settings
from raftplug.core import Future, encode
from raftplug.errors import (
    ClusterError,
    InvalidTransition,
    RaftplugError,
    Unavailable,
)
from raftplug.facade import Steps
from raftplug.outcomes import set_executed, unconfirmed, was_executed

Request = tuple[Any, ...]
"""Its encoding, its future, and what its sender needs besides."""
_PARTS: Final = 4  # The two batches under way take at most half of each bound: other threads may ask, too.


def proposals(transitions: Iterable[Any], method: object = None, sequence: int | None = None) -> Iterator[Request]:
    """Encode transitions one by one; `method` and the transition's sequence, if any, are at the end of each request."""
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
    """Send all requests, wait until they have ended, and return their results in the order of the requests.

    If the cluster leaves one without an outcome, the following batches are not sent: each would take its whole timeout.

    Args:
        requests: may be a generator.
        send: hands over a batch; requests whose future is done are left out.
        settings: have the bounds.
        return_exceptions: whether errors are results; otherwise the first one is raised at the end, as Unconfirmed if
            it says "not executed" although a write was or may be.
        reads: the positions of the requests that change nothing.
    """
    results: list[Any] = []
    failed: list[RaftplugError] = []
    lost: ClusterError | None = None
    before: list[Future] = []
    try:
        for batch in chain(_batches(requests, settings), [[]]):
            futures = [request[1] for request in batch]
            if lost is not None:
                for future in futures:
                    if not future.done():
                        future.set_exception(Unavailable(f"not sent, since an earlier request failed: {lost}"))
            elif batch:
                send([request for request in batch if not request[1].done()])
            if before:
                with suppress(RaftplugError):
                    yield before[-1]  # As a rule it ends last, so that the caller is woken once for all.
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
    """Return the first error, with the answer of `was_executed` for all writes together."""
    answers = {was_executed(result) if isinstance(result, RaftplugError) else True for result in writes} or {False}
    answer = answers.pop() if len(answers) == 1 else None
    if answer is was_executed(first):
        return first
    # A copy, since the future of that request keeps its own answer.
    error = unconfirmed(copy(first), "other transitions of the call were executed, or may still be")
    return error if was_executed(error) is answer else set_executed(error, answer)


def _batches(requests: Iterable[Request], settings: Settings) -> Iterator[list[Request]]:
    most = min(WINDOW, max(1, settings.max_pending // _PARTS))
    most_bytes = settings.max_uncommitted_bytes // _PARTS
    batch: list[Request] = []
    size = 0
    for request in requests:
        more = len(request[0])
        if batch and (len(batch) == most or size + more > most_bytes):
            yield batch
            batch, size = [], 0
        batch.append(request)
        size += more
    if batch:
        yield batch
