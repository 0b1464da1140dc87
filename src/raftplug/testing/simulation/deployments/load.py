"""The callers, in the nodes' processes and in clients.  Each answer goes to the history."""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any

from raftplug import codec
from raftplug._base.constants import LEASE, LINEARIZABLE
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
    """A client with a session."""

    def __init__(self, stage: Stage, id: str) -> None:
        self.id = id
        self.wake = Turns(stage, lambda: self.loop.turn(stage.now)).wake
        self.loop: ClientLoop = start_client(stage.network, id, self.wake, stage.random.random())


class Load:
    """Makes random calls while `is_on`, and single ones on request.  A host that calls must be up."""

    def __init__(self, stage: Stage, hosts: list[Host]) -> None:
        self.history = History(stage)
        self.clients = [Client(stage, f"~c{number}") for number in (1, 2)]
        self.is_on = True
        self._stage, self._hosts, self._tokens = stage, hosts, count(1)
        stage.after(0, self._next)

    def _next(self) -> None:
        chance, is_bursty = self._stage.random, self._stage.setup.is_bursty
        self._stage.after(chance.randint(1, 1_200 if is_bursty else 80) * MS, self._next)
        self.burst(chance.randint(1, 20) if is_bursty else 1)

    def burst(self, calls: int) -> None:
        """Make random calls within a few milliseconds."""
        for _ in range(calls if self.is_on else 0):
            self._stage.after(self._stage.random.randint(0, 3) * MS, self._call)

    def _call(self) -> None:
        choice = self._stage.random.choice
        up = [each for each in self._hosts if each.node and not each.is_witness]
        callers: list[Host | Client] = [*self.clients, *up, *filter(Host.leads, up)]
        lease = LEASE if self._stage.plan.settings.lease_ms else LINEARIZABLE
        caller, how = choice(callers), choice(("write", "write", "write", "write", "wait", LINEARIZABLE, lease))
        if how == "write" and self._stage.setup.kind is Kind.KEYED and choice((True, False, False)):
            # Other objects displace the checked one from the cache.  Only the seals compare their outcomes.
            token, call = choice([*enumerate(self._stage.setup.calls)])
            self.send(caller, how, {ONCE: [str(token), 2, ["write", token, call, "head"]]}, choice("az"))
        elif how == "write" and "use" in self._stage.setup.calls and choice((True, False, False)):
            self._change_others(caller)
        elif how == "write":
            self.write(caller, choice(self._stage.setup.calls))
        else:
            self.read(caller, how)

    def _change_others(self, caller: Host | Client) -> None:
        """Call a method that the edition may lack, or several of which the last may fail."""
        choice = self._stage.random.choice
        if self._stage.setup.kind is Kind.KEYED and choice((False, True)):
            calls = [{"key": choice("ayz"), "call": [name, choice(range(3))]} for name in ("use", "use", "check")]
            self.send(caller, "write", {ATOMICALLY: calls}, None)
        else:
            self.send(caller, "write", [choice(("method_1", "method_2"))], choice("az"))

    def create_objects(self) -> None:
        """Change the object "cold", which no later call changes if it is keyed."""
        self.send(self.clients[0], "write", ["use", 1], "cold")

    def write(self, caller: Host | Client, call: str) -> Future:
        """Propose a write."""
        token = next(self._tokens)
        future = self.send(caller, "write", ["write", token, call, self._stage.random.choice(self._stage.setup.shows)])
        future.add_done_callback(
            partial(self._end, f"{caller.id} write {token} {call}", len(self.history.answers), token)
        )
        return future

    def read(self, caller: Host | Client, how: str = LINEARIZABLE) -> Future:
        """Read the head of the chain with a consistency, or "wait" for a later one."""
        query: Any = ["head", self.history.count + 2 if how == "wait" else 0]
        if how == "wait" and self._stage.setup.kind.is_class:
            query = {WAIT: [query, None]}
        future = self.send(caller, how, query)
        future.add_done_callback(partial(self._end, f"{caller.id} {how}", len(self.history.answers), None))
        return future

    def send(self, caller: Host | Client, how: str, request: Any, key: str | None = "book") -> Future:
        """Make a call without recording its answer."""
        if self._stage.setup.kind is Kind.KEYED and key is not None:
            request = {"key": key, "call": request}
        if isinstance(caller, Host):
            return caller.ask(how, request)
        future, encoded, deadline = Future(), codec.encode(request), self._stage.now + TIMEOUT_MS * MS
        methods: dict[str, Any] = {"write": caller.loop.propose, "wait": caller.loop.wait}
        caller.loop.call(methods.get(how, partial(caller.loop.read, consistency=how)), encoded, future, deadline)
        caller.wake()
        return future

    def _end(self, call: str, after: int, token: int | None, future: Future) -> None:
        stage, error = self._stage, future.exception(0)
        told: Any = future.result(0) if error is None else getattr(error, "kind", type(error).__name__)
        stage.note(call, "->", told)
        text = f"{stage.now} {call} -> {told}"
        is_refusal = token is not None and told in ("ValueError", "EntrySkipped")
        if isinstance(error, OutcomeUnknown | SessionExpired):
            stage.report.unknown += 1
        elif error is None:
            stage.report.acknowledged += 1
            if told is not None:
                outcome, head = (None, told) if token is None else told
                self.history.add(Answer(text, after, token, outcome=outcome, head=head))
        elif not (isinstance(error, ClusterError) or is_refusal or stage.editions.explains(error)):
            stage.raise_soon(Violation(f"unexpected error: {text}: {error}"))
        elif token is not None:
            stage.report.acknowledged += isinstance(error, TransitionFailed)
            self.history.add(Answer(text, after, token, is_refused=True))
