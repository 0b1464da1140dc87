"""Checks that each transition is executed at most once, and that no caller is told anything untrue about it.

Each transition carries a unique id, which the state machines report when they execute it.  At the end of the run every
response is checked.  A result must equal the state machine's result, and TransitionFailed must hold the exception that
it raised.  OutcomeUnknown promises nothing.  Any other error promises that the transition was not executed and never
will be.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from raftplug import codec
from raftplug.base.ids import Id
from raftplug.core import Future
from raftplug.errors import OutcomeUnknown, RaftplugError, TransitionFailed
from raftplug.testing.simulation.machines import is_wrong
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.run import Run


@dataclass(slots=True, eq=False)
class _Call:
    """One proposal of a transition.

    Args:
        who: the caller.
        id: the transition's id.
        future: receives the response.
        was_answered: whether an earlier call had received the outcome.  The cluster may then forget the result.
    """

    who: Id
    id: int
    future: Future
    was_answered: bool = False


class Executions:
    """Gives transitions their ids, and records their proposals and executions.

    Args:
        world: provides the time, and raises violations.
    """

    def __init__(self, world: Run) -> None:
        self.world = world
        self._last_id = 0
        self._histories: dict[int, int] = {0: 0}  # By count: the checksum of the first `count` transitions.
        self._outcomes: dict[int, Any] = {}  # The outcome of each executed transition, by id.
        # These two track, by id, transitions in named sessions, which a caller may propose again after a restart.
        self._is_answered: dict[int, bool] = {}  # Whether a caller has received the outcome.
        self._retried: set[int] = set()  # Proposed by more than one call.
        self._calls: list[_Call] = []

    def named(self, transition: dict[str, Any]) -> dict[str, Any]:
        """Return the transition with a unique id."""
        self._last_id += 1
        return {**transition, "id": self._last_id}

    def encode(self, who: Id, transition: dict[str, Any], future: Future) -> bytes:
        """Give a transition an id, record that a single call proposes it, and return it encoded."""
        named = self.named(transition)
        self.propose(who, named, future)
        return codec.encode(named)

    def propose(self, who: Id, transition: dict[str, Any], future: Future, *, again: bool | None = None) -> None:
        """Record that `who` proposes a transition and will receive the response in `future`.

        `again` is None outside named sessions.  In a named session it says whether an earlier call has proposed the
        same transition.
        """
        id = transition["id"]
        call = _Call(who, id, future)
        self._calls.append(call)
        if again is None:
            return
        self._is_answered.setdefault(id, False)
        if again:
            self._retried.add(id)

        def ended(_: Future) -> None:
            call.was_answered = self._is_answered[id]
            error = future.exception(0)
            if error is None or isinstance(error, TransitionFailed):
                self._is_answered[id] = True

        future.add_done_callback(ended)

    # -- from the machines --------------------------------------------------------------------------------------------

    def loaded(self, count: int, history: int) -> None:
        """Check that all state machines have the same checksum `history` after `count` transitions."""
        if self._histories.setdefault(count, history) != history:
            # Raise later: here the driver would treat the exception as the transition's result.
            self.world.raise_soon(
                Violation(
                    f"state machine safety: all replicas must execute the same transitions, but after {count} one "
                    f"has checksum {history}, and another {self._histories[count]}"
                )
            )

    def executed(self, count: int, history: int, transition: Any, outcome: Any) -> None:
        """Record the outcome of transition number `count` when it is first executed; compare checksums afterwards."""
        if count in self._histories:
            self.loaded(count, history)
            return
        self._histories[count] = history
        id = transition["id"]
        if id in self._outcomes:
            self.world.raise_soon(
                Violation(
                    f"exactly once: a transition must not be repeated, but {transition} was executed again as number "
                    f"{count}"
                )
            )
        self._outcomes[id] = outcome

    # -- for the callers ----------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check every response against the transition's actual outcome."""
        for call in self._calls:
            if call.future.done():
                self._check_answer(call)

    def _check_answer(self, call: _Call) -> None:
        error = call.future.exception(0)
        told = f"outcome: a caller must be told the true outcome, but {call.who} was told that transition {call.id}"
        if isinstance(error, OutcomeUnknown):
            return
        if error is not None and not isinstance(error, RaftplugError):
            raise Violation(f"{told} ended with {type(error).__name__}, which is no RaftplugError: {error}")
        executed = call.id in self._outcomes
        outcome = self._outcomes.get(call.id)
        if error is None:
            result = call.future.result(0)
            if not executed:
                raise Violation(f"{told} was executed, although no replica executed it")
            is_forgotten = call.was_answered and result is None
            # `is_wrong` recognizes the results that a fault has falsified on purpose.
            if result != outcome and not is_wrong(result) and not is_forgotten:
                raise Violation(f"{told} returned {result!r}, although it returned {outcome!r}")
        elif isinstance(error, TransitionFailed):
            if not executed:
                raise Violation(f"{told} raised an error, although no replica executed it")
            if (error.kind, error.message) != (type(outcome).__name__, str(outcome)):
                raise Violation(f"{told} failed with {error}, although its outcome was {outcome!r}")
        # A retried transition is exempt: one call may be refused while another call executes it.
        elif executed and call.id not in self._retried:
            raise Violation(f"{told} was not executed ({type(error).__name__}: {error}), although it was")
