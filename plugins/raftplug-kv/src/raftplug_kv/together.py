"""`Together`: requests of a client that are under way at the same time are one for the group.

What a request costs the client, the leader and every replica is many times what the state machine needs for it.  So
requests that begin at about the same time become one, and those that follow wait until that one has ended.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeVar

from raftplug import Client, Future
from raftplug.errors import RaftplugError, TooLarge
from raftplug_kv.requests import Request

_MOST: Final = 64
"""In one request: a state machine that works for milliseconds on one thing delays its node."""
_MOST_BYTES: Final = 256 << 10  # Of their values.
_PATIENCE_S: Final = 0.1  # The longest wait for the end of others.

T = TypeVar("T")
_Waiting = tuple[Request, Future]


class Together:
    """Sends the requests of all threads and tasks that share it.

    Args:
        client: its loop sends what has waited.
        send: sends a request.  To "several" the answer is a list: for each one its answer, a dict; or the name and the
            text of its error; or None if it was not executed.
        failed: makes an exception of these two.
    """

    def __init__(
        self, client: Client, send: Callable[[Request], Future], failed: Callable[[str, str], RaftplugError]
    ) -> None:
        self._client = client
        self._send = send
        self._failed = failed
        self._lock = threading.Lock()
        self._waiting: list[_Waiting] = []
        self._under_way = self._joined = 0  # How often something was sent and has not ended; and how often several.
        self._is_planned = False

    def ask(self, request: Request) -> Future:
        """Send a request, at once if no other one is under way.  The future gets its answer, or its error."""
        future = Future()
        with self._lock:
            is_alone = not self._under_way and not self._waiting
            if is_alone:
                self._under_way = 1
            else:
                self._waiting.append((request, future))
                is_first = len(self._waiting) == 1
        if is_alone:
            self._send_all([[(request, future)]])
            return future
        if is_first:
            self._client.sleep_async(_PATIENCE_S).when_done(lambda _: self._send_waiting(future))
        self._plan()
        return future

    def _plan(self) -> None:
        """Have the client's loop send what waits then: the thread that asks can add more until it gives up the CPU."""
        with self._lock:
            if self._is_planned or not self._waiting or self._joined:
                return
            self._is_planned = True
        self._client.sleep_async(0).when_done(lambda _: self._send_waiting())

    def _send_waiting(self, first: Future | None = None) -> None:
        """Send what waits; with `first`, only if that still does."""
        with self._lock:
            if first is None:
                self._is_planned = False
            if not self._waiting or first not in (None, self._waiting[0][1]):
                return
            waiting, self._waiting = self._waiting, []
            self._under_way += 1
            self._joined += len(waiting) > 1
        parts = batches(waiting, lambda each: _size(each[0]), _MOST, _MOST_BYTES)
        self._send_all(list(parts), len(waiting) > 1)

    def _send_all(self, parts: list[list[_Waiting]], is_joined: bool = False) -> None:
        """Send each part as one request."""
        left = len(parts)

        def end() -> None:
            nonlocal left
            left -= 1  # In the client's loop, as all that follows a request.
            if not left:
                with self._lock:
                    self._under_way -= 1
                    self._joined -= is_joined
                self._plan()

        for part in parts:
            self._send_part(part, end)

    def _send_part(self, part: list[_Waiting], end: Callable[[], None]) -> None:
        def answer(sent: Future) -> None:
            error = sent.exception(0)
            if error is None and (len(part) == 1 or not _is_list_of(sent.result(0), len(part))):
                for _, future in part:  # The caller judges what another state machine has answered.
                    future.set_result(sent.result(0))
                end()
                return
            answers: list[Any]
            if len(part) == 1:
                answers = [error]
            elif error is not None:
                answers = [None if isinstance(error, TooLarge) and not error.executed else error] * len(part)
            else:
                answers = sent.result(0)
            for (request, future), found in zip(part, answers, strict=True):
                if isinstance(found, BaseException):
                    future.set_exception(found)
                elif type(found) is list:
                    future.set_exception(self._failed(*found))
                elif found is None:
                    self._send_part([(request, future)], lambda: None)
                else:
                    future.set_result(found)
            end()

        requests = [request for request, _ in part]
        try:
            sent = self._send(requests[0] if len(part) == 1 else {"op": "several", "requests": requests})
        except RaftplugError as error:  # One of them is no plain data.
            sent = Future()
            sent.set_exception(error if len(part) == 1 else TooLarge())
        sent.when_done(answer)


def batches(items: Iterable[T], size: Callable[[T], int], most: int, most_bytes: int) -> Iterator[list[T]]:
    """Lists of at most so many items, which have at most so many bytes together; a larger item is alone."""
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


def _is_list_of(answers: Any, count: int) -> bool:
    return type(answers) is list and len(answers) == count


def _size(request: Any, depth: int = 3) -> int:
    """The bytes of the values in a request, about: nothing else in it is large.  The request may have any shape."""
    if type(request) is not dict or not depth:
        return 0
    value = request.get("value")
    branches = (request.get("success"), request.get("failure"))
    inner = sum(_size(each, depth - 1) for branch in branches if type(branch) is list for each in branch)
    return inner + (len(value) if type(value) is bytes else 0)
