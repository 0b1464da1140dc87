"""Generates the transitions that the benchmark proposes to a plugin's state machine.

A state machine declares its *typical load* with the method `__raftplug_load__(number)`, which returns the transition
with that number.  A new state machine receives the transitions 0, 1, 2, … in order, each once, so a transition can rely
on the earlier ones.  The method has a dunder name because a `Replicated` class's proxy exposes public methods as reads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftplug.classes.keyed.machine import KeyedMachine
from raftplug.classes.machine import ReplicatedMachine
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import described, type_name
from raftplug.machine import machine_factory
from raftplug.machine.adapters import driven, subject_of
from raftplug.plugins import default
from raftplug.typed.machine import TypedMachine

GROUP: Final = "bench"
LOAD_METHOD: Final = "__raftplug_load__"
_OBJECTS: Final = 100

Load = Callable[[int], Any]
"""Returns the transition with a given number, as plain data."""


class Workload(NamedTuple):
    """A plugin's state machine, its options, and the transitions to propose to it.

    Attributes:
        transitions: the transitions to cycle through.  If None, the state machine's typical load is used.
    """

    machine: str
    options: Mapping[str, str]
    transitions: Sequence[Any] | None

    @contextmanager
    def scratch_machine(self, directory: Path) -> Iterator[Any]:
        """Create the state machine outside any node, with its files in `directory`, and close it afterwards."""
        made = default().machine(
            self.machine, node_id="n1", group=GROUP, directory=directory, options=dict(self.options)
        )
        try:
            yield driven(made)
        finally:
            machine_factory.close(made)

    @contextmanager
    def load(self, directory: Path) -> Iterator[Load]:
        """Yield the function that returns the transitions.

        For a typical load, this creates `directory` and a temporary state machine in it.
        """
        if self.transitions is not None:
            yield repeating(self.transitions)
            return
        directory.mkdir()
        with self.scratch_machine(directory) as machine:
            yield typical_load(machine)


def repeating(transitions: Sequence[Any]) -> Load:
    """Return the load that repeats `transitions` endlessly."""
    count = len(transitions)
    return lambda number: transitions[number % count]


def declares_load(machine: Any) -> bool:
    """Return whether a state machine, or the object that its adapter wraps, declares a typical load."""
    return callable(getattr(type(subject_of(machine)), LOAD_METHOD, None))


def typical_load(machine: Any) -> Load:
    """Return the load that a state machine declares.  The load raises InvalidArgument if `__raftplug_load__` fails."""
    subject = subject_of(machine)
    declared = getattr(subject, LOAD_METHOD)
    has_types = isinstance(machine, ReplicatedMachine | TypedMachine)

    def transition(number: int) -> Any:
        try:
            return machine.types.encode(declared(number)) if has_types else declared(number)
        except Exception as error:
            raise InvalidArgument(f"{type_name(subject)}.{LOAD_METHOD}({number}) failed: {described(error)}") from error

    def keyed_call(number: int) -> Any:
        # Each keyed object receives the whole sequence, so that a call can still rely on the earlier ones.
        step, key = divmod(number, _OBJECTS)
        return {"key": f"key-{key}", "call": transition(step)}

    return keyed_call if isinstance(machine, KeyedMachine) else transition
