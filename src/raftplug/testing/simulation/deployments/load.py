"""The callers of a simulated deployment: they write and read at random, from clients and from within the nodes.

Each answer goes to `History`, which checks that none is ever contradicted.  Calls whose outcome is unknown, such as
those that time out, are only counted: they may or may not have taken effect.

The checked state is that of the single instance, or of the keyed object "book".  A write has a unique token, and
appends a row to that state.  A read returns the state's head (see history.py).
"""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any

from raftplug import codec
from raftplug.base.constants import LEASE, LINEARIZABLE
from raftplug.classes.calls import ATOMICALLY, ONCE, WAIT
from raftplug.client.loop import ClientLoop
from raftplug.core import Future
from raftplug.errors import ClusterError, OutcomeUnknown, SessionExpired, TransitionFailed
from raftplug.testing.simulation.deployments.editions import Kind
from raftplug.testing.simulation.deployments.history import Answer, History
from raftplug.testing.simulation.deployments.host import TIMEOUT_MS, Host
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.host import Turns, start_client
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation


class Client:
    """A client outside the nodes, with a session, on the simulated network."""

    def __init__(self, stage: Stage, id: str) -> None:
        self.id = id
        self.wake = Turns(stage, lambda: self.loop.turn(stage.now)).wake
        self.loop: ClientLoop = start_client(stage.network, id, self.wake, stage.random.random())


class Load:
    """Makes random calls while `is_on`, and single calls on request.  A `Host` that makes a call must be up."""

    def __init__(self, stage: Stage, hosts: list[Host]) -> None:
        self.history = History(stage)
        self.clients = [Client(stage, f"~c{number}") for number in (1, 2)]
        self.is_on = True
        self._stage = stage
        self._hosts = hosts
        self._tokens = count(1)
        stage.after(0, self._call_now_and_then)

    def _call_now_and_then(self) -> None:
        chance = self._stage.random
        if self._stage.setup.is_bursty:
            self._stage.after(chance.randint(1, 1_200) * MS, self._call_now_and_then)
            self.burst(chance.randint(1, 20))
        else:
            self._stage.after(chance.randint(1, 80) * MS, self._call_now_and_then)
            self.burst(1)

    def burst(self, calls: int) -> None:
        """Make random calls within a few milliseconds, unless the load is off."""
        if not self.is_on:
            return
        for _ in range(calls):
            self._stage.after(self._stage.random.randint(0, 3) * MS, self._make_random_call)

    def _make_random_call(self) -> None:
        choice = self._stage.random.choice
        setup = self._stage.setup
        running = [host for host in self._hosts if host.node and not host.is_witness]
        callers: list[Host | Client] = [*self.clients, *running, *filter(Host.leads, running)]  # Leaders count twice.
        lease = LEASE if self._stage.plan.settings.lease_ms else LINEARIZABLE
        caller = choice(callers)
        how = choice(("write", "write", "write", "write", "wait", LINEARIZABLE, lease))
        if how != "write":
            self.read(caller, how)
        elif setup.kind is Kind.KEYED and choice((True, False, False)):
            self._write_other_object(caller)
        elif "use" in setup.calls and choice((True, False, False)):
            self._call_generated_method(caller)
        else:
            self.write(caller, choice(setup.calls))

    def _write_other_object(self, caller: Host | Client) -> None:
        """Write to another keyed object, with an idempotency key that recurs.

        That evicts the checked object, "book", from the cache.  `History` does not see these answers: only raftplug's
        own checksums compare their outcomes.
        """
        choice = self._stage.random.choice
        token, call = choice([*enumerate(self._stage.setup.calls)])
        self.send(caller, "write", {ONCE: [str(token), 2, ["write", token, call, "head"]]}, choice("az"))

    def _call_generated_method(self, caller: Host | Client) -> None:
        """Call a method that the running code may lack, or make a transaction whose last call may fail."""
        choice = self._stage.random.choice
        if self._stage.setup.kind is Kind.KEYED and choice((False, True)):
            calls = [{"key": choice("ayz"), "call": [name, choice(range(3))]} for name in ("use", "use", "check")]
            self.send(caller, "write", {ATOMICALLY: calls}, None)
        else:
            self.send(caller, "write", [choice(("method_1", "method_2"))], choice("az"))

    def create_objects(self) -> None:
        """Create the keyed object "cold", which no later call changes.  For a single instance, just make one write."""
        self.send(self.clients[0], "write", ["use", 1], "cold")

    def write(self, caller: Host | Client, call: str) -> Future:
        """Propose a write of the kind `call`, and record its answer when it comes."""
        token = next(self._tokens)
        shows = self._stage.random.choice(self._stage.setup.shows)
        future = self.send(caller, "write", ["write", token, call, shows])
        description = f"{caller.id} write {token} {call}"
        future.add_done_callback(partial(self._record_answer, description, len(self.history.answers), token))
        return future

    def read(self, caller: Host | Client, how: str = LINEARIZABLE) -> Future:
        """Read the head with the consistency `how`, or "wait" for two more rows.  Record the answer when it comes."""
        least_rows = self.history.count + 2 if how == "wait" else 0
        query: Any = ["head", least_rows]
        if how == "wait" and self._stage.setup.kind.is_class:
            query = {WAIT: [query, None]}
        future = self.send(caller, how, query)
        future.add_done_callback(partial(self._record_answer, f"{caller.id} {how}", len(self.history.answers), None))
        return future

    def send(
        self, caller: Host | Client, how: str, request: Any, key: str | None = "book", timeout_ms: int = TIMEOUT_MS
    ) -> Future:
        """Make a call without recording its answer.  The timeout applies only to a client."""
        if self._stage.setup.kind is Kind.KEYED and key is not None:
            request = {"key": key, "call": request}
        if isinstance(caller, Host):
            return caller.ask(how, request)
        future = Future()
        deadline = self._stage.now + timeout_ms * MS
        methods: dict[str, Any] = {"write": caller.loop.propose, "wait": caller.loop.wait}
        method = methods.get(how, partial(caller.loop.read, consistency=how))
        caller.loop.call(method, codec.encode(request), future, deadline)
        caller.wake()
        return future

    def _record_answer(self, call: str, after: int, token: int | None, future: Future) -> None:
        """Add a finished call to the trace, and to the history if its result or error proves anything.

        Args:
            call: a description of the call.
            after: the number of answers that were given before the call began.
            token: the write's unique token; None for a read.
            future: the call's result or error.
        """
        stage = self._stage
        error = future.exception(0)
        told: Any = future.result(0) if error is None else getattr(error, "kind", type(error).__name__)
        stage.note(call, "->", told)
        text = f"{stage.now} {call} -> {told}"
        is_write = token is not None
        if error is None:
            stage.report.acknowledged += 1
            if told is not None:
                outcome, head = told if is_write else (None, told)
                self.history.add(Answer(text, after, token, outcome=outcome, head=head))
            return
        if isinstance(error, OutcomeUnknown | SessionExpired):
            stage.report.unknown += 1
            return
        is_refusal = is_write and told in ("ValueError", "EntrySkipped")
        if not (isinstance(error, ClusterError) or is_refusal or stage.editions.explains(error)):
            stage.raise_soon(Violation(f"unexpected error: no fault or edition explains {text}: {error}"))
        elif is_write:  # The error promises that the write has had no effect.
            if isinstance(error, TransitionFailed):
                stage.report.acknowledged += 1
            self.history.add(Answer(text, after, token, is_refused=True))
