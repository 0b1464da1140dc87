"""`Outbox`: sends the writes of a process in order.  Those that arrive during a commit share the next one."""

from __future__ import annotations

import threading
from collections import deque
from functools import partial
from typing import Final, NamedTuple

from raftplug import Client, Future
from raftplug.errors import ClusterError, SessionExpired
from raftplug.kit.batching import RETRY
from raftplug_queue import calls
from raftplug_queue.calls import Request
from raftplug_queue.machine.requests import MAX_BATCH

_REQUEST_BYTES: Final = 1000  # Beside the body, at most.


class _Write(NamedTuple):
    request: Request
    size: int
    insists: bool
    future: Future


class Outbox:
    """Any thread may call it.  A write that `insists` is repeated through an outage of any length.

    Args:
        client: sends the batches.
        timeout: seconds for a batch without such a write.
    """

    def __init__(self, client: Client, timeout: float) -> None:
        self._client, self._timeout = client, timeout
        self._batch_bytes = client.settings.max_transition_bytes // 4
        self._mutex = threading.RLock()
        self._queue: deque[_Write] = deque()
        self._is_sending = False

    def submit(self, request: Request, insists: bool) -> Future:
        """The future gets the result, or the refusal."""
        size = _REQUEST_BYTES + len(request.get("body") or request.get("data") or b"")
        write = _Write(request, size, insists, Future())
        with self._mutex:
            self._queue.append(write)
            is_due, self._is_sending = not self._is_sending, True
        if is_due:
            self._send()
        return write.future

    def withdraw(self, futures: list[Future]) -> bool:
        """Drop the writes that were not sent yet.  Returns whether that holds for all."""
        unwanted = set(map(id, futures))
        with self._mutex:
            before, self._queue = self._queue, deque(each for each in self._queue if id(each.future) not in unwanted)
            return len(before) - len(self._queue) == len(unwanted)

    def _send(self) -> None:
        writes: list[_Write] = []
        with self._mutex:
            left = self._batch_bytes
            while self._queue and len(writes) < MAX_BATCH and (not writes or self._queue[0].size <= left):
                writes.append(self._queue.popleft())
                left -= writes[-1].size
            self._is_sending = bool(writes)
        if writes:
            timeout = None if any(each.insists for each in writes) else self._timeout
            try:
                sent = self._client.propose_async(calls.batch([each.request for each in writes]), timeout)
            except Exception as error:
                (sent := Future()).set_exception(error)
            sent.when_done(partial(self._answered, writes))

    def _answered(self, writes: list[_Write], sent: Future) -> None:
        if (error := sent.exception()) is None:
            outcomes = list(map(calls.outcome, sent.result()))
        else:
            may_pass = isinstance(error, ClusterError | SessionExpired)
            outcomes = [RETRY if may_pass and each.insists else error for each in writes]
        again = []
        for write, outcome in zip(writes, outcomes, strict=True):
            if outcome is RETRY:
                again.append(write)
            elif isinstance(outcome, BaseException):
                write.future.set_exception(outcome)
            else:
                write.future.set_result(outcome)
        with self._mutex:
            self._queue.extendleft(reversed(again))
        if error is None:
            self._send()
        else:
            self._client.sleep_async(calls.PAUSE_S).when_done(self._paused)

    def _paused(self, pause: Future) -> None:
        if (closed := pause.exception()) is None:
            self._send()
            return
        with self._mutex:
            left, self._queue, self._is_sending = self._queue, deque(), False
        for write in left:
            write.future.set_exception(closed)
