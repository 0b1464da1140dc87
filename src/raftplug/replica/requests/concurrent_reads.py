"""Offers waiting queries to a state machine that is in a long job: see `query_while_busy` in `StateMachine`.

A linearizable read may pass a committed entry whose effect no replica had shown when the read began.  To find that out,
the leader asks every other replica for the index of its last change.  If one does not tell, the read waits.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftplug._base.constants import LEADER, SESSION_TRANSITION, STALE, TRANSITION
from raftplug._base.ids import Id
from raftplug._base.operations import Ask
from raftplug.codec import decode, encode
from raftplug.replica.environment import Context

Backlog = Sequence[tuple[int, Any]] | None
_LONG_US: Final = 10_000
_AGAIN_US: Final = 100_000  # Between two offers of a read that was declined.
_MOST_ENTRIES: Final = 2000
_MOST_BYTES: Final = 4 << 20


class _Declined(Exception):
    """The query must wait."""


class _Busy(NamedTuple):
    """What a read looks at in place of the state machine."""

    machine: Any
    backlog: Backlog

    def query(self, request: Any) -> Any:
        if (answer := self.machine.query_while_busy(request, self.backlog)) is NotImplemented:
            raise _Declined
        return answer


class _Poll(NamedTuple):
    """The futures of the other replicas' last changes, and the reads that began before these were asked for."""

    reads: set[Any]
    answers: dict[Id, Any]


class ConcurrentReads:
    """The loop's thread calls all of it.

    Args:
        context: see `Context`.
        requester: asks the other replicas.
        machine: has the method `query_while_busy`.
        progress: gives the last index that finished jobs have applied, and when the present job began, if any.
    """

    def __init__(
        self, context: Context, requester: Any, machine: Any, progress: Callable[[], tuple[int, int | None]]
    ) -> None:
        self._raft, self._standing, self._core = context.raft, context.standing, context.core
        self._requester, self._machine, self._progress = requester, machine, progress
        self._election_us = 1000 * context.settings.election_timeout_ms
        self._stored = context.raft.log.last_index  # Before a crash, an unfinished job may have shown these entries.
        self._poll: _Poll | None = None
        self._declined: set[Any] = set()  # Those for the next poll.
        self._again_at = 0
        self._job: tuple[int, int | None] = (0, None)  # The following belong to it.
        self._offered: set[Any] = set()
        self._transitions: list[tuple[int, Any]] = []
        self._decoded = 0
        self._advance: tuple[Any, int] = (None, 0)

    def advanced_at(self) -> int:
        """When `progress_while_busy` was last seen to change, µs: a call that advances is not stuck."""
        with suppress(Exception):  # The method is optional.
            if (mark := self._machine.progress_while_busy()) != self._advance[0]:
                self._advance = mark, self._raft.now
        return self._advance[1]

    def due(self) -> int:
        """When to offer a read that begins to wait now, µs."""
        return int(max(self._raft.now, (self._progress()[1] or self._raft.now) + _LONG_US))

    def next_due(self) -> int:
        """When to call `answers` again while reads wait, µs."""
        return int(self._raft.now + _LONG_US)

    def answers(self, reads: list[Any]) -> Iterator[tuple[Any, Any]]:
        """Yield each read that the machine answers now, with its value."""
        applied, since = job = self._progress()
        if job != self._job:
            self._job, self._offered, self._transitions, self._decoded = job, set(), [], applied
        if since is None or self._raft.now - since < _LONG_US or not self._standing.may_answer:
            return
        if applied < self._stored:
            return
        if self._raft.now >= self._again_at:
            self._offered, self._again_at = set(), self._raft.now + _AGAIN_US
        reads = [read for read in reads if read.is_plain and read.is_open() and read.index <= self._raft.commit]
        peers = self._peers(applied)
        polled, shown = (set(reads) - self._offered, 0) if peers == set() else self._end_poll(peers)
        offered, self._offered = self._offered, set(reads)
        for read in reads:
            if read in polled or read not in offered:
                index = min(read.index, shown) if read in polled else read.index
                try:
                    yield read, read.look(_Busy(self._machine, self._backlog(applied, index)))
                except Exception:  # `query` reports an error in its turn.
                    if read not in polled and index > applied:
                        self._declined.add(read)
        self._declined &= self._offered
        if peers and self._declined and self._poll is None and hasattr(self._machine, "last_change_query"):
            self._begin_poll(peers)

    def _peers(self, applied: int) -> set[Id] | None:
        """The other replicas that may have applied a later entry; None if they are not known."""
        raft, configuration = self._raft, self._raft.configuration
        if raft.role != LEADER or applied < raft.log.base_index or raft.configuration_at(applied) != configuration:
            return None
        return set(raft.progress) - {raft.id, *configuration.witnesses}

    def _begin_poll(self, peers: set[Id]) -> None:
        self._poll, self._declined = _Poll(self._declined, {id: self._core.Future() for id in peers}), set()
        ask = Ask(encode(self._machine.last_change_query), STALE)
        for id, answer in self._poll.answers.items():
            self._requester.ask(ask, answer, self._raft.now + self._election_us, id)

    def _end_poll(self, peers: set[Id] | None) -> tuple[set[Any], int]:
        """The reads of a poll that all have answered, and the last index that any replica may have shown before it."""
        if (poll := self._poll) and all(each.done() for each in poll.answers.values()):
            self._poll = None
            with suppress(Exception):
                if peers == set(poll.answers):
                    return poll.reads, max(int(decode(each.result(0))) for each in poll.answers.values())
        return set(), 0

    def _backlog(self, applied: int, index: int) -> Backlog:
        log = self._raft.log
        if index <= applied:
            return ()
        if applied < log.base_index:
            return None
        if index - applied > _MOST_ENTRIES or log.bytes_between(applied + 1, index + 1) > _MOST_BYTES:
            return None
        if index > self._decoded:
            self._transitions += list(self._decode(range(self._decoded + 1, index + 1)))
            self._decoded = index
        return self._transitions[: bisect_right(self._transitions, index, key=lambda each: each[0])]

    def _decode(self, indexes: Iterable[int]) -> Iterator[tuple[int, Any]]:
        log = self._raft.log
        for index in indexes:
            if (kind := log.kind_at(index)) in (TRANSITION, SESSION_TRANSITION):
                payload = log.payload_at(index)
                yield index, decode(payload if kind == TRANSITION else self._core.decode_transition(payload)[4])
