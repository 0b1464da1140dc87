"""The outcome of each transition, compared with the answer to each call that proposed it.

Each transition carries a unique id, which the machines report when they execute it.  At the end every answer is
checked: a result is the machine's; TransitionFailed holds the exception that the machine raised; OutcomeUnknown claims
nothing; every other error claims that the transition was not executed, and never will be.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from raftplug import codec
from raftplug._base.constants import NAMED_SESSION_TIMEOUT_US
from raftplug._base.ids import Id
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
        id: of the transition.
        future: its answer.
        known: whether an earlier call had received the outcome: the cluster need not keep the result after that.
    """

    who: Id
    id: int
    future: Future
    known: bool = False


class Ledger:
    """Gives transitions their ids, and records their proposals and executions.

    Args:
        world: the time, and where violations are raised.
    """

    def __init__(self, world: Run) -> None:
        self.world = world
        self._names = 0
        self._histories: dict[int, int] = {0: 0}  # The checksum of all transitions up to a number.
        self._outcomes: dict[int, Any] = {}  # Of each executed transition, by id.
        self._in_sessions: dict[int, bool] = {}  # By id, in named sessions: whether a caller got the outcome.
        self._again: set[int] = set()  # Of these, the ones that several calls proposed …
        self._repeated: set[int] = set()  # … and the ones that were executed again after their session had expired.
        self._calls: list[_Call] = []

    def named(self, transition: dict[str, Any]) -> dict[str, Any]:
        """The transition with a unique id."""
        self._names = number = self._names + 1
        return {**transition, "id": number}

    def encode(self, who: Id, transition: dict[str, Any], future: Future) -> bytes:
        """Record a transition that one call proposes; returns it with its id, encoded."""
        named = self.named(transition)
        self.propose(who, named, future)
        return codec.encode(named)

    def propose(self, who: Id, transition: dict[str, Any], future: Future, *, again: bool | None = None) -> None:
        """Record a proposal: see `_Call`.  In a named session, `again` says whether another call proposed it before."""
        id, heard = transition["id"], self._in_sessions
        call = _Call(who, id, future)
        self._calls.append(call)
        if again is None:
            return
        heard.setdefault(id, False)
        if again:
            self._again.add(id)

        def ended(_: Future) -> None:
            call.known = heard[id]
            heard[id] = heard[id] or isinstance(future.exception(0), (type(None), TransitionFailed))

        future.add_done_callback(ended)

    # -- from the machines --------------------------------------------------------------------------------------------

    def loaded(self, count: int, history: int) -> None:
        """A machine has loaded the state after `count` transitions; `history` is their checksum."""
        if self._histories.setdefault(count, history) != history:
            # Raised here, the driver would take it for the transition's result.
            self.world.raise_soon(Violation(f"state machine safety: transition {count} differs between machines"))

    def executed(self, count: int, history: int, transition: Any, outcome: Any) -> None:
        """A machine has executed transition number `count`; the first machine's outcome is recorded."""
        known = self._histories.get(count)
        if known is not None:
            if known != history:
                self.loaded(count, history)
            return
        self._histories[count] = history
        id = transition["id"]
        if id in self._outcomes and not self._may_repeat(id):
            self.world.raise_soon(Violation(f"exactly once: transition {transition} was executed twice"))
        self._outcomes[id] = outcome

    def _may_repeat(self, id: int) -> bool:
        """Whether a transition was executed in a named session that may have expired since."""
        if id in self._in_sessions and self.world.leapt_us + self.world.now > NAMED_SESSION_TIMEOUT_US:
            self._repeated.add(id)
        return id in self._repeated

    # -- for the callers ----------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Compare every answer with the outcome."""
        for call in self._calls:
            if call.future.done() and call.id not in self._repeated:
                self._check_answer(call)

    def _check_answer(self, call: _Call) -> None:
        error, told = call.future.exception(0), f"outcome: {call.who} was told that transition {call.id}"
        if isinstance(error, OutcomeUnknown):
            return
        if error is not None and not isinstance(error, RaftplugError):
            raise Violation(f"{told} ended with {type(error).__name__}: {error}")
        executed = call.id in self._outcomes
        outcome = self._outcomes.get(call.id)
        if error is None:
            result = call.future.result(0)
            if not executed:
                raise Violation(f"{told} was executed, and it was not")
            if result != outcome and not is_wrong(result) and not (call.known and result is None):
                raise Violation(f"{told} gave {result!r}, and it gave {outcome!r}")
        elif isinstance(error, TransitionFailed):
            if not executed:
                raise Violation(f"{told} failed, and it was not executed")
            if (error.kind, error.message) != (type(outcome).__name__, str(outcome)):
                raise Violation(f"{told} failed with {error}, and it gave {outcome!r}")
        elif executed and call.id not in self._again:
            raise Violation(f"{told} was certainly not executed ({type(error).__name__}: {error}), and it was")
