"""Asks a node many things at a time, from the event loop of a service.

Each call of a node wakes its thread.  With many requests under way this costs more than the requests, so reads that
arrive together are one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftplug import Node
from raftplug.core import Future
from raftplug.errors import RaftplugError

Ended = Callable[[Any], None]
"""Called with a result, or with an exception."""
Json = dict[str, Any]
MOST_BYTES: Final = 64 << 10
"""About the most in one request to a node."""
_PATIENCE_S: Final = 0.1  # After so long without an answer, further requests do not wait for it.


class Outcomes:
    """Hands the outcomes of a node's futures to the event loop that asked; those that end together wake it once."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop
        self._ended: deque[tuple[Future, Ended]] = deque()
        self._is_woken = False

    def follow(self, future: Future, ended: Ended) -> None:
        """Call `ended` in the event loop with the result of the future, or with its error."""
        self._loop = asyncio.get_running_loop()
        future.when_done(partial(self._add, ended))

    def _add(self, ended: Ended, future: Future) -> None:
        """In the thread of the node."""
        self._ended.append((future, ended))
        if not self._is_woken:
            self._is_woken = True
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._end_all)

    def _end_all(self) -> None:
        self._is_woken = False  # First: what is added from here on wakes the loop again.
        while self._ended:
            future, ended = self._ended.popleft()
            error = future.exception()
            ended(future.result() if error is None else error)


class Together:
    """Requests that are one for the node: those that arrive while some are under way are the next ones.

    Args:
        begin: asks the node for a list with the answer to each request of a list; an answer may be an exception.
        outcomes: of the node's futures.
    """

    def __init__(self, begin: Callable[[list[Json]], Future], outcomes: Outcomes) -> None:
        self._begin = begin
        self._outcomes = outcomes
        self._waiting: list[tuple[Json, Ended]] = []
        self._size = 0
        self._next: asyncio.Handle | None = None  # Begins with those that wait; None: none is under way.

    def ask(self, request: Json, ended: Ended, size: int = 0) -> None:
        """Call `ended` with the answer to a request of about `size` bytes, or with the error."""
        self._waiting.append((request, ended))
        self._size += size
        if self._next is None:  # The requests that the event loop has read by now are handled before this.
            self._next = asyncio.get_running_loop().call_soon(self._ask_all)
        elif self._size > MOST_BYTES:
            self._next.cancel()
            self._ask_all()

    def _ask_all(self) -> None:
        asked, self._waiting, self._size, self._next = self._waiting, [], 0, None
        if not asked:
            return
        loop = asyncio.get_running_loop()
        began, patience = loop.time(), loop.call_later(_PATIENCE_S, self._ask_all)
        self._next = patience

        def end_all(answers: Any) -> None:
            for place, (_, ended) in enumerate(asked):
                ended(answers if isinstance(answers, BaseException) else answers[place])
            if self._next is patience:
                patience.cancel()
                # Clients that just got their answers often ask again: it is cheaper to take them along.
                pause_s = (loop.time() - began) / 8 if len(asked) + len(self._waiting) > 1 else 0.0
                self._next = loop.call_later(pause_s, self._ask_all)

        try:
            future = self._begin([request for request, _ in asked])
        except RaftplugError as error:
            end_all(error)
        else:
            self._outcomes.follow(future, end_all)


def together(node: Node, group: str, outcomes: Outcomes) -> tuple[Together, Together]:
    """The linearizable reads, and the changes, of a state machine "kv".  The answers to changes must be small."""

    def read(queries: list[Json]) -> Future:
        return node.read_async(partial(_answer_all, queries), group=group)

    def change(transitions: list[Json]) -> Future:
        return node.propose({"op": "several", "requests": transitions}, group=group)

    return Together(read, outcomes), Together(change, outcomes)


def _answer_all(queries: list[Json], machine: Any) -> list[Any]:
    return [_answer(machine, query) for query in queries]


def _answer(machine: Any, query: Json) -> Any:
    try:
        return machine.query(query)
    except Exception as error:
        return error


def has_small_answer(transition: Json) -> bool:
    """Whether a transition can be one of several."""
    changes = [transition]
    if transition["op"] == "txn":
        changes = [*transition.get("success", ()), *transition.get("failure", ())]
    return all(each["op"] in ("put", "delete_range") and not each.get("prev_kv") for each in changes)


def nothing(machine: Any) -> None:
    """A read that any state machine can answer."""
