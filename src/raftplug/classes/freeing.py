"""Lets a write go ahead of a postponed timer of its object only if the write frees space.

A timer is postponed if it exceeds even the reserve that timers have beyond the quota.  A write must not overtake it, or
a charge could be booked in a period that has ended.  But refusing every write would include the one that makes room.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from raftplug.classes.tracking.current import Entry
from raftplug.errors import QuotaExceeded

if TYPE_CHECKING:
    from raftplug.classes.evolving import EvolvingState
    from raftplug.classes.ledger.claims import Claims

_REFUSAL: Final = "a due timer of this object lacks room, and only a call that frees space may go ahead of it"


class FreeingCall:
    """Runs one call of the loaded object, and has it rolled back unless it frees space.

    Entering it as a context manager returns the function to run in place of `execute`.

    Args:
        state: the object's state.
        claims: the group's unique names, which count against the quota too.
        execute: calls the method, within an atomic call.
        advice: how to free space, for the error message.
    """

    def __init__(self, state: EvolvingState, claims: Claims, execute: Callable[..., Any], advice: str) -> None:
        self._state = state
        self._claims = claims
        self._execute = execute
        self._refusal = f"{_REFUSAL}: {advice}"
        self._usual_admit = state.admit

    def __enter__(self) -> Callable[..., Any]:
        self._state.measured().settle()  # Otherwise the garbage of earlier calls would count as freed by this one.
        self._state.admit = self._admit
        return self._run

    def __exit__(self, *_: object) -> None:
        self._state.admit = self._usual_admit

    def _run(self, *call: Any) -> Any:
        claimed_before = self._claims.size
        result = self._execute(*call)
        # `_admit` is called only if the object has changed.
        if not (self._state.log or self._state.is_deleted or self._claims.size < claimed_before):
            raise QuotaExceeded(self._refusal)
        return result

    def _admit(self, log: list[Entry], copies: dict[int, tuple[Any, Any]]) -> None:
        if not (self._state.is_deleted or self._state.measured().would_shrink(log, copies)):
            raise QuotaExceeded(self._refusal)
        assert self._usual_admit is not None
        self._usual_admit(log, copies)
