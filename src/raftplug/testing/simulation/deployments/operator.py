"""The liveness checks of a deployment, in the form of a simulated operator.

The operator waits for the group to serve, rolls out editions, and starts the edition that a stalled group asks for.  A
wait that times out raises `Stalled`.  Along the way, `audit` and `compare` read the replicas' states for the safety
checks in history.py and states.py.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftplug.base.constants import LINEARIZABLE
from raftplug.base.operations import operation_of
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
_INTERVENTIONS: Final = 30  # The most restarts with requested code before the group counts as stalled.


class Stalled(Violation):
    """The group makes no progress; a violation unless the scenario allows it."""


class Operator:
    """Drives the group, and checks that it makes progress.

    The operator acts only on what a person could see: answers, status rows and the errors of processes.  So a run
    also shows that raftplug's messages suffice to repair a group.
    """

    def __init__(self, stage: Stage, hosts: list[Host], load: Load) -> None:
        self._stage = stage
        self._hosts = hosts
        self._load = load
        self._states = States()

    @property
    def replicas(self) -> list[Host]:
        """The members that have a state machine: all but the witnesses."""
        return [host for host in self._hosts if not host.is_witness]

    def expect(self, what: str, attempt: Callable[[], object]) -> None:
        """Repeat `attempt` until it succeeds, or raise Stalled.

        No progress is promised while the network loses frames.  So after a short try, its faults are switched off
        (`quiet`), and only then does the time limit count.
        """
        stage = self._stage
        was_quiet = stage.quiet
        stage.note("expects", what)
        if not was_quiet and stage.poll(2_000, attempt):
            return
        stage.quiet = True
        is_met = stage.poll(PATIENCE_MS + self._longest_replay_ms(), attempt)
        stage.quiet = was_quiet
        if not is_met:
            raise self.stalled(what)

    def _longest_replay_ms(self) -> int:
        """Return how long a state machine without snapshots may take to replay its log, which grows without a bound.

        A job ends at each seal, so every entry may need its own.
        """
        setup = self._stage.setup
        if setup.kind is not Kind.NO_SNAPSHOTS:
            return 0
        entries: int = max(host.status().get("last", 0) for host in self._hosts)
        return entries * setup.apply_us // MS

    def stalled(self, what: str) -> Stalled:
        """Trace the state of each node, and return the error for an expectation that was not met."""
        for host in self._hosts:
            self._stage.note(host.id, host.position(), host.problems(), host.failure)
        states = "; ".join(f"{host.id}: {host.describe()}" for host in self._hosts)
        return Stalled(f"liveness: expected {what} [{states}]")

    def _succeeds(self, future: Future) -> bool:
        return self._stage.wait(TIMEOUT_MS, future.done) and future.exception(0) is None

    def serves(self) -> bool:
        """Make a client's write whose outcome depends on the edition, and return whether it succeeds."""
        return self._succeeds(self._load.write(self._load.clients[0], "amount"))

    def awaits_migration(self) -> bool:
        """Return whether calls may be waiting for a migration.

        That is so if no running voter has the code for the group's current version, and a voter reports the migration
        as waiting or failed.
        """
        editions = self._stage.editions
        voters = [host for host in self.replicas if host.node and host.id in self._stage.setup.voters]
        if not all(editions[host.edition].migrates_from(host.status()["machine_version"]) for host in voters):
            return False
        return any(host.problems().keys() & {"migration_waiting", "migration_failed"} for host in voters)

    def serves_unless_migrating(self) -> bool:
        """Like `serves`, but also return True while calls wait for a migration."""
        return self.awaits_migration() or self.serves()

    def is_ready(self, host: Host) -> bool:
        """Return whether a node answers a linearizable read, and reports that a rollout may continue.

        A node whose faulty `migrate` has failed its trial run also counts as ready, since the group must survive an
        operator who continues anyway.
        """
        needs_no_read = host.is_witness or self.awaits_migration()
        answers = host.node is not None and (needs_no_read or self._succeeds(self._load.read(host)))
        if not answers or host.node is None:  # The node may have ended during the read.
            return False
        host.failure = ""
        has_failed_trial = "in a trial" in host.problems().get("migration_failed", "")
        if has_failed_trial and not self._stage.editions[host.edition].is_failing:
            raise Violation(
                f"trial: a correct migration must pass its trial run, but {host.id} reports: "
                f"{host.problems()['migration_failed']}"
            )
        return has_failed_trial or bool(host.status()["ready"])

    def await_ready(self, *hosts: Host) -> None:
        """Wait for each of the nodes in turn to be ready."""
        for host in hosts:
            self.expect(f"{host.id} to be ready", partial(self.is_ready, host))

    def supply_code(self) -> None:
        """Restart nodes gracefully with the editions that they ask for, until the group serves."""
        choice = self._stage.random.choice
        for _ in range(_INTERVENTIONS):
            self.expect("a write or a request for code", lambda: self.serves() or any(map(Host.needs, self._hosts)))
            if self.serves():
                return
            requests = [(host, edition) for host in self._hosts for edition in host.needs()]
            if not requests:
                continue
            host, edition = choice(requests)
            if host.edition == edition or host.is_witness:  # Then the code is needed on another node.
                host = choice(self.replicas)
            self._stage.fault("code_supplied", host.id, edition)
            host.stop()
            host.start(edition)
        raise self.stalled("a write after the named code was started")

    def removes(self, host: Host) -> bool:
        """Try to remove a member from the group, and return whether that succeeds."""
        leader = next(filter(Host.leads, self._hosts), None)
        if leader is None:
            return False
        client = self._load.clients[0]
        future = Future()
        index = leader.driver().raft.configuration_index
        request = operation_of("members", ["remove", [host.id], index])
        client.loop.call(client.loop.ask, request, future, self._stage.now + TIMEOUT_MS * MS)
        client.wake()
        return self._succeeds(future)

    def roll_out(self, edition: str, stop: Callable[[Host], None] = Host.stop) -> None:
        """Install an edition on one node after another.

        A write must succeed after each restart, unless it waits for `migrate`.  In the end the replicas must converge.
        """
        self._stage.note("rolls out", edition)
        self._load.is_on = True
        for host in self._stage.random.sample(self._hosts, len(self._hosts)):
            if host.edition != edition:
                stop(host)
                host.start(edition)
                self.await_ready(host)
                self.expect("a write during the rollout", self.serves_unless_migrating)
        if self._stage.editions[edition].is_failing:
            self.expect("migration_failed", lambda: any("migration_failed" in host.problems() for host in self._hosts))
            return  # Calls wait for a correction or a rollback.
        self.expect("a write after the rollout", self.serves)
        self._load.is_on = False
        self.expect(f"the replicas to converge on {edition}", partial(self._has_converged, edition))

    def _has_converged(self, edition: str) -> bool:
        """Return whether all replicas have the same rows, index and version, and no node reports a difference."""
        states = self.audit()
        version = self._stage.editions[edition].version
        forbidden = {"diverged", "code_differs", "code_needed", "migration_failed"}
        return (
            all(rows is not None and rows == states[0] for rows in states)
            and all(host.node and forbidden.isdisjoint(host.problems()) for host in self._hosts)
            and all(replica.status()["machine_version"] == version for replica in self.replicas)
            and len({replica.driver().applied for replica in self.replicas}) == 1
        )

    def audit(self) -> list[Rows | None]:
        """Check all answers so far against each running replica.

        Return each replica's rows, or None for a replica that is down or fails the read.
        """
        history = self._load.history
        answered = len(history.answers)
        reads = {host.id: self._load.send(host, LINEARIZABLE, ["history"]) for host in self.replicas if host.node}
        rows_by_id = {id: future.result(0) for id, future in reads.items() if self._succeeds(future)}
        for id, rows in rows_by_id.items():
            history.check(id, rows, answered)
        self.compare()
        return [rows_by_id.get(host.id) for host in self.replicas]

    def compare_refusals(self) -> None:
        """Compare the replicas after calls that change nothing, and that only some editions refuse.

        Such a difference does not show in any object, but only in the results that sessions cache for retries.
        """
        self.compare()
        futures = [self._load.send(self._load.clients[1], "write", ["check", number]) for number in range(3)]
        self._stage.wait(TIMEOUT_MS, lambda: all(future.done() for future in futures))
        self.compare()

    def compare(self) -> None:
        """Read the whole state of each running replica, and compare those at equal indexes.

        A plain state machine has only its rows, which `audit` checks.
        """
        kind = self._stage.setup.kind
        if not kind.is_class:
            return

        def read(host: Host, machine: Any) -> tuple[Any, ...]:
            applier = host.driver().applier
            return host.id, host.edition, applier.applied, states_of(machine, kind is Kind.KEYED, applier.sessions)

        futures = [host.ask(LINEARIZABLE, partial(read, host)) for host in self.replicas if host.node]
        for future in futures:
            if self._succeeds(future):
                self._states.add(*future.result(0))
            elif future.done():
                error = future.exception(0)
                if isinstance(error, QueryFailed) and not self._stage.editions.explains(error):
                    raise Violation(
                        f"unexpected error: no edition explains why reading the whole state failed: {error}"
                    )
