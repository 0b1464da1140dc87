"""A simulated client that sets alarms and watches all events.  Its watch cursor survives its restarts."""

from __future__ import annotations

import random
from typing import Any

from raftplug import codec
from raftplug.client.series import Series
from raftplug.client.waiting import LAST
from raftplug.client.watch import Watch
from raftplug.core import Future
from raftplug.errors import QueryFailed
from raftplug.testing.simulation.client import GroupClient
from raftplug.testing.simulation.machines import is_wrong
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import World

_HOUR_MS = 3_600_000


class Watcher(GroupClient):
    """A client that checks that its watch delivers each event once, in revision order, and no dropped event.

    Its queries form a `Series`, so nodes push some of the answers.
    """

    def __init__(self, world: World, number: int) -> None:
        self._alarms = [0]  # The ids of the alarms that this client has recently tried to set.
        self._answer = Future()  # The response to the latest query for events.
        self._watch_from(0)
        super().__init__(world, number)

    @property
    def seen(self) -> int:
        """The revision of the last event that this client has seen."""
        return int(self._watch.cursor)

    def _watch_from(self, revision: int) -> None:
        self._watch = Watch(self._take_answer, {}, revision)

    def _take_answer(self, query: Any) -> Future:
        """Serve as the `Watch`'s query function: check its cursor, and return the response that has already arrived."""
        if query != {"cursor": self._asked}:
            raise Violation(
                f"watch: a watch must resume after its last event, but {self.id} sent {query} after event {self._asked}"
            )
        return self._answer

    def _start(self) -> None:
        super()._start()
        self._is_fresh = self.world.random.random() < 0.5
        self._series = Series(self._is_fresh)
        self.world.after(self.world.random.randint(1, 100) * MS, self._ask, self._incarnations)

    def _ask(self, incarnation: int) -> None:
        """Query the next events.  In the liveness phase and in idle phases, wait until there are unseen events."""
        world = self.world
        if incarnation != self._incarnations:
            return
        if (world.quiet or world.idle) and self.seen >= len(world.timeline.events):
            world.after(50 * MS, self._ask, incarnation)
            return
        # Unless the series is fresh, only its first query is linearizable.
        self._asked, known = self.seen, world.timeline.known if self._is_fresh else 0
        query = codec.encode({"cursor": self._asked})
        deadline = world.now + world.random.choice((0, 100, 1_000, 6_000, 6_000)) * MS
        resumed = self._series.resume(query, deadline)
        poll = resumed or self._series.begin(query, deadline)
        future = poll.future

        def ended(_: Future) -> None:
            if incarnation == self._incarnations:
                world.after(world.random.choice((0, 0, 5, 100)) * MS, self._ask, incarnation)
                try:
                    self._look(future, known)
                except Violation as violation:
                    world.raise_soon(violation)

        future.add_done_callback(ended)
        self.deadlines.add("a watch", future, deadline + LAST * self.loop.patience_us)
        if resumed is None:
            self.loop.wait(query, future, deadline, poll)
            self.turn()

    def _look(self, answer: Future, known: int) -> None:
        """Check the events in a response.  `known` is a revision that some caller knew of before the query was sent."""
        error = answer.exception(0)
        if isinstance(error, QueryFailed):
            dropped = int(error.message.rpartition(" ")[2])
            if dropped <= self._asked:
                raise Violation(
                    f"watch: only a cursor before the retained events may fail, but {self.id} asked for the events "
                    f"after {self._asked}, and got {error}"
                )
            self._watch_from(dropped)
        if error is not None or is_wrong(answer.result(0)):
            return
        if answer.result(0) is None and known > self._asked:
            raise Violation(
                f"watch: a response must include all events known before the query, but {self.id} got none after "
                f"{self._asked}, although {known} was known"
            )
        self._answer, before = answer, self.seen
        events: list[Any] = next(self._watch, [])
        expected = [self.world.timeline.events[revision] for revision in range(before + 1, before + 1 + len(events))]
        if events != expected or self.seen != before + len(events):
            raise Violation(
                f"watch: events must arrive in order and without gaps, but after event {before} {self.id} got {events} "
                f"and the cursor {self.seen}, not {expected} and {before + len(events)}"
            )
        self.world.timeline.learn(self.seen)

    def operation(self, chance: random.Random) -> dict[str, Any]:
        kind = chance.choice(("set", "set", "set", "cancel", "drop"))
        if kind == "set":
            after_ms = chance.choice((0, 1, 10, 100, chance.randrange(3_000), _HOUR_MS))
            return {"op": kind, "key": "alarms", "after": after_ms * MS}
        if kind == "cancel":
            return {"op": kind, "key": "alarms", "alarm": chance.choice(self._alarms)}
        return {"op": kind, "key": "alarms", "keep": chance.randrange(10)}

    def propose(self, operation: dict[str, Any]) -> Future:
        world, future = self.world, Future()
        transition = world.executions.named(operation)
        if operation["op"] == "set":
            self._alarms = [*self._alarms[-5:], transition["id"]]
            world.timeline.expect(transition["id"], operation["after"])

        def ended(_: Future) -> None:
            error = future.exception(0)
            if error is None and operation["op"] == "set" and not is_wrong(future.result(0)):
                world.timeline.learn(future.result(0))
            world.note(self.id, operation["op"], transition["id"], type(error).__name__ if error else "ok")

        world.executions.propose(self.id, transition, future)
        deadline = self._begin("a call", future, ended, (100, 1_000, 5_000))
        self.loop.propose(codec.encode(transition), future, deadline)
        return self._send(future)
