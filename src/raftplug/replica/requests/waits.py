"""Queries that wait for a change of the state: each is parked on one node until its answer may have changed.

The state machine answers "not yet" with the topics on which its answer depends (`Wait`).  The query is asked again
after an entry that touched one of them, after a snapshot was installed, and at the deadline of a caller, which then
gets the answer as it is.  Between a look and the parking nothing is applied, since a state machine has one job at a
time: so no change is missed.  Callers with equal queries share one look.

The first look is linearizable; the later ones are at this node's own state, which only moves forward.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, Protocol

from raftplug._base.constants import FAILED, LINEARIZABLE, NEVER, OK, REFUSED_NOT_LEADER, STALE
from raftplug._base.statuses import Status
from raftplug._machine.apply_context import Topic
from raftplug._machine.failures import error_of
from raftplug._machine.state_machine import Wait
from raftplug.core import Future, decode
from raftplug.errors import NotLeader, Overloaded, QueryFailed, RaftplugError, Unavailable
from raftplug.replica.apply import results
from raftplug.replica.environment import Context
from raftplug.replica.requests.reads import Reads
from raftplug.replica.standing import Refusal
from raftplug.wire.remote_caller import RemoteCaller


class Waiting(Protocol):
    """A caller that waits for the answer of a query.

    Attributes:
        deadline: µs; then it gets the answer as it is.
    """

    deadline: int

    def answer(self, code: int, value: Any, is_final: bool, index: int) -> None:
        """The state machine's answer: OK and plain data, encoded; or FAILED, and kind and text of an exception.

        Args:
            code, value: the answer.
            is_final: whether it is more than "not yet".
            index: of the last entry that it depends on.
        """

    def refuse(self, error: RaftplugError) -> None:
        """This replica gives no answer."""


class LocalCaller:
    """A future of this process, which gets the answer."""

    __slots__ = ("_future", "deadline")

    def __init__(self, future: Future, deadline: int) -> None:
        self._future = future
        self.deadline = deadline

    def answer(self, code: int, value: Any, is_final: bool, index: int) -> None:
        """See `Waiting`."""
        if code == OK:
            self._future.set_result(decode(value))
        else:
            self._future.set_exception(error_of(QueryFailed, value))

    def refuse(self, error: RaftplugError) -> None:
        """See `Waiting`."""
        self._future.set_exception(error)


class WaitingClient:
    """Another process; the reply is [whether the answer is final, index, the answer]."""

    __slots__ = ("_caller", "_raft", "deadline")

    def __init__(self, caller: RemoteCaller, deadline: int, raft: Any) -> None:
        self._caller = caller
        self._raft = raft
        self.deadline = deadline

    def answer(self, code: int, value: Any, is_final: bool, index: int) -> None:
        """See `Waiting`."""
        self._caller.reply(code, [is_final, index, value] if code == OK else value)

    def refuse(self, error: RaftplugError) -> None:
        """See `Waiting`."""
        self._caller.reply(REFUSED_NOT_LEADER, self._raft.leader)


_NOTHING: Final = Wait("")


_Caller = tuple[int, int, Waiting]
"""The deadline, µs; a number, by which callers with the same deadline are ordered; and who waits."""


class _Query:
    """A query and its callers, a heap: the state machine looks at it, or it is parked."""

    __slots__ = ("callers", "encoded", "expiry", "wait")

    def __init__(self, encoded: bytes, callers: list[_Caller]) -> None:
        self.encoded = encoded
        self.callers = callers
        self.expiry = 0  # While it is parked: the number of its entry among the deadlines.
        self.wait = _NOTHING  # While it is parked: the topics, without the answer, which may be large.


_ANSWER_BYTES: Final = 8 << 20  # Of the copies of one answer that are made at once.
_TIDY: Final = 64  # Entries that answered queries may leave behind, beside two a parked one.


class Waits:
    """The waiting queries of one replica.  The loop's thread calls all of it.

    Args:
        context: see `Context`.
        reads: have the state machine look.
        applied: gives the index of the last applied entry.

    Attributes:
        expires_at: when `expire` is due, µs.
    """

    def __init__(self, context: Context, reads: Reads, applied: Callable[[], int]) -> None:
        self.expires_at = NEVER
        self._raft = context.raft
        self._most = context.settings.max_waiting
        self._patience_us = 1000 * context.settings.election_timeout_ms
        self._reads = reads
        self._standing = context.standing
        self._applied = applied
        self.count = self._bytes = 0
        self._most_bytes = context.settings.max_uncommitted_bytes
        self._parked: dict[bytes, _Query] = {}
        self._by_topic: dict[Topic, dict[bytes, None]] = {}  # The keys of _parked; in their order, the same everywhere.
        self._by_prefix: dict[Topic, dict[bytes, None]] = {}
        self._lengths: dict[int, int] = {}  # Of the prefixes, and how many there are of each.
        self._deadlines: list[tuple[int, int, _Query]] = []  # A heap: when, a number, and for which parked query.
        self._numbers = 0

    def __len__(self) -> int:
        """How many callers wait."""
        return self.count

    def parked(self) -> tuple[bytes, ...]:
        """The encoded queries that are asked again only after a change."""
        return tuple(self._parked)

    def wait_local(self, query: bytes, future: Future, deadline: int) -> None:
        """As `wait`, for a caller in this process."""
        self.wait(query, LocalCaller(future, deadline))

    def wait_remote(self, query: bytes, caller: RemoteCaller, deadline: int, seen: int) -> None:
        """As `wait`, for a caller in another process."""
        self.wait(query, WaitingClient(caller, deadline, self._raft), seen)

    def wait(self, query: bytes, caller: Waiting, seen: int = 0) -> None:
        """Answer an encoded query once the answer is more than "not yet", or at the caller's deadline.

        Args:
            query: plain data, encoded.
            caller: gets the answer.
            seen: the caller has an answer from the state at this index, and needs no older one; 0: it has none.

        Raises:
            Overloaded: too many wait already.
        """
        if self.count >= self._most:
            raise Overloaded(f"{self.count} queries wait on this node already: try again later")
        if self._bytes > self._most_bytes:
            raise Overloaded(f"queries of {self._bytes} bytes wait on this node already: try again later")
        self.count += 1
        self._bytes += len(query)
        is_there = 0 < seen <= self._applied() and self._raft.leader is not None
        self._numbers += 1
        query_of_one = _Query(query, [(caller.deadline, self._numbers, caller)])
        self._look(query_of_one, STALE if is_there else LINEARIZABLE)

    def touch(self, topics: Iterable[Topic]) -> None:
        """Entries were applied that touched these topics: ask the queries again that wait for them."""
        found: dict[bytes, None] = {}
        for topic in topics:
            found.update(self._by_topic.get(topic, ()))
            for length in self._lengths:
                found.update(self._by_prefix.get(topic[:length], ()))
        for query in found:
            self._ask_again(query)

    def touch_all(self) -> None:
        """The whole state was replaced: ask every query again."""
        for query in list(self._parked):
            self._ask_again(query)

    def expire(self, now: int) -> None:
        """Ask again for the callers that have a deadline at `now`, µs, or before; the others wait on."""
        while self._deadlines and self._deadlines[0][0] <= now:
            _, number, query = heapq.heappop(self._deadlines)
            if query.expiry != number:
                continue
            late = _take_late(query.callers, now)
            if query.callers:
                self._set_expiry(query)
            else:
                self._take(query.encoded)
            self._look(_Query(query.encoded, late), STALE)
        self._set_deadline()

    def refuse(self, refusal: Refusal) -> None:
        """Answer all that are parked: the state is wrong, or there is none."""
        for query in list(self._parked):
            self._refuse(self._take(query), refusal())

    # -- inside ------------------------------------------------------------------------------------------------------

    def _look(self, query: _Query, consistency: str) -> None:
        """Have the state machine look, until the first deadline of a caller."""
        deadline = max(query.callers[0][0], self._raft.now + self._patience_us)
        finish = partial(self._take_answer, query, consistency)
        self._reads.begin(partial(_ask, query.encoded), finish, deadline, consistency)

    def _take_answer(self, query: _Query, consistency: str, error: RaftplugError | None, found: Any) -> None:
        if isinstance(error, QueryFailed):
            found = None, FAILED, results.reply_of(error)
        elif error is not None:
            self._take_error(query, consistency, error)
            return
        wait, code, value = found
        if wait is None:
            answered, query.callers = query.callers, []
        else:
            answered = _take_late(query.callers, self._raft.now)
        most = 1 + _ANSWER_BYTES // len(value)
        answered, later = answered[:most], sorted(answered[most:])
        self._release(query, len(answered))
        for _, _, caller in answered:
            caller.answer(code, value, wait is None, self._applied())
        if later:
            self._look(_Query(query.encoded, later), STALE)
        if query.callers:
            self._park(query, wait)

    def _release(self, query: _Query, callers: int) -> None:
        self.count -= callers
        self._bytes -= callers * len(query.encoded)

    def _set_deadline(self) -> None:
        self.expires_at = self._deadlines[0][0] if self._deadlines else NEVER

    def _take_error(self, query: _Query, consistency: str, error: RaftplugError) -> None:
        """There was no look: refuse the callers whose deadline is over, and look again for the others.

        The leader may have changed, or the state machine may be busy for longer.  If there is no state that may be
        shown, refuse all.
        """
        late = _take_late(query.callers, self._raft.now)
        looks_again = type(error) is NotLeader or (type(error) is Unavailable and late)
        if self._standing.has(Status.CLOSED) or not looks_again:
            late += query.callers
            query.callers = []
        self._release(query, len(late))
        for _, _, caller in late:
            caller.refuse(error)
        if query.callers:
            self._look(query, consistency)

    def _refuse(self, query: _Query, error: RaftplugError) -> None:
        self._release(query, len(query.callers))
        for _, _, caller in query.callers:
            caller.refuse(error)

    def _park(self, query: _Query, wait: Wait) -> None:
        encoded = query.encoded
        if encoded in self._parked:
            few, query.callers = sorted((query.callers, self._take(encoded).callers), key=len)
            for caller in few:
                heapq.heappush(query.callers, caller)
        query.wait = wait if wait.answer is None else Wait(*wait.topics, prefixes=wait.prefixes)
        self._set_expiry(query)
        self._set_deadline()
        self._parked[encoded] = query
        for topic in wait.topics:
            self._by_topic.setdefault(topic, {})[encoded] = None
        for prefix in wait.prefixes:
            if prefix not in self._by_prefix:
                self._by_prefix[prefix] = {}
                self._lengths[len(prefix)] = self._lengths.get(len(prefix), 0) + 1
            self._by_prefix[prefix][encoded] = None

    def _set_expiry(self, query: _Query) -> None:
        """A parked query is due when its first caller is."""
        first = query.callers[0][0]
        if first < NEVER:
            self._numbers += 1
            query.expiry = self._numbers
            heapq.heappush(self._deadlines, (first, self._numbers, query))
            if len(self._deadlines) > 2 * len(self._parked) + _TIDY:
                self._deadlines = [each for each in self._deadlines if each[1] == each[2].expiry]
                heapq.heapify(self._deadlines)

    def _take(self, encoded: bytes) -> _Query:
        """Remove a parked query."""
        query = self._parked.pop(encoded)
        query.expiry = 0
        for topic in dict.fromkeys(query.wait.topics):
            self._forget(self._by_topic, topic, encoded)
        for prefix in dict.fromkeys(query.wait.prefixes):
            if self._forget(self._by_prefix, prefix, encoded):
                self._lengths[len(prefix)] -= 1
                if not self._lengths[len(prefix)]:
                    del self._lengths[len(prefix)]
        return query

    def _ask_again(self, encoded: bytes) -> None:
        self._look(self._take(encoded), STALE)

    @staticmethod
    def _forget(places: dict[Topic, dict[bytes, None]], place: Topic, encoded: bytes) -> bool:
        """Returns whether nothing waits there any more."""
        there = places[place]
        del there[encoded]
        if there:
            return False
        del places[place]
        return True


def _take_late(callers: list[_Caller], now: int) -> list[_Caller]:
    """Remove the callers whose deadline is over from a heap.  Returns: them, a heap as well."""
    late = []
    while callers and callers[0][0] <= now:
        late.append(heapq.heappop(callers))
    return late


def _ask(query: bytes, machine: Any) -> Any:
    """The answer "not yet" or None, and a reply code and the value that a caller gets now."""
    return results.ask(machine, query, lambda answer, wait: (wait, OK, answer))
