"""`Outbox`: sends a process's writes in order.  Writes that arrive during a commit are batched into the next one.

A batch is sent without a timeout, so the client retries it for as long as its session lasts.  If an outage outlasts the
session, the batch is sent again unchanged, and the queue deduplicates it by its number (machine/receipts.py).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from raftplug import Client, Future, was_executed
from raftplug.errors import ClusterError, RaftplugError, SessionExpired
from raftplug.kit.batching import RETRY, SerialBatcher
from raftplug.outcomes import set_executed, unconfirmed
from raftplug_queue import calls
from raftplug_queue.calls import Request
from raftplug_queue.machine.requests import MAX_BATCH

_REQUEST_BYTES: Final = 1000  # An upper bound on a request's size without its body.


class _Write(NamedTuple):
    request: Request
    size: int
    insists: bool
    future: Future


class _Batch(NamedTuple):
    writes: list[_Write]
    request: Request
    is_in_doubt: bool = False  # Whether an earlier attempt may have been executed.


class Outbox:
    """Sends writes in order, with one batch in flight at a time.  Thread-safe.

    A write that was submitted with `insists` is retried whenever the cluster refuses it.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._sender = calls.new_lease_id()
        self._number = 0
        self._to_send_alone = 0  # How many of the next writes are sent one per batch, to isolate an invalid one.
        most_bytes = client.settings.max_transition_bytes // 4
        self._writes = SerialBatcher[_Write](self._send, lambda write: write.size, MAX_BATCH, most_bytes, client=client)

    def submit(self, request: Request, insists: bool) -> Future:
        """Queue a write, and return a future for its result or error.

        With `insists`, the write is retried instead of failing when the cluster is temporarily unable to execute it.
        """
        size = _REQUEST_BYTES + len(request.get("body") or request.get("data") or b"")
        self._writes.put(write := _Write(request, size, insists, Future()))
        return write.future

    def withdraw(self, futures: list[Future]) -> bool:
        """Drop the writes of these futures if they have not been sent yet.  Return whether all were dropped."""
        unwanted = set(map(id, futures))
        return self._writes.withdraw(lambda write: id(write.future) in unwanted) == len(unwanted)

    def _send(self) -> None:
        writes = self._writes.take()
        if not writes:
            return
        if self._to_send_alone:
            self._to_send_alone -= 1
            self._writes.put_back(writes[1:])
            writes = writes[:1]
        self._number += 1
        requests = [each.request for each in writes]
        request = {"op": "send", "requests": requests, "sender": self._sender, "number": self._number}
        self._propose(_Batch(writes, request))

    def _propose(self, batch: _Batch) -> None:
        try:
            sent = self._client.propose_async(batch.request, None)
        except Exception as error:
            (sent := Future()).set_exception(set_executed(error, False))
        sent.when_done(partial(self._answered, batch))

    def _answered(self, batch: _Batch, sent: Future) -> None:
        """Handle the response to a batch: complete the futures of its writes, or arrange a retry.

        After a temporary error, a batch that may have been executed is resent unchanged, so that the queue can
        deduplicate it.  If it was certainly not executed, only the writes submitted with `insists` are retried.
        """
        writes = batch.writes
        error = sent.exception()
        if error is None:
            self._settle(writes, list(map(calls.outcome, sent.result())))
            self._send()
            return
        if batch.is_in_doubt and isinstance(error, RaftplugError):
            error = unconfirmed(error, "an earlier attempt may have been executed")
        executed = was_executed(error)
        may_pass = isinstance(error, ClusterError | SessionExpired)
        if executed is None and may_pass:
            self._pause(partial(self._repeat, batch, error))
            return
        if executed is False and may_pass:
            self._settle(writes, [RETRY if each.insists else error for each in writes])
        # Send the writes again one by one, so that a write that cannot be encoded does not fail the others.
        elif executed is False and len(writes) > 1:
            self._to_send_alone = len(writes)
            self._writes.put_back(writes)
        else:
            self._settle(writes, [error] * len(writes))
        self._pause(self._paused)

    def _settle(self, writes: list[_Write], outcomes: list[Any]) -> None:
        """Complete each write's future with the matching result or exception in `outcomes`.

        A write whose item is the sentinel RETRY was not executed, and is queued again instead.
        """
        again = []
        for write, outcome in zip(writes, outcomes, strict=True):
            if outcome is RETRY:
                again.append(write)
            elif isinstance(outcome, BaseException):
                write.future.set_exception(outcome)
            else:
                write.future.set_result(outcome)
        self._writes.put_back(again)

    def _pause(self, then: Callable[[Future], None]) -> None:
        """Sleep briefly, then call `then` with the sleep's future.

        That future has failed if the client is closed or its cluster was replaced.
        """
        self._client.sleep_async(calls.PAUSE_S, interruptible=True).when_done(then)

    def _repeat(self, batch: _Batch, error: BaseException, pause: Future) -> None:
        """Resend a batch that failed with `error`, and that may or may not have been executed.

        `pause` is the future of the sleep before this retry.  It has failed if the client is closed or its cluster was
        replaced.  In that case, fail the batch's writes with `error` instead.
        """
        if pause.exception():
            self._settle(batch.writes, [error] * len(batch.writes))
            self._paused(pause)
            return
        self._propose(batch._replace(is_in_doubt=True))

    def _paused(self, pause: Future) -> None:
        if (closed := pause.exception()) is None:
            self._send()
            return
        while writes := self._writes.take():
            for write in writes:
                write.future.set_exception(closed)
