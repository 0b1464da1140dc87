"""Notifies a state machine of each transition's progress: queued, committed, applied or abandoned.

A state machine opts in by implementing `register_transition_state`, and may identify its transitions with `get_id`.
The `raftplug_transition_state` hook gets the same events afterwards, in the event loop thread: see `TransitionStates`.
"""

import logging
from typing import TYPE_CHECKING, Any

from raftplug.base.constants import NOOP, SESSION_TRANSITION, TRANSITION
from raftplug.base.ids import Name
from raftplug.core import _cy as cython
from raftplug.errors import MalformedMessage
from raftplug.inspection.foreign import is_interrupt, log_raised
from raftplug.machine.state_machine import Abilities, TransitionState

if not cython.compiled:
    from raftplug.core import decode, decode_transition

    if TYPE_CHECKING:
        from raftplug.machine.optional_hooks import AnyMachine

_logger = logging.getLogger("raftplug")


@cython.final
@cython.cclass
@cython.infer_types(True)
class StateListener:
    """Reports transition states to one state machine, and saves them for the plugin hooks, which are called later.

    Args:
        group: the group's name, for log messages.
        machine: the state machine.
        abilities: describes which methods the state machine has.
        noop_transition: the transition that the state machine receives for a leader's no-op entry, or None.

    Attributes:
        told: the id and state of each reported transition, kept until the hooks have been called with them.
    """

    told: list[tuple[Any, TransitionState]] = cython.declare(list, visibility="readonly")
    _group: Name
    _machine: "AnyMachine"
    _abilities: Abilities
    _noop_transition: Any

    def __init__(self, group: Name, machine: Any, abilities: Abilities, noop_transition: Any) -> None:
        self.told = []
        self._group = group
        self._machine = machine
        self._abilities = abilities
        self._noop_transition = noop_transition

    def tell_of_entry(self, index: int, kind: int, term: int, payload: bytes, state: TransitionState) -> None:
        """Report the state of the transition in a log entry, if the entry contains a transition."""
        if kind == NOOP and self._noop_transition is not None:
            transition = self._noop_transition
        elif kind in (TRANSITION, SESSION_TRANSITION):
            try:
                if kind == SESSION_TRANSITION:
                    _, _, _, _, payload = decode_transition(payload)
                transition = decode(payload)
            except MalformedMessage:
                return  # The state machine never sees this entry.
        else:
            return
        self.tell_of_transition(transition, (term, index), state)

    def tell_of_transition(self, transition: Any, default_id: Any, state: TransitionState) -> None:
        """Report a transition's state, using the id from the state machine's `get_id`, or else `default_id`.

        If the state machine raises, the exception is only logged: these calls differ between replicas, and are not part
        of the replicated state.
        """
        try:
            transition_id = self._machine.get_id(transition) if self._abilities.has_ids else None
            if transition_id is None:
                transition_id = default_id
            if self._abilities.observes_states:
                self._machine.register_transition_state(transition_id, state)
        except BaseException as raised:
            if is_interrupt(raised):
                raise
            log_raised(_logger, raised, "group %s: register_transition_state, or get_id, raised", self._group)
            return
        self.told.append((transition_id, state))
