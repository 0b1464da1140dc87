"""Proposals of a leader: appended within its bounds, and answered once it is known what became of each."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from raftplug._base.constants import FAILED, NEVER, REFUSED_UNAVAILABLE, UNKNOWN
from raftplug._base.settings import Settings
from raftplug._machine.state_machine import TransitionState
from raftplug.core import _cy as cython
from raftplug.errors import NotLeader, OutcomeUnknown, Overloaded, RaftplugError

if not cython.compiled:
    from raftplug.core import Future, Raft
    from raftplug.core import Future as AnyFuture
    from raftplug.replica.apply.transition_states import TransitionStates
    from raftplug.replica.environment import Context
    from raftplug.replica.leader.ticks import Ticks
    from raftplug.replica.standing import Standing
    from raftplug.wire.remote_caller import RemoteCaller

if not cython.compiled:
    Caller = AnyFuture | RemoteCaller
    """The caller that waits for the outcome of a proposal: in this process, or in another one."""


@cython.final
@cython.cclass
@cython.infer_types(True)
class Proposals:
    """The entries that were proposed here and have no answer yet.  The loop's thread calls all of it.

    Args:
        context: see `Context`.
        states: gets the appended transitions.
        is_behind: whether the state machine is behind by as much as it may be.
        ticks: give the state machine its time; None if it sees none.

    Attributes:
        pending: by index: the term in which the entry was proposed, its deadline (µs), and the caller.
        truncated: index, term, deadline and caller of entries that the log lost; they may return.
        expires_at: no caller has an earlier deadline; µs.
        failed: how many were refused for overload, or ended without a result.
    """

    pending: dict[int, tuple[int, int, Caller]] = cython.declare(dict, visibility="readonly")
    truncated: list[tuple[int, int, int, Caller]] = cython.declare(list, visibility="readonly")
    expires_at: int = cython.declare(cython.longlong, visibility="readonly")
    failed: int = cython.declare(cython.longlong, visibility="readonly")
    _append_proposals: Callable[..., int]
    _raft: Raft
    _settings: Settings
    _states: TransitionStates
    _standing: Standing
    _is_behind: Callable[[], bool]
    _ticks: Ticks | None
    _report_at: cython.longlong  # When slow proposals are next reported to their callers; 0 if none is pending.
    _report_up_to: cython.longlong

    def __init__(
        self,
        context: Context,
        states: TransitionStates,
        is_behind: Callable[[], bool],
        ticks: Ticks | None,
    ) -> None:
        self.pending = {}
        self.truncated = []
        self.failed = 0
        self.expires_at = NEVER
        self._append_proposals = context.core.append_proposals
        self._raft = context.raft
        self._settings = context.settings
        self._states = states
        self._standing = context.standing
        self._is_behind = is_behind
        self._ticks = ticks
        self._report_at = self._report_up_to = 0

    # -- appending ---------------------------------------------------------------------------------------------------

    @cython.ccall
    def append_all(self, proposals: deque[tuple[Any, bytes, AnyFuture, int]]) -> None:
        """Append all proposals of a queue, each (driver, transition, future, deadline); the leader calls it.

        Those beyond the bounds end as Overloaded.
        """
        error, places, room = self.room()
        if self._ticks is not None and room >= 0 and places > 0:
            self._ticks.begin_proposals()
        queued = self._states.note_queued if self._states.are_wanted() else None
        soonest: cython.longlong = self._append_proposals(self._raft, proposals, self.pending, places, room, queued)
        self.expires_at = min(self.expires_at, soonest)
        while proposals:
            self.failed += 1
            proposals.popleft()[2].set_exception(Overloaded(error))

    @cython.ccall
    def append(self, kind: int, payload: bytes, caller: Caller) -> None:
        """Append one entry, whose outcome `caller` gets without a deadline.

        Raises:
            NotLeader, Overloaded: nothing was appended.
        """
        error, places, room = self.room()
        if room < 0 or places <= 0:
            self.failed += 1
            raise Overloaded(error)
        if self._ticks is not None:
            self._ticks.begin_proposals()
        index, term = self._raft.propose(kind, payload), self._raft.term
        if self._states.are_wanted():
            self._states.note(index, kind, term, payload, TransitionState.Queued)
        self.pending[index] = (term, NEVER, caller)
        if not self._report_at:
            self._arm_report()

    def _arm_report(self) -> None:
        self._report_at = self._raft.now + 333 * self._settings.election_timeout_ms
        self._report_up_to = self._raft.log.last_index
        self.expires_at = min(self.expires_at, self._report_at)

    def _report_progress(self) -> None:
        """Keep the callers of slow proposals from retrying, which would log their transitions again."""
        remote = [(index, each[2]) for index, each in self.pending.items() if isinstance(each[2], RemoteCaller)]
        for index, caller in remote:
            if index <= self._report_up_to:
                caller.report_progress()
        self._report_at = 0
        if remote:
            self._arm_report()

    @cython.ccall
    def room(self) -> tuple[str, int, int]:
        """The text of Overloaded, and how many entries, and bytes, this leader may append now.

        An entry may be appended while the bytes are not below 0, however long it is.
        """
        if self._is_behind():
            return "the leader has reached its limit of unapplied entries: try again later", 0, 0
        log, low = self._raft.log, self._raft.commit + 1  # Never below the log's base.
        uncommitted = log.bytes_between(low, log.last_index + 1) if low <= log.last_index else 0
        text = "the leader has reached its limit of uncommitted transitions: try again later"
        settings = self._settings
        return text, settings.max_pending - len(self.pending), settings.max_uncommitted_bytes - uncommitted

    @cython.ccall
    def has_callers_here(self) -> cython.bint:
        """Whether the first entry without an answer was proposed in this process."""
        for _, _, caller in self.pending.values():
            return type(caller) is Future
        return False

    # -- answering ---------------------------------------------------------------------------------------------------

    def truncate(self, entries: Sequence[tuple[int, int, int, bytes]]) -> None:
        """Set truncated entries aside: others may be proposed at their indexes before the outcome is known."""
        for index, _, term, _ in entries:
            if index in self.pending and self.pending[index][0] == term:
                self.truncated.append((index, *self.pending.pop(index)))

    @cython.ccall
    def answer(self, caller: Caller, proposed_term: int, term: int, code: int, value: Any) -> None:
        """Answer the caller of an entry of `proposed_term`, now that an entry of `term` was applied at its index."""
        if proposed_term != term:
            text = "another leader's entry overwrote the transition: it was not executed, propose it again"
            self._fail(caller, NotLeader(text), REFUSED_UNAVAILABLE)
        elif not self._standing.may_write:
            self._fail(caller, OutcomeUnknown(f"it was executed, but {self._standing.refusal()}"), UNKNOWN)
        elif isinstance(caller, RemoteCaller):
            caller.reply(code, value)
        elif code == FAILED:
            caller.set_exception(value)
        else:
            caller.set_result(value)

    def answer_truncated(self, index: int, term: int, code: int, value: Any) -> None:
        """Answer the callers of truncated entries at `index`, now that an entry of `term` was applied there."""
        for _, proposed_term, _, caller in [each for each in self.truncated if each[0] == index]:
            self.answer(caller, proposed_term, term, code, value)
        self.truncated = [each for each in self.truncated if each[0] != index]

    def cover(self, index: int) -> None:
        """A snapshot covers the entries up to `index`: whether it holds those that were proposed here is unknown."""
        covered = [self.pending.pop(pended)[2] for pended in [pended for pended in self.pending if pended <= index]]
        covered += [each[3] for each in self.truncated if each[0] <= index]
        self.truncated = [each for each in self.truncated if each[0] > index]
        for caller in covered:
            text = "the leader's snapshot replaced the log before the transition was applied here"
            self._fail(caller, OutcomeUnknown(text), UNKNOWN)

    def expire(self, now: int) -> None:
        """End the calls past their deadline as unknown: their entries may be committed yet.  `now` is in µs."""
        past = [self.pending.pop(index)[2] for index in [i for i, each in self.pending.items() if each[1] <= now]]
        past += [caller for _, _, deadline, caller in self.truncated if deadline <= now]
        self.truncated = [each for each in self.truncated if each[2] > now]
        for caller in past:
            self._fail(caller, OutcomeUnknown("no quorum confirmed the transition in time"), UNKNOWN)
        deadlines = [deadline for _, deadline, _ in self.pending.values()] + [each[2] for each in self.truncated]
        if 0 < self._report_at <= now:
            self._report_progress()
        deadlines.append(self._report_at or NEVER)
        self.expires_at = min(deadlines, default=NEVER)

    def step_down(self) -> None:
        """End the requests of other processes: they can ask the next leader, and their session makes that safe.

        The futures of this process wait on.
        """
        for index in [index for index, entry in self.pending.items() if isinstance(entry[2], RemoteCaller)]:
            caller = self.pending.pop(index)[2]
            self._fail(caller, OutcomeUnknown("the leader stepped down before the answer"), UNKNOWN)

    def close(self, reason: str = "this node stopped before the transition was applied") -> None:
        """End all of them as unknown: the other members may execute what was appended."""
        for caller in [each[2] for each in self.pending.values()] + [each[3] for each in self.truncated]:
            self._fail(caller, OutcomeUnknown(reason), UNKNOWN)
        self.pending.clear()
        self.truncated.clear()

    def _fail(self, caller: Caller, error: RaftplugError, code: int) -> None:
        self.failed += 1
        if isinstance(caller, RemoteCaller):
            caller.reply(code, str(error))
        else:
            caller.set_exception(error)
