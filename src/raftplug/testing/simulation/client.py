"""A simulated client that keeps a few random operations in flight."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

from raftplug import codec
from raftplug.base.constants import LEASE, LINEARIZABLE
from raftplug.base.ids import Id
from raftplug.core import Future
from raftplug.errors import OutcomeUnknown, SessionExpired
from raftplug.testing.simulation.deadlines import Deadlines
from raftplug.testing.simulation.host import Turns, start_client
from raftplug.testing.simulation.machines import is_wrong
from raftplug.testing.simulation.plan import KEYS, MS
from raftplug.testing.simulation.report import Recorded, Violation
from raftplug.testing.simulation.world import World

_TIMEOUTS_MS = (100, 1_000, 5_000, 5_000)


class GroupClient:
    """A simulated client that runs outside the node processes.

    Args:
        world: provides the time, the network and the checks.
        number: becomes part of the client's id.
        idle: if True, the client sends only the operations that are passed to `propose`.
    """

    def __init__(self, world: World, number: int, idle: bool = False) -> None:
        self.world = world
        self.id: Id = f"~c{number}"
        self._number = number
        self._idle = idle
        self._incarnations = 0
        self._got: dict[str, Any] = {}  # The last value that was read, by key.
        self._start()

    def _start(self) -> None:
        world = self.world
        self._incarnations += 1
        self._turns = Turns(world, self._turn)
        self.id = f"~c{self._number}.{self._incarnations}"
        seed, keys = world.random.getrandbits(32), world.keys.of(self.id)
        self.loop = start_client(world.network, self.id, self.turn, seed, session=self.session(), keys=keys)
        self.deadlines = Deadlines(self.id)
        self._pending = 0
        if not self._idle:
            world.after(world.random.randint(0, 100 * MS), self._next, self._incarnations)

    def session(self) -> str | None:
        """Return the name of the client's session, or None if the session is unnamed."""
        return None

    def crash(self) -> None:
        """Stop the client, ending all operations in flight, and restart it with a new id."""
        self.loop.close()
        if self._incarnations % 2:  # Every other stop is a graceful shutdown.
            self.loop.release_session()
        self.world.network.links.pop(self.id, None)
        self._turns.cancel()
        self.deadlines.check_closed()
        self._start()

    def expect(self, leader: Id) -> None:
        """Send requests to `leader` from now on."""
        self.loop.requester.set_leader(leader)
        self.turn()

    def turn(self) -> None:
        """Run the loop: handle the frames that arrived and the timers that are due."""
        self._turns.take()

    def _turn(self) -> int:
        deadline: int = self.loop.turn(self.world.now)
        self.deadlines.check(self.world.now)
        return deadline - 1  # At the deadline, not after it.

    def _next(self, incarnation: int) -> None:
        world = self.world
        if incarnation != self._incarnations or world.quiet:
            return
        world.after(world.random.randint(1, 40) * MS * world.plan.pace, self._next, incarnation)
        if self._pending < 4 and world.now >= world.silent_until:
            self.propose(self.operation(world.random))

    def operation(self, chance: random.Random) -> dict[str, Any]:
        """A random operation."""
        key, token = f"k{chance.randrange(KEYS)}", chance.randrange(1_000_000)
        kind = chance.choice(("get", "get", "get", "get", "put", "append", "cas", "delete", "add", "add", "fail"))
        if kind == "get":
            return {"op": "get", "key": chance.choice((key, f"c{key[1:]}"))}
        if kind == "put":
            return {"op": "put", "key": key, "value": f"{token};"}
        if kind == "append":
            return {"op": "append", "key": key, "value": f"{token};"}
        if kind == "cas":
            return {"op": "cas", "key": key, "expect": chance.choice((None, self._got.get(key))), "value": f"{token};"}
        if kind == "delete":
            return {"op": "delete", "key": key}
        if kind == "fail":
            return {"op": "fail", "key": "failed", "value": str(token)}
        return {"op": "add", "key": f"c{chance.randrange(KEYS)}", "value": 1}

    def propose(self, operation: dict[str, Any]) -> Future:
        """Begin an operation, and record it in the history."""
        world, report = self.world, self.world.report
        future = Future()
        recorded = Recorded(self.id, operation, world.now)
        key, counts = operation["key"], operation["key"].startswith("c")
        low = world.answers.adds_acknowledged[key]
        if operation["op"] == "add":
            world.answers.adds_begun[key] += 1
        world.answers.reads += operation["op"] == "get"

        def ended(_: Future) -> None:
            error = future.exception(0)
            if error is None and is_wrong(future.result(0)):
                # The operation was executed, but its result comes from a state that a fault has corrupted.
                report.unknown += 1
            elif error is None:
                recorded.answered, recorded.result = world.now, future.result(0)
                if operation["op"] == "get":
                    self._got[key] = recorded.result
                report.acknowledged += 1
                if counts:
                    world.answers.found(key, low + (operation["op"] == "add"), recorded.result, self.id)
                if operation["op"] == "add":
                    world.answers.adds_acknowledged[key] += 1
            elif isinstance(error, OutcomeUnknown):
                report.unknown += 1
            else:
                if isinstance(error, SessionExpired) and self.session() is None:
                    world.raise_soon(
                        Violation(
                            f"sessions: a client must replace an expired session, but {self.id} reported {error!r}"
                        )
                    )
                report.history.remove(recorded)  # It certainly was not executed.
                world.answers.reads -= operation["op"] == "get"
            world.note(self.id, operation["op"], operation["key"], type(error).__name__ if error else "ok")

        report.history.append(recorded)
        deadline = self._begin("a call", future, ended)
        if operation["op"] == "get":
            consistency = LEASE if world.plan.settings.lease_ms and world.random.random() < 0.7 else LINEARIZABLE
            self.loop.read(codec.encode(operation), future, deadline, consistency)
        else:
            self.loop.propose(world.executions.encode(self.id, operation, future), future, deadline)
        return self._send(future)

    def _begin(
        self, what: str, future: Future, ended: Callable[[Future], None], timeouts_ms: Sequence[int] = _TIMEOUTS_MS
    ) -> int:
        """Track a new call as in flight, and return the deadline by which it must end."""
        self._pending += 1
        future.add_done_callback(self._end)
        future.add_done_callback(ended)
        deadline = self.world.now + self.world.random.choice(timeouts_ms) * MS
        self.deadlines.add(what, future, deadline)
        return deadline

    def _end(self, _: Future) -> None:
        self._pending -= 1  # The call always belongs to the current incarnation, since `crash` ends all calls.

    def _send(self, future: Future) -> Future:
        """Check the limit on pending calls after the loop has accepted a call, and run the loop to send it."""
        self.world.invariants.check_calls(self.id, self.loop.requester)
        self.turn()
        return future
