"""A client with a named session.  After a restart it resumes the session and retries unanswered transitions."""

from __future__ import annotations

from typing import Any

from raftplug import codec
from raftplug.core import Future
from raftplug.errors import SessionExpired, TransitionFailed
from raftplug.testing.simulation.client import GroupClient
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import World


class NamedClient(GroupClient):
    """A client that remembers its session's transitions across restarts.

    Each sequence number stands for one transition, however often it is proposed.  The client also repeats transitions
    that were already answered.  The session must outlast every jump of the clock.
    """

    def __init__(self, world: World, number: int) -> None:
        self._transitions: dict[int, dict[str, Any]] = {}  # By sequence.
        self._open: set[int] = set()  # The sequence numbers that have no response yet.
        super().__init__(world, number)

    def session(self) -> str:
        return f"session {self._number}"

    def crash(self) -> None:
        super().crash()
        for sequence in sorted(self._open):
            self._ask(sequence)

    def operation(self, chance: Any) -> dict[str, Any]:
        """Return a random write to a key that no other client uses, because this client may repeat it at any time."""
        value = str(chance.randrange(1_000_000))
        return {"op": chance.choice(("put", "delete", "add", "fail")), "key": f"named {value[:1]}", "value": int(value)}

    def propose(self, operation: dict[str, Any]) -> Future:
        chance = self.world.random
        if self._transitions and chance.random() < 0.3:
            return self._ask(chance.choice(sorted(self._open) or [*self._transitions]))
        if self._transitions and chance.random() < 0.1:
            return self._ask(chance.choice([*self._transitions]))
        sequence = len(self._transitions) + 1
        self._transitions[sequence] = self.world.executions.named(operation)
        self._open.add(sequence)
        return self._ask(sequence, again=False)

    def _ask(self, sequence: int, again: bool = True) -> Future:
        world, future = self.world, Future()
        transition = self._transitions[sequence]

        def ended(_: Future) -> None:
            error = future.exception(0)
            if isinstance(error, (type(None), TransitionFailed)):
                self._open.discard(sequence)
            elif isinstance(error, SessionExpired):
                world.raise_soon(Violation(f"sessions: a named session must last, but {self.id} reported {error!r}"))
            world.note(self.id, "sequence", sequence, type(error).__name__ if error else "ok")

        world.executions.propose(self.id, transition, future, again=again)
        deadline = self._begin(f"sequence {sequence}", future, ended)
        self.loop.propose(codec.encode(transition), future, deadline, sequence)
        return self._send(future)
