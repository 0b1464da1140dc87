"""The states of each transition (queued, committed, applied, abandoned), for the state machine and the hooks."""

from collections.abc import Callable, Sequence
from typing import Any

from raftplug._base.constants import TRANSITION
from raftplug._machine.state_machine import TransitionAbandonedReason, TransitionState
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.core import Raft
    from raftplug.replica.apply.applier import Applier
    from raftplug.replica.environment import Context


@cython.final
@cython.cclass
@cython.infer_types(True)
class TransitionStates:
    """Collects the states of transitions, for a job, since a state machine may take long to take them.

    Args:
        context: see `Context`.
        applier: the state machine.

    Attributes:
        notes: index, kind, term, payload and state, for the next job.
        committed: index of the last entry that was noted as committed, or need not be.
        truncated: by index, the entries that were there, while another leader's entry is not committed in their place.
    """

    notes: list[tuple[int, int, int, bytes, TransitionState]] = cython.declare(list, visibility="readonly")
    truncated: dict[int, list[tuple[int, int, bytes]]] = cython.declare(dict, visibility="readonly")
    is_watched: Callable[[], bool] = cython.declare(object, visibility="readonly")
    committed: int = cython.declare(cython.longlong, visibility="readonly")
    _observes: cython.bint
    _raft: Raft
    _applier: Applier
    _on_event: Callable[..., None]

    def __init__(self, context: Context, applier: Applier) -> None:
        self.notes = []
        self.truncated = {}
        self._raft = context.raft
        self._applier, self._observes = applier, applier.abilities.observes_states
        self.is_watched = context.environment.is_watched
        self._on_event = context.on_event
        self.committed = 0

    @cython.ccall
    def are_wanted(self) -> cython.bint:
        """Whether the state machine, or an observer, wants to know the states."""
        return self._observes or self.is_watched()

    def note(self, index: int, kind: int, term: int, payload: bytes, state: TransitionState) -> None:
        """Note the state of the transition in an entry, for the next job."""
        self.notes.append((index, kind, term, payload, state))

    def take_notes(self) -> list[Any]:
        """Remove the notes, and return them."""
        notes, self.notes = self.notes, []
        return notes

    def note_queued(self, index: int, transition: bytes) -> None:
        """Note that this leader appended a transition."""
        self.note(index, TRANSITION, self._raft.term, transition, TransitionState.Queued)

    @cython.ccall
    def note_committed(self) -> None:
        """Note what was committed since the last call; only a leader does."""
        raft = self._raft
        if raft.commit > self.committed and self.are_wanted():
            low = max(self.committed, raft.log.base_index) + 1
            for offset, (kind, term, payload) in enumerate(raft.log.entries(low, raft.commit + 1)):
                self.note(low + offset, kind, term, payload, TransitionState.Committed)
        self.committed = raft.commit

    def begin_to_lead(self) -> None:
        """Leave out what was committed before this replica was elected."""
        self.committed = self._raft.commit

    def note_truncated(self, entries: Sequence[tuple[int, int, int, bytes]]) -> None:
        """Remember truncated entries: they may return until others are committed in their place."""
        if self.are_wanted():
            for index, kind, term, payload in entries:
                self.truncated.setdefault(index, []).append((kind, term, payload))

    def note_replaced(self, index: int, applied_term: int) -> None:
        """Note which truncated entries at `index` are gone, now that the one of `applied_term` is committed there."""
        for kind, term, payload in self.truncated.pop(index):
            if term != applied_term:
                abandoned = TransitionState.Abandoned(TransitionAbandonedReason.ConflictWithLeader)
                self.note(index, kind, term, payload, abandoned)

    def forget(self, index: int) -> None:
        """Forget truncated entries up to `index`: a snapshot covers them."""
        for truncated in [truncated for truncated in self.truncated if truncated <= index]:
            del self.truncated[truncated]

    def refuse(self, transition: Any) -> None:
        """Pass on at once that a transition was not appended, since this replica does not lead."""
        self._applier.tell_of(transition, None, TransitionState.Abandoned(TransitionAbandonedReason.NotLeader))
        self.tell_observers()

    def tell_observers(self) -> None:
        """Call the hooks with the states that the state machine has received."""
        if self._applier.told:
            told = self._applier.told.copy()
            self._applier.told.clear()
            for identity, state in told:
                self._on_event("raftplug_transition_state", transition_id=identity, state=state)
