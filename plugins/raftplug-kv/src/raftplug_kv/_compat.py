"""The refusals of earlier releases' nodes; and their names, which still work with a DeprecationWarning."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from functools import wraps
from typing import Any

from raftplug import ApplyContext, StateMachine
from raftplug_kv.machine import Machine


def lacks_request(message: str) -> bool:
    """Whether this is how release 0.1 refuses a request that it does not know."""
    return message.startswith(("op must be one of append, cas, compact,", "op must be one of get, lease, leases,"))


def lacks_fragments(error: Exception) -> bool:
    """Whether a watch was refused because the node sends only whole revisions."""
    return "unknown field 'fragment'" in str(error)


def _delegated(method: Callable[..., Any]) -> Any:
    @wraps(method)
    def call(self: FormerMachine, *args: Any, **kwargs: Any) -> Any:
        return method(self._machine, *args, **kwargs)

    return call


class FormerMachine(StateMachine):
    """Lets `KV()` without a client be the state machine, also in subclasses that override `apply_transition`."""

    version = Machine.version

    def _become_machine(self) -> None:
        frame, level = sys._getframe(), 1  # The warning names the nearest line outside raftplug.
        while frame.f_back and str(frame.f_globals.get("__name__")).partition(".")[0] in ("raftplug", "raftplug_kv"):
            frame, level = frame.f_back, level + 1
        text = "raftplug_kv.KV() as a state machine is deprecated: use raftplug_kv.Machine()"
        warnings.warn(text, DeprecationWarning, stacklevel=level)
        self._machine, self._context = Machine(), ApplyContext()

    def apply_at(self, transition: Any, at: ApplyContext) -> Any:
        self._context = at
        return self.apply_transition(transition)

    def apply_transition(self, transition: Any) -> Any:
        return self._machine.apply_at(transition, self._context)

    query = _delegated(Machine.query)
    due = _delegated(Machine.due)
    tick = _delegated(Machine.tick)
    upgraded = _delegated(Machine.upgraded)
    restored = _delegated(Machine.restored)
    state_sizes = _delegated(Machine.state_sizes)
    digest = _delegated(Machine.digest)
    create_snapshot = _delegated(Machine.create_snapshot)
    set_snapshot = _delegated(Machine.set_snapshot)
    stream_snapshot = _delegated(Machine.stream_snapshot)
    load_snapshot = _delegated(Machine.load_snapshot)
