"""The state of a class that has gained the base class `Replicated`, while its group still uses the bare form.

Members that run the bare class, without the base class (classes/bare.py), do not roll back failed calls, and store
plain data.  Until the last of them is upgraded, a node with the base class must do the same, or the replicas would
diverge.  Such a state has version 0 and is not tracked, until the upgrade to version 1.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Any

from raftplug.classes import bare
from raftplug.classes.calls import TYPED, call_in
from raftplug.classes.state import State
from raftplug.classes.timers import Timers
from raftplug.classes.tracking.current import here
from raftplug.classes.tracking.sharing import counterparts, replaced
from raftplug.machine.state_machine import Snapshot


class BareState:
    """Executes requests on a `State` exactly as the class would without the base class `Replicated`.

    Args:
        state: the state, whose content is replaced by untracked attributes.
        snapshot: provides those attributes.  If None, they come from `__init__`.
    """

    _added: set[str]
    """The attributes that members without the base class lack.  Snapshots omit them, and `leave` resets them."""

    def __init__(self, state: State, snapshot: Snapshot | None = None) -> None:
        if snapshot is not None and not _are_attributes(snapshot.data):
            raise ValueError("the snapshot is not that of a plain class")
        self._state = state
        attributes, _ = state.initial()
        if snapshot is None:
            # A class without the base class can have had only plain data.
            self._added = {name for name, value in attributes.items() if type(value) not in bare.PLAIN}
        else:
            stored = deepcopy(snapshot.data)
            attributes = bare.restored(attributes, stored)
            self._added = attributes.keys() - stored.keys() - state.definition.defaults.keys()
        object.__setattr__(state.subject, "__dict__", attributes)
        state.version = 0
        state.timers = Timers({})
        state.size = None

    def _common_attributes(self) -> dict[str, Any]:
        """Return the attributes that all members have."""
        return {name: value for name, value in vars(self._state.subject).items() if name not in self._added}

    def snapshot(self, index: int, term: int) -> Snapshot:
        """Return a snapshot that a member without the base class can load."""
        return Snapshot(index, term, bare.stored_form(self._common_attributes(), []))

    def leave(self) -> None:
        """Turn the state into a tracked one of version 1, with the attributes and timers that `__init__` has gained."""
        state = self._state
        initial, timers = state.initial()
        common = self._common_attributes()
        added = {name: value for name, value in initial.items() if name in self._added}
        # A new attribute may refer to an object in an old attribute.  It must get the stored object, not a fresh one.
        shared = counterparts(initial, common) if state.rules.completes else {}
        attributes = {**common, **replaced(added, shared)}
        state.begin(dict(sorted(attributes.items())), 1, timers)

    def call(self, request: Any, methods: Any, pending: Callable[[str], Exception]) -> Any:
        """Execute a request that calls one of `methods`.

        `pending` creates the error for a request that members without the base class could not execute.
        """
        state = self._state
        if methods is state.definition.writes:
            bare.require_plain(state.subject, self._added)
        if type(request) is dict and TYPED in request:
            raise pending("a method with such arguments")
        if methods is state.definition.reads:
            name, _, _ = call_in(request, methods)
            if name in state.definition.properties:
                raise pending(name)
        outer = here.state
        state.at = None
        here.state = state
        try:
            return bare.call(state.subject, request, methods)
        finally:
            here.state = outer


def _are_attributes(data: Any) -> bool:
    return type(data) is dict and all(type(name) is str for name in data)
