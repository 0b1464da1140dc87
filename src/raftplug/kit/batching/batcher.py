"""`Batcher` and `SerialBatcher` combine concurrent requests into one.

On the leader and on every replica, the overhead of a request is many times the state machine's own work for it.  So
the requests that arrive while a batch is in flight are collected into the next batch.
"""

from __future__ import annotations

import logging
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from raftplug.base.metering import counted_as
from raftplug.codec import encode
from raftplug.core import Future
from raftplug.errors import TooLarge, TransitionFailed
from raftplug.inspection.foreign import is_interrupt
from raftplug.kit.batching.schedulers import InAsyncio, InClient
from raftplug.outcomes import set_executed, was_executed
from raftplug.runtime import forks

if TYPE_CHECKING:
    from asyncio import Handle

    from raftplug import Client

T = TypeVar("T")
Ended = Callable[[Any], object]
"""A callback that receives a result or an exception.  It must not block."""
RETRY: Final = object()
"""The outcome of a request that its batch did not execute; it is sent again, alone."""
_Queue = list[tuple[Any, "Ended | Future", int]]
_MAX_DELAY_S: Final = 0.1  # The longest that queued requests wait for the batch in flight.
# In a client, the queue waits this long per request of the batch in flight.  A batch that takes longer is waiting for
# the network.
_DELAY_EACH_S: Final = 0.0005
_logger = logging.getLogger("raftplug")


class Batcher:
    """Combines concurrent requests into batches, and gives each request its own outcome.

    A batch of one request is sent unchanged.

    Args:
        send: sends a request, as `Node.propose` does.  It may raise only if nothing was sent.
        join: combines a list of requests into one request.  The result of the combined request should be a list with
            one item per request; any other result is delivered to all the requests.
        outcome: turns an item of that list into a result, an exception or RETRY.
        client: if given, any thread may use the batcher.  Otherwise, it must be used from a single asyncio event loop.
        max_requests, max_bytes: the limits of a batch.  A request larger than `max_bytes` is sent alone.
        size_of: estimates the size in bytes of a request that has to be queued.  The default encodes the request.
    """

    def __init__(
        self,
        send: Callable[[Any], Future],
        join: Callable[[list[Any]], Any],
        outcome: Callable[[Any], Any] | None = None,
        *,
        client: Client | None = None,
        max_requests: int = 64,
        max_bytes: int = 64 << 10,
        size_of: Callable[[Any], int] = lambda request: len(encode(request)),
    ) -> None:
        self._size_of = size_of
        self._send = send
        self._join = join
        self._outcome = outcome
        self._max_requests = max_requests
        self._max_bytes = max_bytes
        # With a client, deferring a request costs a thread switch.  So a single request is sent immediately, and later
        # requests do not wait for it.
        self._is_eager = client is not None
        self._scheduler = InAsyncio() if client is None else InClient(client)
        self._reset()

    def forked(self) -> None:
        """Forget all queued and in-flight requests in a forked child, because they belong to the parent."""
        self._reset()

    def _reset(self) -> None:
        self._lone: Callable[[], Future | None] = lambda: None
        self._lock = threading.Lock()
        self._queue: _Queue = []
        self._bytes = 0
        self._in_flight = 0
        self._ahead: _Queue | None = None  # The batch in flight that the queue is waiting for.
        self._timer: Handle | None = None
        forks.follow(self)

    def ask(self, request: Any, size: int | None = None) -> Future:
        """Submit a request, and return a future of its result.  `size`, in bytes, overrides `size_of`."""
        if self._is_eager and not (self._in_flight or self._queue) and self._is_idle():
            try:
                sent = self._send(request)
            except Exception as error:
                if is_interrupt(error):
                    raise
                sent = Future()
                sent.set_exception(error)
            self._lone = weakref.ref(sent)
            return sent
        future = Future()
        self.submit(request, future, self._size_of(request) if size is None else size)
        return future

    def _is_idle(self) -> bool:
        """Return whether the last request that bypassed the queue has completed."""
        sent = self._lone()
        return sent is None or sent.done()

    def submit(self, request: Any, ended: Ended | Future, size: int) -> None:
        """Like `ask`, but give the outcome to a callback, or to the caller's future."""
        forks.notice()
        if not self._is_eager and self._bytes + size > self._max_bytes:
            self._flush(self._queue)
        try:
            self._enqueue(request, ended, size)
        # A signal may interrupt `_enqueue`.  Only the first request in a queue schedules the flush, and later
        # requests rely on it, so schedule a flush here.
        except BaseException:
            self._scheduler.later(0.0, partial(self._flush, self._queue))
            raise

    def _enqueue(self, request: Any, ended: Ended | Future, size: int) -> None:
        with self._lock:
            queue = self._queue
            queue.append((request, ended, size))
            self._bytes += size
            fills = self._bytes > self._max_bytes >= self._bytes - size
            if len(queue) > 1 and not fills:
                return
            delay_s = 0.0 if fills or self._ahead is None else _MAX_DELAY_S
            if self._is_eager and self._ahead:
                delay_s = min(delay_s, _DELAY_EACH_S * len(self._ahead))
        self._timer = self._scheduler.later(delay_s, partial(self._flush, queue))

    def follow(self, future: Future, ended: Ended) -> None:
        """Deliver the outcome of a request that bypassed the batcher, as `submit` would."""
        self._scheduler.follow(future, partial(_call, ended))

    def _flush(self, queue: _Queue) -> None:
        """Send a queue, unless it was sent already."""
        with self._lock:
            if queue is not self._queue or not queue:
                return
            fits = len(queue) <= self._max_requests and self._bytes <= self._max_bytes
            self._queue, self._bytes = [], 0
            self._in_flight += 1
            if len(queue) > 1 or not self._is_eager:
                self._ahead = queue
        if self._timer is not None:
            self._timer.cancel()
        parts = [queue] if fits else list(batches(queue, itemgetter(2), self._max_requests, self._max_bytes))
        left, began = len(parts), time.monotonic()

        def done() -> None:
            nonlocal left
            with self._lock:
                left -= 1
                if left:
                    return
                self._in_flight -= 1
                if self._ahead is not queue:
                    return
                if not self._queue and (self._is_eager or len(queue) == 1):
                    self._ahead = None
                    return
            # Remote clients often send a new request right after a response.  Wait briefly, since it is cheaper to
            # include those requests in the next batch.
            linger_s = 0.0 if self._is_eager else min((time.monotonic() - began) / 8, _MAX_DELAY_S)
            self._scheduler.later(linger_s, partial(self._advance, queue))

        for part in parts:
            self._send_part(part, done)

    def _advance(self, ended: _Queue) -> None:
        """Send the queued requests if they were waiting for the batch `ended`."""
        with self._lock:
            if self._ahead is not ended:
                return
            self._ahead = None
        self._flush(self._queue)

    def _send_part(self, part: _Queue, done: Callable[[], None], is_counted: bool = False) -> None:
        try:
            with counted_as(0 if is_counted else len(part)):
                sent = self._send(part[0][0] if len(part) == 1 else self._join([each[0] for each in part]))
        except Exception as error:  # One invalid request must not fail the others.
            self._answer(part, done, error if len(part) == 1 else RETRY)
        else:
            self._scheduler.follow(sent, partial(self._answer, part, done))

    def _answer(self, part: _Queue, done: Callable[[], None], answer: Any) -> None:
        if len(part) == 1:
            _call(part[0][1], answer)
        else:
            for each, outcome in zip(part, self._split(answer, len(part)), strict=True):
                if outcome is RETRY:
                    self._send_part([each], lambda: None, is_counted=type(answer) is list)
                else:
                    _call(each[1], outcome)
        done()

    def _split(self, answer: Any, count: int) -> list[Any]:
        """Split the response to a batch of `count` requests into one outcome per request."""
        if isinstance(answer, TransitionFailed) and was_executed(answer):
            set_executed(answer, None)  # The state machine raised at one request, and skipped the later ones.
        if type(answer) is not list or len(answer) != count:
            return [RETRY if isinstance(answer, TooLarge) and was_executed(answer) is False else answer] * count
        try:
            return answer if self._outcome is None else list(map(self._outcome, answer))
        except Exception as error:
            return [set_executed(error, None)] * count


class SerialBatcher(Generic[T]):
    """Queues requests for a sender that keeps one batch in flight, which preserves their order.  Thread-safe.

    Args:
        start: starts the sender, which must call `take` for each batch until `take` returns an empty list.
        size, most, most_bytes: as for `batches`.
        client: if given, `start` runs in the client's thread, where signals cannot interrupt it.  Otherwise, it runs
            in the thread that calls `put`.
    """

    def __init__(
        self,
        start: Callable[[], object],
        size: Callable[[T], int],
        most: int,
        most_bytes: int,
        *,
        client: Client | None = None,
    ) -> None:
        self._wake = self._begin if client is None else partial(InClient(client).later, 0.0, self._begin)
        self._start, self._limits = start, (size, most, most_bytes)
        self._lock = threading.RLock()
        self._queue: deque[T] = deque()
        self._is_sending = False

    def __len__(self) -> int:
        return len(self._queue)

    def put(self, request: T) -> None:
        """Add a request, and start the sender unless it is already running."""
        try:
            with self._lock:
                self._queue.append(request)
            if not self._is_sending:
                self._wake()
        except BaseException:  # Interrupted by a signal.  Do not leave the request queued until the next `put`.
            self._wake()
            raise

    def _begin(self) -> None:
        with self._lock:
            is_due, self._is_sending = not self._is_sending, True
        if is_due:
            self._start()

    def take(self) -> list[T]:
        """Remove and return the next batch."""
        with self._lock:
            batch = [self._queue.popleft() for _ in next(batches(self._queue, *self._limits), ())]
            self._is_sending = bool(batch)
            return batch

    def put_back(self, requests: list[T]) -> None:
        """Return requests from the last batch to the front of the queue."""
        with self._lock:
            self._queue.extendleft(reversed(requests))

    def withdraw(self, is_unwanted: Callable[[T], bool]) -> int:
        """Drop the queued requests for which `is_unwanted` is true, and return how many were dropped."""
        with self._lock:
            before, self._queue = self._queue, deque(each for each in self._queue if not is_unwanted(each))
            return len(before) - len(self._queue)


def _call(ended: Ended | Future, outcome: Any) -> None:
    try:
        if callable(ended):
            ended(outcome)
        elif isinstance(outcome, BaseException):
            ended.set_exception(outcome)
        else:
            ended.set_result(outcome)
    except Exception:
        _logger.exception("the callback of a batched request raised")


def batches(items: Iterable[T], size: Callable[[T], int], most: int, most_bytes: int) -> Iterator[list[T]]:
    """Split items into lists of at most `most` items and `most_bytes` bytes.  An oversized item gets its own list."""
    batch: list[T] = []
    left = most_bytes
    for item in items:
        left -= size(item)
        if batch and (len(batch) == most or left < 0):
            yield batch
            batch, left = [], most_bytes - size(item)
        batch.append(item)
    if batch:
        yield batch
