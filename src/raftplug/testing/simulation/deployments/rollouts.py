"""Deploys generated edits in the ways that the manual allows.  The group must serve without an operator."""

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
    """Each round begins and ends with one edition on all nodes."""

    def __init__(self, stage: Stage, hosts: list[Host], load: Load, operator: Operator, faults: Faults) -> None:
        self._stage, self._hosts, self._load, self._operator, self._faults = stage, hosts, load, operator, faults
        self._editions, self._choice = stage.editions, stage.random.choice

    def play(self) -> None:
        """Play all rounds."""
        ways: list[Callable[[str], None]] = [self._canary, self._canary, self._canary, self._at_once, self._away]
        ways += [self._unsealed, self._removing]
        self._load.create_objects()
        for _ in range(_ROUNDS):
            before = self._hosts[0].edition
            edition = self._editions.edit(before)
            self._choice(ways)(edition)
            draft = self._editions[edition]
            is_everywhere = all(each.edition == edition for each in self._operator.replicas)
            is_final = is_everywhere and draft.version > self._editions[before].version and not draft.is_failing
            end = self._choice(["correction", *["rollback"] * (not is_final), *["rollout"] * (not draft.is_failing)])
            if end != "rollout":
                edition = before if end == "rollback" else self._editions.correct(edition)
            self._stage.fault(end, edition)
            for host in self._hosts:
                if host.edition not in (before, edition):  # First the canaries, so that at most two editions run.
                    self._restart(host, edition)
            self._operator.roll_out(edition, self._stop)

    def _stop(self, host: Host) -> None:
        self._operator.compare()
        self._load.burst(self._choice((0, 4)))
        self._stage.wait(self._choice((0, 2, 20)))
        host.stop()

    def _restart(self, host: Host, edition: str) -> None:
        self._stop(host)
        host.start(edition)
        self._operator.await_ready(host)
        self._operator.expect("a write during the rollout", self._operator.serves)

    def _canary(self, edition: str) -> None:
        """One node gets the edition, and may lead.  Any node may crash meanwhile."""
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
        hosts = [each for each in self._stage.random.sample(self._hosts, len(self._hosts)) if each is not away]
        for host in hosts:
            self._load.burst(4)
            self._stage.wait(self._choice((0, 2, 20)))
            host.stop()
        self._start(hosts, edition)

    def _start(self, hosts: list[Host], edition: str) -> None:
        for host in hosts:
            host.start(edition)
        self._operator.expect("a write after clean stops", self._operator.serves)
        self._operator.await_ready(*hosts)

    def _away(self, edition: str) -> None:
        """A member stops cleanly, and returns only after the others serve with the edition."""
        if (host := self._faults.spare()) is None:
            return self._at_once(edition)
        self._stage.fault("away", host.id)
        self._stop(host)
        self._operator.expect("a write without a member", self._operator.serves)
        self._at_once(edition, host)
        return self._start([host], edition)

    def _unsealed(self, edition: str) -> None:
        self._canary(edition)
        if self._faults.stop_before_seal(next(filter(Host.leads, self._hosts), self._hosts[0])):
            self._start(self._hosts, edition)

    def _removing(self, edition: str) -> None:
        self._canary(edition)
        if (host := self._faults.spare()) is not None:
            self._stop(host)
            self._faults.dismiss(host)
