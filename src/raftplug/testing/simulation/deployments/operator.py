"""The liveness checks: an operator who waits for the group, rolls out code, and starts the code that a node names."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftplug._base.constants import LINEARIZABLE
from raftplug._base.operations import operation_of
from raftplug.core import Future
from raftplug.errors import QueryFailed
from raftplug.testing.simulation.deployments.editions import Kind, Rows
from raftplug.testing.simulation.deployments.host import TIMEOUT_MS, Host
from raftplug.testing.simulation.deployments.load import Load
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.deployments.states import States, states_of
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation

PATIENCE_MS: Final = 20_000
_INTERVENTIONS: Final = 30


class Stalled(Violation):
    """The group makes no progress; a violation unless the scenario allows it."""


class Operator:
    """Sees only answers, status rows and the errors of processes."""

    def __init__(self, stage: Stage, hosts: list[Host], load: Load) -> None:
        self._stage, self._hosts, self._load = stage, hosts, load
        self._states = States()

    @property
    def replicas(self) -> list[Host]:
        return [each for each in self._hosts if not each.is_witness]

    def expect(self, what: str, attempt: Callable[[], object]) -> None:
        """Wait until `attempt` succeeds, or raise Stalled.  The time limit counts only while frames have no faults."""
        stage, was_quiet = self._stage, self._stage.quiet
        stage.note("expects", what)
        if not was_quiet and stage.poll(2_000, attempt):
            return
        stage.quiet = True
        is_met = stage.poll(PATIENCE_MS, attempt)
        stage.quiet = was_quiet
        if not is_met:
            raise self.stalled(what)

    def stalled(self, what: str) -> Stalled:
        """Trace the state of each node, and return the error for an expectation that was not met."""
        for each in self._hosts:
            self._stage.note(each.id, each.position(), each.problems(), each.failure)
        return Stalled(f"liveness: expected {what}")

    def _succeeds(self, future: Future) -> bool:
        return self._stage.wait(TIMEOUT_MS, future.done) and future.exception(0) is None

    def serves(self) -> bool:
        """Try a client's write whose outcome depends on the edition."""
        return self._succeeds(self._load.write(self._load.clients[0], "amount"))

    def is_ready(self, host: Host) -> bool:
        """Try a linearizable read, and ask the node whether a rollout may go on."""
        answers = host.node is not None and (host.is_witness or self._succeeds(self._load.read(host)))
        if not answers or host.node is None:
            return False
        host.failure = ""
        return bool(host.status()["ready"])

    def await_ready(self, *hosts: Host) -> None:
        """Wait until each of the nodes has been ready."""
        for host in hosts:
            self.expect(f"{host.id} to be ready", partial(self.is_ready, host))

    def supply_code(self) -> None:
        """Restart nodes cleanly with the code that is named, until the group serves."""
        choice = self._stage.random.choice
        for _ in range(_INTERVENTIONS):
            self.expect("a write or a request for code", lambda: self.serves() or any(map(Host.needs, self._hosts)))
            if self.serves():
                return
            if asked := [(host, edition) for host in self._hosts for edition in host.needs()]:
                host, edition = choice(asked)
                if host.edition == edition or host.is_witness:
                    host = choice(self.replicas)
                self._stage.fault("code_supplied", host.id, edition)
                host.stop()
                host.start(edition)
        raise self.stalled("a write after the named code was started")

    def removes(self, host: Host) -> bool:
        """Try to remove a member."""
        leader = next(filter(Host.leads, self._hosts), None)
        if leader is None:
            return False
        client, future, index = self._load.clients[0], Future(), leader.driver().raft.configuration_index
        request = operation_of("members", ["remove", [host.id], index])
        client.loop.call(client.loop.ask, request, future, self._stage.now + TIMEOUT_MS * MS)
        client.wake()
        return self._succeeds(future)

    def roll_out(self, edition: str, stop: Callable[[Host], None] = Host.stop) -> None:
        """Install an edition by paced restarts; writes must succeed after each, and the replicas converge at last."""
        self._stage.note("rolls out", edition)
        self._load.is_on = True
        for host in self._stage.random.sample(self._hosts, len(self._hosts)):
            if host.edition != edition:
                stop(host)
                host.start(edition)
                self.await_ready(host)
                self.expect("a write during the rollout", self.serves)
        if self._stage.editions[edition].is_failing:
            self.expect("migration_failed", lambda: any("migration_failed" in each.problems() for each in self._hosts))
        self.expect("a write after the rollout", self.serves)
        self._load.is_on = False
        self.expect(f"the replicas to converge on {edition}", partial(self._has_converged, edition))

    def _has_converged(self, edition: str) -> bool:
        states, draft = self.audit(), self._stage.editions[edition]
        version = draft.version - draft.is_failing
        forbidden = {"diverged", "code_differs", "code_needed", *["migration_failed"] * (not draft.is_failing)}
        return (
            all(each is not None and each == states[0] for each in states)
            and all(each.node and forbidden.isdisjoint(each.problems()) for each in self._hosts)
            and all(each.status()["machine_version"] == version for each in self.replicas)
            and len({each.driver().applied for each in self.replicas}) == 1
        )

    def audit(self) -> list[Rows | None]:
        """Read the rows of each running replica and check all earlier answers; None stands for a failed read."""
        history, after = self._load.history, len(self._load.history.answers)
        reads = {each.id: self._load.send(each, LINEARIZABLE, ["history"]) for each in self.replicas if each.node}
        states = {id: future.result(0) for id, future in reads.items() if self._succeeds(future)}
        for id, rows in states.items():
            history.check(id, rows, after)
        self.compare()
        return [states.get(each.id) for each in self.replicas]

    def compare_refusals(self) -> None:
        """Compare the replicas after calls that change nothing, and that only some editions refuse."""
        self.compare()
        futures = [self._load.send(self._load.clients[1], "write", ["check", number]) for number in range(3)]
        self._stage.wait(TIMEOUT_MS, lambda: all(each.done() for each in futures))
        self.compare()

    def compare(self) -> None:
        """Read the whole state of each running replica of a class, and compare those at equal indexes."""

        def read(host: Host, machine: Any) -> tuple[Any, ...]:
            applier = host.driver().applier
            return host.id, host.edition, applier.applied, states_of(machine, kind is Kind.KEYED, applier.sessions)

        kind, explains = self._stage.setup.kind, self._stage.editions.explains
        for future in [
            each.ask(LINEARIZABLE, partial(read, each)) for each in self.replicas if each.node and kind.is_class
        ]:
            if self._succeeds(future):
                self._states.add(*future.result(0))
            elif future.done() and isinstance(error := future.exception(0), QueryFailed) and not explains(error):
                raise Violation(f"unexpected error: a read of the whole state: {error}")
