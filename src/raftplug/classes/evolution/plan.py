"""`Plan`: remembers the decisions that converting one keyed object has taken, for the others of its schema version.

Most of a conversion compares class descriptions: which fields to fill in or to hide, which annotations have changed,
and what the new description is.  None of that depends on the object's values.  The rows of a schema version share one
description, and a remembered decision returns the same object each time.  So the next decision is found by the identity
of its arguments, and each conversion runs the same code, whether or not its decisions are known.

That requires that nobody changes a description, a schema, or the result of a decision.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, TypeVar, TypeVarTuple

from raftplug.classes.tracking.current import here

if TYPE_CHECKING:
    from raftplug.classes.state import State

T = TypeVar("T")
V = TypeVar("V")
Arguments = TypeVarTuple("Arguments")
MAX_DECISIONS: Final = 1_000


class Plan:
    """The decisions about one state's class descriptions.  A single instance, which is loaded only once, has none."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._rules = state.rules
        # Each result, with the arguments, whose ids must not be reused meanwhile.
        self._decisions: dict[tuple[Any, ...], tuple[Any, Any]] = {}
        self._tuples: dict[tuple[Any, ...], tuple[Any, ...]] = {}

    def decide(self, function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Return `function(*arguments)`, which may depend only on the arguments, the running code and its rules."""
        if here.key is None:
            return function(*arguments)
        if self._rules is not self._state.rules:
            self._rules = self._state.rules
            self._decisions = {}
        key = function, *map(id, arguments)
        known = self._decisions.get(key)
        if known is None:
            known = function(*arguments), arguments
            if len(self._decisions) >= MAX_DECISIONS:
                self._decisions = {}
            self._decisions[key] = known
        result: T = known[0]
        return result

    def intern(self, values: Iterable[V]) -> tuple[V, ...]:
        """Return the same tuple for equal values, as an argument for `decide`."""
        made = tuple(values)
        if len(self._tuples) >= MAX_DECISIONS:
            self._tuples = {}
        return self._tuples.setdefault(made, made)
