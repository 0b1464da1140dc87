"""The state that a class made before it had the base class `Replicated`.  It is not tracked, and has version 0."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Any

from raftplug._machine.state_machine import Snapshot
from raftplug.classes import bare
from raftplug.classes.calls import TYPED, call_in
from raftplug.classes.state import State
from raftplug.classes.timers import Timers
from raftplug.classes.tracking.current import here
from raftplug.classes.tracking.sharing import counterparts, replaced


class BareState:
    """Replaces the content of a `State` by that of a snapshot, or by the initial one, and executes its requests."""

    def __init__(self, state: State, snapshot: Snapshot | None = None) -> None:
        if snapshot is not None and not (type(snapshot.data) is dict and {str}.issuperset(map(type, snapshot.data))):
            raise ValueError("the snapshot is not that of a plain class")
        self._state, (initial, _) = state, state.initial()
        if snapshot is None:  # `_added` has the attributes that members without the base class lack.
            self._added = {name for name, each in initial.items() if type(each) not in bare.PLAIN}
        else:
            initial = bare.restored(initial, stored := deepcopy(snapshot.data))
            self._added = initial.keys() - stored.keys() - state.definition.defaults.keys()
        object.__setattr__(state.subject, "__dict__", initial)
        state.version, state.timers, state.size = 0, Timers({}), None

    def _kept(self) -> dict[str, Any]:
        return {name: each for name, each in vars(self._state.subject).items() if name not in self._added}

    def snapshot(self, index: int, term: int) -> Snapshot:
        return Snapshot(index, term, bare.stored_form(self._kept(), []))

    def leave(self) -> None:
        """Track the state, at version 1."""
        state = self._state
        (initial, timers), kept = state.initial(), self._kept()
        added = {name: each for name, each in initial.items() if name in self._added}
        attributes = {**kept, **replaced(added, counterparts(initial, kept) if state.rules.completes else {})}
        state.begin(dict(sorted(attributes.items())), 1, timers)

    def call(self, request: Any, methods: Any, pending: Callable[[str], Exception]) -> Any:
        """Execute a request for one of these methods; `pending` makes the error for one that needs the base class."""
        state, outer = self._state, here.state
        if methods is state.definition.writes:
            bare.require_plain(state.subject, self._added)
        if type(request) is dict and TYPED in request:
            raise pending("a method with such arguments")
        if methods is state.definition.reads and (name := call_in(request, methods)[0]) in state.definition.properties:
            raise pending(name)
        state.at, here.state = None, state
        try:
            return bare.call(state.subject, request, methods)
        finally:
            here.state = outer
