"""Offers waiting queries to a state machine that is in a long job: see `query_while_busy` in `StateMachine`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftplug.codec import decode
from raftplug.constants import LEADER, SESSION_TRANSITION, TRANSITION
from raftplug.replica.environment import Context
from raftplug.state_machine import Backlog

_LONG_US: Final = 10_000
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


class ConcurrentReads:
    """The loop's thread calls all of it.

    Args:
        context: see `Context`.
        machine: has the method `query_while_busy`.
        progress: gives the last index that finished jobs have applied, and when the present job began, if any.
    """

    def __init__(self, context: Context, machine: Any, progress: Callable[[], tuple[int, int | None]]) -> None:
        self._raft, self._standing, self._core = context.raft, context.standing, context.core
        self._machine, self._progress = machine, progress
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
        offered, self._offered = self._offered, {read for read in reads if read.index <= self._raft.commit}
        for read in reads:
            if read.is_plain and read.is_open() and read in self._offered and read not in offered:
                with suppress(Exception):  # `query` reports an error in its turn.
                    yield read, read.look(_Busy(self._machine, self._backlog(applied, read.index)))

    def _backlog(self, applied: int, index: int) -> Backlog:
        raft, log = self._raft, self._raft.log
        if index <= applied:
            return Backlog((), False)
        if applied < log.base_index:
            return Backlog(None, True)
        # Only the leader that appended an entry acknowledges it within its term, and only after applying it.
        is_own = raft.role == LEADER and log.term_at(applied) == raft.term
        if is_own and raft.configuration_at(applied) == raft.configuration and set(raft.progress) <= {raft.id}:
            return Backlog((), False)
        if index - applied > _MOST_ENTRIES or log.bytes_between(applied + 1, index + 1) > _MOST_BYTES:
            return Backlog(None, not is_own)
        if index > self._decoded:
            self._transitions += list(self._decode(range(self._decoded + 1, index + 1)))
            self._decoded = index
        return Backlog([each for each in self._transitions if each[0] <= index], not is_own)

    def _decode(self, indexes: Iterable[int]) -> Iterator[tuple[int, Any]]:
        log = self._raft.log
        for index in indexes:
            if (kind := log.kind_at(index)) in (TRANSITION, SESSION_TRANSITION):
                payload = log.payload_at(index)
                yield index, decode(payload if kind == TRANSITION else self._core.decode_transition(payload)[4])
