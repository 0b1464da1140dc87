"""Appends a leader's proposals, subject to its limits, and reports the fate of each entry to its caller.

An entry is identified by its index and term.  When an entry is applied at a proposal's index, the terms show whether it
is that proposal or another leader's entry.  Each error is a guarantee to the caller:

* `Overloaded` and `NotLeader` mean that the transition was not executed and never will be, so it may be proposed again.
* `OutcomeUnknown` means that it may still be executed.  That is true of any appended entry: another member may have a
  copy, and commit it as the next leader.  So a timeout, a step-down and a shutdown all result in this error.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from raftplug.base.constants import FAILED, NEVER, REFUSED_UNAVAILABLE, UNKNOWN
from raftplug.base.settings import Settings
from raftplug.core import _cy as cython
from raftplug.errors import NotLeader, OutcomeUnknown, Overloaded, RaftplugError
from raftplug.machine.state_machine import TransitionState

if not cython.compiled:
    from raftplug.core import Future, Raft
    from raftplug.core import Future as AnyFuture
    from raftplug.replica.apply.transition_states import TransitionStates
    from raftplug.replica.environment import Context
    from raftplug.replica.leader.ticks import Ticks
    from raftplug.replica.replica_status import ReplicaStatus
    from raftplug.wire.remote_caller import RemoteCaller

if not cython.compiled:
    Caller = AnyFuture | RemoteCaller
    """The caller that waits for the outcome of a proposal: in this process, or in another one."""


@cython.final
@cython.cclass
@cython.infer_types(True)
class Proposals:
    """Tracks the entries proposed on this replica whose callers have no response yet.  Event loop thread only.

    Args:
        context: the objects shared by the parts of a replica.
        states: is notified of appended transitions, for state machines and hooks that follow their progress.
        is_behind: returns whether the state machine has reached its limit of unapplied entries.
        ticks: logs the time before proposals; None if the state machine does not use time.

    Attributes:
        pending: maps each entry's index to the term in which it was proposed, its deadline (µs), and its caller.  These
            are plain tuples, because one is created for every write.
        truncated: the index, term, deadline and caller of each entry truncated from the log.  A later leader may
            restore these entries.
        expires_at: when `expire` is due, µs.
        failed: how many proposals were refused because of overload, or ended without a result.
    """

    pending: dict[int, tuple[int, int, Caller]] = cython.declare(dict, visibility="readonly")
    truncated: list[tuple[int, int, int, Caller]] = cython.declare(list, visibility="readonly")
    expires_at: int = cython.declare(cython.longlong, visibility="readonly")
    failed: int = cython.declare(cython.longlong, visibility="readonly")
    _append_proposals: Callable[..., int]
    _raft: Raft
    _settings: Settings
    _states: TransitionStates
    _replica_status: ReplicaStatus
    _is_behind: Callable[[], bool]
    _ticks: Ticks | None
    _progress_due: cython.longlong  # When remote callers next get a progress report; 0 if none is waiting.
    _progress_up_to: cython.longlong  # By that report, entries up to this index will have waited a full interval.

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
        self._replica_status = context.replica_status
        self._is_behind = is_behind
        self._ticks = ticks
        self._progress_due = 0
        self._progress_up_to = 0

    # -- appending ---------------------------------------------------------------------------------------------------

    @cython.ccall
    def append_all(self, proposals: deque[tuple[Any, bytes, AnyFuture, int]]) -> None:
        """As the leader, append a queue of local proposals, each (driver, transition, future, deadline).

        Proposals that exceed the limits fail with Overloaded.
        """
        refusal, free_entries, free_bytes = self.room()
        # Log the current time ahead of the proposals, but only if some will be accepted.  Otherwise an overloaded
        # leader's log would grow without limit from ticks alone.
        if self._ticks is not None and free_bytes >= 0 and free_entries > 0:
            self._ticks.begin_proposals()
        on_queued = self._states.note_queued if self._states.are_wanted() else None
        soonest: cython.longlong = self._append_proposals(
            self._raft, proposals, self.pending, free_entries, free_bytes, on_queued
        )
        self.expires_at = min(self.expires_at, soonest)
        while proposals:
            self.failed += 1
            _, _, future, _ = proposals.popleft()
            future.set_exception(Overloaded(refusal))

    @cython.ccall
    def append(self, kind: int, payload: bytes, caller: Caller) -> None:
        """Append one entry for `caller`, without a deadline: a remote caller enforces its own timeout.

        Raises:
            NotLeader, Overloaded: nothing was appended.
        """
        refusal, free_entries, free_bytes = self.room()
        if free_bytes < 0 or free_entries <= 0:
            self.failed += 1
            raise Overloaded(refusal)
        if self._ticks is not None:
            self._ticks.begin_proposals()
        index = self._raft.propose(kind, payload)
        term = self._raft.term
        if self._states.are_wanted():
            self._states.note(index, kind, term, payload, TransitionState.Queued)
        self.pending[index] = (term, NEVER, caller)
        if not self._progress_due:
            self._arm_report()

    def _arm_report(self) -> None:
        """In a third of an election timeout, tell the remote callers that are still waiting to keep waiting."""
        self._progress_due = self._raft.now + 333 * self._settings.election_timeout_ms
        self._progress_up_to = self._raft.log.last_index
        self.expires_at = min(self.expires_at, self._progress_due)

    def _report_progress(self) -> None:
        """Tell the remote callers of slow proposals to keep waiting.  A retry would log their transitions again."""
        remote = self._remote_callers()
        for index, caller in remote.items():
            if index <= self._progress_up_to:
                caller.report_progress()
        self._progress_due = 0
        if remote:
            self._arm_report()

    def _remote_callers(self) -> dict[int, RemoteCaller]:
        return {index: caller for index, (_, _, caller) in self.pending.items() if isinstance(caller, RemoteCaller)}

    @cython.ccall
    def room(self) -> tuple[str, int, int]:
        """Return the error message for a refusal, and how many more entries and bytes this leader may append now.

        The byte count may be negative.  As long as it is not, one more entry of any size may be appended, so that a
        large entry is not refused forever.
        """
        if self._is_behind():
            return "the leader has reached its limit of unapplied entries: try again later", 0, 0
        log = self._raft.log
        low = self._raft.commit + 1  # Compaction drops only committed entries, so the log still has these.
        uncommitted = log.bytes_between(low, log.last_index + 1) if low <= log.last_index else 0
        text = "the leader has reached its limit of uncommitted transitions: try again later"
        settings = self._settings
        return text, settings.max_pending - len(self.pending), settings.max_uncommitted_bytes - uncommitted

    @cython.ccall
    def has_callers_here(self) -> cython.bint:
        """Whether the oldest pending entry was proposed in this process."""
        for _, _, caller in self.pending.values():
            return type(caller) is Future
        return False

    # -- answering ---------------------------------------------------------------------------------------------------

    def truncate(self, entries: Sequence[tuple[int, int, int, bytes]]) -> None:
        """Move the proposals whose entries Raft has truncated from `pending` to `truncated`.

        Their callers cannot be answered yet, because a later leader may still commit those entries.  But they cannot
        stay in `pending` either, which is keyed by index: new proposals may get the same indexes.
        """
        for index, _, term, _ in entries:
            if index not in self.pending:
                continue
            proposed_term, deadline, caller = self.pending[index]
            if proposed_term == term:
                del self.pending[index]
                self.truncated.append((index, proposed_term, deadline, caller))

    @cython.ccall
    def answer(self, caller: Caller, proposed_term: int, term: int, code: int, value: Any) -> None:
        """Respond to the caller of a proposal, now that an entry has been applied at the proposal's index.

        If that entry's `term` equals `proposed_term`, it is the caller's entry, and `code` and `value` are its result.
        Otherwise another leader's entry has replaced the proposal.
        """
        if proposed_term != term:
            text = "another leader's entry overwrote the transition: it was not executed, propose it again"
            self._fail(caller, NotLeader(text), REFUSED_UNAVAILABLE)
        elif not self._replica_status.may_write:  # This replica's state may be wrong, and so may the result.
            self._fail(caller, OutcomeUnknown(f"it was executed, but {self._replica_status.refusal()}"), UNKNOWN)
        elif isinstance(caller, RemoteCaller):
            caller.reply(code, value)
        elif code == FAILED:
            caller.set_exception(value)
        else:
            caller.set_result(value)

    def answer_truncated(self, index: int, term: int, code: int, value: Any) -> None:
        """Respond to the callers whose entries at `index` were truncated, now that an entry has been applied there.

        `term`, `code` and `value` are that entry's term and result.  It may be a caller's entry after all, if a later
        leader restored it.
        """
        kept = []
        for at, proposed_term, deadline, caller in list(self.truncated):
            if at == index:
                self.answer(caller, proposed_term, term, code, value)
            else:
                kept.append((at, proposed_term, deadline, caller))
        self.truncated = kept

    def _take(self, matches: Callable[[int, int], bool]) -> list[Any]:
        """Remove the pending and truncated entries for which `matches(index, deadline)`, and return their callers."""
        callers = []
        for index, (_, deadline, caller) in list(self.pending.items()):
            if matches(index, deadline):
                del self.pending[index]
                callers.append(caller)
        kept = []
        for index, term, deadline, caller in self.truncated:
            if matches(index, deadline):
                callers.append(caller)
            else:
                kept.append((index, term, deadline, caller))
        self.truncated = kept
        return callers

    def cover(self, index: int) -> None:
        """Fail the proposals up to `index` with OutcomeUnknown, because a received snapshot has replaced that range.

        The snapshot does not show which of the proposals it includes.
        """
        for caller in self._take(lambda at, _: at <= index):
            text = "the leader's snapshot replaced the log before the transition was applied here"
            self._fail(caller, OutcomeUnknown(text), UNKNOWN)

    def expire(self, now: int) -> None:
        """Fail the proposals that are past their deadline, and tell the remote callers of slow ones to keep waiting.

        `now` is in µs.
        """
        for caller in self._take(lambda _, deadline: deadline <= now):
            self._fail(caller, OutcomeUnknown("no quorum confirmed the transition in time"), UNKNOWN)
        deadlines = [deadline for _, deadline, _ in self.pending.values()]
        deadlines += [deadline for _, _, deadline, _ in self.truncated]
        if 0 < self._progress_due <= now:
            self._report_progress()
        deadlines.append(self._progress_due or NEVER)
        self.expires_at = min(deadlines, default=NEVER)

    def step_down(self) -> None:
        """On losing leadership, fail the proposals of remote callers.

        Those callers can retry with the next leader, and their sessions prevent duplicates.  Local proposals have no
        session, so they cannot be retried.  They keep waiting to see which entry is applied at their index.
        """
        for index, caller in self._remote_callers().items():
            del self.pending[index]
            self._fail(caller, OutcomeUnknown("the leader stepped down before the answer"), UNKNOWN)

    def close(self, reason: str = "this node stopped before the transition was applied") -> None:
        """Fail all proposals with an unknown outcome: the other members may still execute them."""
        callers = [caller for _, _, caller in self.pending.values()]
        callers += [caller for _, _, _, caller in self.truncated]
        for caller in callers:
            self._fail(caller, OutcomeUnknown(reason), UNKNOWN)
        self.pending.clear()
        self.truncated.clear()

    def _fail(self, caller: Caller, error: RaftplugError, code: int) -> None:
        self.failed += 1
        if isinstance(caller, RemoteCaller):
            caller.reply(code, str(error))
        else:
            caller.set_exception(error)
