"""Reports each transition's progress (queued, committed, abandoned) to the state machine and to plugin hooks.

A state machine with `register_transition_state`, or a plugin with the `raftplug_transition_state` hook, follows each
transition on its way through the log.  These events occur in the event loop, which must not call the state machine: it
may be busy in its own thread, or be slow.  So the events are queued here, and a job delivers them later.  `Applier`
reports the *applied* state itself.  Nothing is queued unless there is a listener.
"""

from collections.abc import Callable, Sequence
from typing import Any

from raftplug.base.constants import TRANSITION
from raftplug.core import _cy as cython
from raftplug.machine.state_machine import TransitionAbandonedReason, TransitionState

if not cython.compiled:
    from raftplug.core import Raft
    from raftplug.replica.apply.applier import Applier
    from raftplug.replica.environment import Context


@cython.final
@cython.cclass
@cython.infer_types(True)
class TransitionStates:
    """Queues transition progress events until the state machine can receive them, and then calls the hooks.

    Event loop thread only.

    Args:
        context: the objects shared by the parts of a replica.
        applier: holds the state machine.

    Attributes:
        notes: the events queued for the next job.  Each has an entry's index, kind, term, payload and new state.
        committed: the index of the last entry that was queued as committed, or that does not need to be.
        truncated: the kind, term and payload of the entries removed from each index, until an entry is committed there.
        is_watched: returns whether a hook is listening.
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
        self._applier = applier
        self._observes = applier.abilities.observes_states
        self.is_watched = context.environment.is_watched
        self._on_event = context.on_event
        self.committed = 0

    @cython.ccall
    def are_wanted(self) -> cython.bint:
        """Return whether the state machine or a plugin hook listens for transition progress events."""
        return self._observes or self.is_watched()

    def note(self, index: int, kind: int, term: int, payload: bytes, state: TransitionState) -> None:
        """Queue an event which says that the transition in this log entry has reached `state`."""
        self.notes.append((index, kind, term, payload, state))

    def take_notes(self) -> list[Any]:
        """Remove and return the queued events."""
        notes = self.notes
        self.notes = []
        return notes

    def note_queued(self, index: int, transition: bytes) -> None:
        """Queue a `Queued` event for a transition that this leader has appended."""
        self.note(index, TRANSITION, self._raft.term, transition, TransitionState.Queued)

    @cython.ccall
    def note_committed(self) -> None:
        """Queue a `Committed` event for each entry committed since the last call.  Leader only."""
        raft = self._raft
        if raft.commit > self.committed and self.are_wanted():
            low = max(self.committed, raft.log.base_index) + 1
            for offset, (kind, term, payload) in enumerate(raft.log.entries(low, raft.commit + 1)):
                self.note(low + offset, kind, term, payload, TransitionState.Committed)
        self.committed = raft.commit

    def begin_to_lead(self) -> None:
        """On becoming the leader, skip the `Committed` events for entries that were committed before the election."""
        self.committed = self._raft.commit

    def note_truncated(self, entries: Sequence[tuple[int, int, int, bytes]]) -> None:
        """Remember truncated entries.  They are not abandoned yet: a later leader may still commit them."""
        if self.are_wanted():
            for index, kind, term, payload in entries:
                self.truncated.setdefault(index, []).append((kind, term, payload))

    def note_replaced(self, index: int, applied_term: int) -> None:
        """Report the entries that were truncated at `index` as abandoned, now that an entry is committed there.

        `applied_term` is the committed entry's term.  A truncated entry with that term is the same entry, which a later
        leader restored, so it is not abandoned.
        """
        for kind, term, payload in self.truncated.pop(index):
            if term != applied_term:
                abandoned = TransitionState.Abandoned(TransitionAbandonedReason.ConflictWithLeader)
                self.note(index, kind, term, payload, abandoned)

    def forget(self, index: int) -> None:
        """Forget the truncated entries up to `index`, because a snapshot has replaced that part of the log.

        Nothing is reported for them, since the snapshot does not show whether they were committed after all.
        """
        for covered in [at for at in self.truncated if at <= index]:
            del self.truncated[covered]

    def refuse(self, transition: Any) -> None:
        """Immediately report a transition as abandoned: it was not appended, because this replica is not the leader."""
        abandoned = TransitionState.Abandoned(TransitionAbandonedReason.NotLeader)
        self._applier.listener.tell_of_transition(transition, None, abandoned)
        self.tell_observers()

    def tell_observers(self) -> None:
        """Call the `raftplug_transition_state` hooks with the events that the state machine has already received."""
        pending = self._applier.listener.told
        if pending:
            told = pending.copy()
            pending.clear()
            for transition_id, state in told:
                self._on_event("raftplug_transition_state", transition_id=transition_id, state=state)
