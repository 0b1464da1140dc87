"""The scenario "edits": deploys generated edits of a class in each way that the manual allows.

Each round edits the current edition, and begins to deploy it: on one node (a *canary*), on all nodes together, or while
a member is down or removed.  Then it completes the rollout, corrects the edit, or rolls it back.  All of that is
allowed, so the group must keep serving without an operator's help.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftplug.testing.simulation.deployments.faults import Faults
from raftplug.testing.simulation.deployments.host import Host
from raftplug.testing.simulation.deployments.load import Load
from raftplug.testing.simulation.deployments.operator import Operator
from raftplug.testing.simulation.deployments.stage import Stage

_ROUNDS: Final = 3


class Rollouts:
    """Runs the scenario's rounds.  Before and after each round, all nodes run a single edition."""

    def __init__(self, stage: Stage, hosts: list[Host], load: Load, operator: Operator, faults: Faults) -> None:
        self._stage = stage
        self._hosts = hosts
        self._load = load
        self._operator = operator
        self._faults = faults
        self._editions = stage.editions
        self._choice = stage.random.choice

    def play(self) -> None:
        """Play all rounds."""
        beginnings: list[Callable[[str], None]] = [
            *[self._canary] * 3,
            self._at_once,
            self._away,
            self._stop_unsealed,
            self._remove_member,
        ]
        self._load.create_objects()
        for _ in range(_ROUNDS):
            before = self._hosts[0].edition
            edited = self._editions.edit(before)
            begin = self._choice(beginnings)
            begin(edited)
            self._finish(before, edited)

    def _finish(self, before: str, edited: str) -> None:
        """Bring all nodes to one edition: the edited one, a correction of it, or the previous one."""
        ending = self._choice(self._allowed_endings(before, edited))
        if ending == "rollout":
            edition = edited
        elif ending == "rollback":
            edition = before
        else:
            edition = self._editions.correct(edited)
        self._stage.fault(ending, edition)
        for host in self._hosts:
            if host.edition not in (before, edition):  # First the canaries, so that at most two editions run.
                self._restart(host, edition)
        self._operator.roll_out(edition, self._stop)

    def _allowed_endings(self, before: str, edited: str) -> list[str]:
        draft = self._editions[edited]
        is_everywhere = all(replica.edition == edited for replica in self._operator.replicas)
        raises_version = draft.version > self._editions[before].version and not draft.is_failing
        endings = ["correction"]
        if not (is_everywhere and raises_version):  # Once a new version has taken effect, the old code cannot return.
            endings.append("rollback")
        if not draft.is_failing:
            endings.append("rollout")
        return endings

    def _stop(self, host: Host) -> None:
        """Compare the replicas, then stop a node gracefully, perhaps while calls are in flight."""
        self._operator.compare()
        self._load.burst(self._choice((0, 4)))
        self._stage.wait(self._choice((0, 2, 20)))
        host.stop()

    def _restart(self, host: Host, edition: str) -> None:
        self._stop(host)
        host.start(edition)
        self._operator.await_ready(host)
        self._operator.expect("a write during the rollout", self._operator.serves_unless_migrating)

    def _canary(self, edition: str) -> None:
        """Deploy the edition to one node, which may become the leader.  Then sometimes crash a random node."""
        host = self._choice(self._operator.replicas)
        self._stage.fault("canary", host.id, edition)
        self._restart(host, edition)
        self._operator.compare_refusals()
        self._load.burst(6)
        self._stage.wait(self._choice((20, 20, 700)))
        if self._choice((False, False, True)):
            host = self._choice(self._hosts)
            self._stage.fault("kill", host.id, host.position())
            host.kill()
            host.start()
            self._operator.await_ready(host)

    def _at_once(self, edition: str, away: Host | None = None) -> None:
        """Stop all nodes except `away` gracefully under load, then start them with the edition."""
        hosts = [host for host in self._stage.random.sample(self._hosts, len(self._hosts)) if host is not away]
        for host in hosts:
            self._load.burst(4)
            self._stage.wait(self._choice((0, 2, 20)))
            host.stop()
        self._start(hosts, edition)

    def _start(self, hosts: list[Host], edition: str) -> None:
        for host in hosts:
            host.start(edition)
        self._operator.expect("a write after clean stops", self._operator.serves_unless_migrating)
        self._operator.await_ready(*hosts)

    def _away(self, edition: str) -> None:
        """Stop one member gracefully, and restart it only after the others serve with the edition."""
        host = self._faults.spare()
        if host is None:
            self._at_once(edition)
            return
        self._stage.fault("away", host.id)
        self._stop(host)
        self._operator.expect("a write without a member", self._operator.serves)
        self._at_once(edition, away=host)
        self._start([host], edition)

    def _stop_unsealed(self, edition: str) -> None:
        """Deploy a canary, then restart all nodes before the seal (checksum) of the leader's outcomes is committed."""
        self._canary(edition)
        leader = next(filter(Host.leads, self._hosts), self._hosts[0])
        if self._faults.stop_before_seal(leader):
            self._start(self._hosts, edition)

    def _remove_member(self, edition: str) -> None:
        """Deploy a canary, then stop a member and remove it from the group."""
        self._canary(edition)
        host = self._faults.spare()
        if host is not None:
            self._stop(host)
            self._faults.dismiss(host)
