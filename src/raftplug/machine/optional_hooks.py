"""The types of the optional hooks that `StateMachine` documents, but must not define."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from raftplug.machine.state_machine import StateMachine
from raftplug.problems import Problem


class AnyMachine(StateMachine):
    """A state machine as a replica sees it.  Each member may be missing: ask `Abilities`, or expect an error."""

    state_sizes: Callable[[], dict[str, int]]
    state_problems: Callable[[], Iterable[Problem]]
    verify_state_files: Callable[[], Iterator[int]]
    query_while_busy: Callable[[Any, Any], Any]
    progress_while_busy: Callable[[], Any]
    last_change_query: Any
    offline_transition: Callable[[], Any]
