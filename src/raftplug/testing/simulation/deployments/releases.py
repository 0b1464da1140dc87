"""The scenario "refactorings": deploys refactorings of a program one after another, while callers of all releases run.

Each round edits the program without changing its meaning, and rolls the new *release* out node by node, as the manual
says.  Nodes may refuse a refactoring that the manual does not allow, and a refused release is rolled back.  Either way
the group must keep serving, no node may exit once it has started, and `Callers` compares every answer with a model in
plain Python.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

from raftplug.base.constants import LINEARIZABLE
from raftplug.core import Future
from raftplug.machine.adapters import driven
from raftplug.testing.simulation.deployments.callers import Callers
from raftplug.testing.simulation.deployments.host import TIMEOUT_MS, Host
from raftplug.testing.simulation.deployments.load import Client
from raftplug.testing.simulation.deployments.operator import Operator
from raftplug.testing.simulation.deployments.programs import Program, first_program, modules_of
from raftplug.testing.simulation.deployments.refactorings import Terms, refactor
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.report import Violation

_ROUNDS: Final = 4


class Releases:
    """Plays the scenario "refactorings".  Each round begins and ends with one release on all nodes."""

    def __init__(self, stage: Stage, hosts: list[Host], client: Client, operator: Operator) -> None:
        self._stage = stage
        self._hosts = hosts
        self._operator = operator
        self._callers = Callers(stage, client)
        self._numbers = count()
        # A separate generator, so that a seed keeps its refactorings when a change in raftplug reorders the events.
        self._author = Random(f"{stage.report.seed} refactorings")
        self._program = first_program(self._author)
        self._release = self._install(self._program)

    def play(self) -> None:
        """Play all rounds.  A violation names the refactorings that led to it."""
        history: list[str] = []
        try:
            self._bootstrap_group()
            for _ in range(_ROUNDS):
                program, terms = refactor(self._program, self._author)
                history.append(terms.text)
                self._play_round(program, terms)
        except Violation as violation:
            raise Violation(f"{violation}; after: {'; '.join(history)}") from violation.__cause__

    def _install(self, program: Program) -> str:
        """Import the source of a program as a new release, and return the release's name."""
        release = f"release_{next(self._numbers)}"
        modules = modules_of(program, release)
        self._stage.editions.install(release, modules)
        for name, source in modules.items():
            self._stage.note(f"module {name}:\n{source}")
        return release

    def _bootstrap_group(self) -> None:
        for host in self._hosts:
            host.edition = self._release
            host.start()
        for host in self._hosts:
            self._require_start(host)
        self._callers.releases.append(self._release)
        self._callers.fill(partial(self._expect, "the first writes"))

    def _play_round(self, program: Program, terms: Terms) -> None:
        release = self._install(program)
        self._stage.fault("refactoring", release, terms.text)
        self._callers.is_on = True
        if self._roll_out(release, program, terms):
            self._program = program
            self._release = release
            self._callers.releases.append(release)  # The manual says to deploy the callers after the nodes.
        else:
            self._roll_back(terms)
        self._operator.expect("the version to take effect", self._is_migrated)
        self._expect_write()
        self._audit()

    def _roll_out(self, release: str, program: Program, terms: Terms) -> bool:
        """Restart one node after another with a release.  Return False if it is refused or withdrawn."""
        chance = self._stage.random
        raises_version = program.version > self._program.version
        for host in chance.sample(self._hosts, len(self._hosts)):
            self._restart(host, release, expects_writes=not terms.pauses_calls)
            refusal = self._await_verdict(host)
            if refusal:
                if terms.must_be_accepted:
                    raise Violation(
                        f"refused: an edit that the manual allows must be accepted, but {host.id} refused it: {refusal}"
                    )
                self._stage.fault("refusal", host.id)
                self._expect_write_by_quorum()
                return False
            if not terms.pauses_calls:
                self._expect_write()
            self._disturb(release, terms)
            # Once all replicas have a higher version, it takes effect, and the earlier code cannot return.
            is_final = raises_version and all(replica.edition == release for replica in self._operator.replicas)
            if terms.can_be_withdrawn and not is_final and chance.random() < 0.2 / len(self._hosts):
                return False
        return True

    def _roll_back(self, terms: Terms) -> None:
        """Roll back to the previous release, beginning with any node that refuses the new release."""
        self._stage.fault("rollback", self._release)
        edited = [host for host in self._hosts if host.edition != self._release]
        for host in sorted(edited, key=lambda host: not _refusal(host)):
            self._restart(host, self._release, expects_writes=not terms.pauses_calls)
            self._require_start(host)

    def _restart(self, host: Host, release: str, *, expects_writes: bool) -> None:
        """Restart a node gracefully with a release, while a write is in flight."""
        self._callers.write()
        self._stage.wait(self._stage.random.choice((0, 2, 20)))
        host.stop()
        if expects_writes and self._stage.random.random() < 0.25:
            self._expect_write_by_quorum()
        self._start(host, release)

    def _start(self, host: Host, release: str) -> None:
        """Start a node once the others have had time to elect a leader.

        If the others still considered this node their leader, callers would bounce between it and them, which costs
        many simulated events.
        """
        if len(self._hosts) > 1:
            self._stage.wait(1_000, lambda: any(map(Host.leads, self._hosts)))
        host.start(release)

    def _disturb(self, release: str, terms: Terms) -> None:
        """Sometimes crash a node and restart it with the same code, or transfer leadership."""
        chance = self._stage.random
        fault = chance.choice(("kill", "power_loss", "transfer", None, None, None, None, None))
        if fault is None:
            return
        host = chance.choice(self._hosts)
        self._callers.write()
        self._stage.wait(chance.choice((0, 2, 20)))
        self._stage.fault(fault, host.id, host.position())
        if fault == "transfer":
            for leader in filter(Host.leads, self._hosts):
                leader.transfer()
            return
        if fault == "kill":
            host.kill()
        else:
            host.lose_power()
        self._start(host, host.edition)
        if not terms.can_be_withdrawn and host.edition != release and self._await_verdict(host):
            # The new code has stored data that the old code cannot load.  The manual says to complete the rollout.
            self._restart(host, release, expects_writes=False)
        self._require_start(host)

    def _await_verdict(self, host: Host) -> str:
        """Wait until a node that has just started is ready, or refuses its code.  Return the refusal, or ""."""
        self._operator.expect(f"{host.id} to be ready, or to refuse", lambda: _refusal(host) or self._is_ready(host))
        refusal = _refusal(host)
        host.must_keep_running = not refusal
        return refusal

    def _require_start(self, host: Host) -> None:
        """Wait until a node is ready.  The node has run its code before, so a refusal is a violation."""
        if refusal := self._await_verdict(host):
            raise Violation(
                f"refused: a node must accept code that it has run before, but {host.id} refused {host.edition}: "
                f"{refusal}"
            )

    def _is_ready(self, host: Host) -> bool:
        if not host.is_witness:
            read = host.ask(LINEARIZABLE, lambda machine: None)
            # A node that refuses its code answers no read, so a longer wait would only delay the verdict.
            if not self._succeeds(read, limit_ms=200):
                return False
        return bool(host.status().get("ready"))

    def _is_migrated(self) -> bool:
        """Return whether every replica has the program's version, and has converted all its keyed objects."""
        for replica in self._operator.replicas:
            if replica.status().get("machine_version") != self._program.version:
                return False
            sweep = replica.ask(LINEARIZABLE, _is_sweeping)
            if not self._succeeds(sweep) or sweep.result(0):
                return False
        return True

    def _succeeds(self, future: Future, limit_ms: int = TIMEOUT_MS) -> bool:
        return self._stage.wait(limit_ms, future.done) and future.exception(0) is None

    def _expect(self, what: str, condition: Callable[[], bool]) -> None:
        self._operator.expect(what, lambda: self._stage.wait(50, condition))

    def _expect_write(self) -> None:
        answered = self._callers.writes
        self._callers.write()
        self._expect("a write", lambda: self._callers.writes > answered)

    def _expect_write_by_quorum(self) -> None:
        """Require a successful write while one node is down or refuses its code, if the others form a quorum."""
        setup = self._stage.setup
        # A witness never leads, so entries that only it and the missing node hold block every election.
        if len(setup.voters) > 2 and not setup.witnesses:
            self._expect_write()

    def _audit(self) -> None:
        """Compare every value on every replica with the model."""
        self._callers.is_on = False
        self._expect("the answers to all calls", self._callers.is_idle)
        for replica in self._operator.replicas:
            self._operator.expect(f"reads at {replica.id}", partial(self._callers.read_all, replica.id))


def _is_sweeping(machine: Any) -> bool:
    """Return whether keyed objects still await migration.  Call this inside a read.

    The gauge `objects_migrating` must be 0 before a release drops the attributes that `migrate` reads.
    """
    return any(gauge.name == "objects_migrating" and gauge.value for gauge in driven(machine).state_gauges())


def _refusal(host: Host) -> str:
    """Return why a node has exited, or why it asks for different code; "" if neither is the case."""
    return host.failure or host.problems().get("code_needed", "")
