"""The faults of the scenario "auto-skip": writes that make the state machine fail, on all replicas or only on some.

Every node has the setting `auto_skip`.  A FRAGILE write changes the state, and then raises MemoryError on the replicas
that the fault has chosen.  The invariant is that no acknowledged write is skipped.  It is checked directly, since the
history can be checked only while the group serves.

The group may stall, because `auto_skip` gives up wherever a skip could be unsafe.  The script then removes the cause of
the failure.  Only a write that fails everywhere, without any other fault, must be skipped without such help.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from raftplug.core import Future
from raftplug.testing.simulation.deployments.editions import FRAGILE
from raftplug.testing.simulation.deployments.host import TIMEOUT_MS, Host
from raftplug.testing.simulation.deployments.load import Client, Load
from raftplug.testing.simulation.deployments.operator import Operator
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.report import Violation

POISON_FAULTS: Final = {
    "poison_all": "a write fails on every replica",
    "poison_some": "a write always fails on some replicas",
    "poison_once": "a write fails once on some or all replicas",
    "poison_power": "only the leader executes and acknowledges a write; it loses power, then fails to replay the write",
    "poison_disk": "only the leader executes and acknowledges a write, and rejoins with an empty disk",
    "poison_removal": "only the leader executes and acknowledges a write, while its own removal is uncommitted",
}
_ALWAYS: Final = math.inf
_UNAIDED_MS: Final = 4_000  # How long the group is left alone with a poison write.


class Poison:
    """Injects `POISON_FAULTS`, one write at a time.

    Args:
        end: ends a process in any way that the scenario allows.
        may_lose_disk: returns whether every node knows the voters' directories, so that one of them may be lost.
    """

    def __init__(
        self,
        stage: Stage,
        hosts: list[Host],
        load: Load,
        operator: Operator,
        end: Callable[[Host], None],
        may_lose_disk: Callable[[], bool],
    ) -> None:
        self._stage = stage
        self._hosts = hosts
        self._load = load
        self._operator = operator
        self._end = end
        self._may_lose_disk = may_lose_disk
        self._future = Future()  # The result of the current write.
        self._token = 0
        self._index = 0  # The log index of that write, once a replica has failed at it.
        self._failures: dict[str, float] = {}  # How often each replica will still fail at that write.

    def inject(self, name: str) -> None:
        """Inject a fault into a healthy group, and return once the group is healthy again."""
        self._operator.await_ready(*self._hosts)
        leader = next(filter(Host.leads, self._hosts), None)
        if leader is None:
            return
        for host in self._hosts:
            host.fails_at = partial(self._fails, host)
        getattr(self, f"_{name}")(leader)
        self._recover()

    def _fails(self, host: Host, token: int) -> bool:
        """Return whether the state machine on `host` fails at the write with this token, which it is executing."""
        if token != self._token or self._failures.get(host.id, 0) <= 0:
            return False
        self._failures[host.id] -= 1
        first, last = host.driver().applier.running() or (0, 0)
        if first == last:
            self._index = self._index or first
        return True

    def _write(self, caller: Host | Client, failures: Callable[[Host], float]) -> None:
        self._failures = {host.id: failures(host) for host in self._hosts}
        self._index = 0
        self._future = self._load.write(caller, FRAGILE)
        self._token = self._load.last_token

    def _is_acknowledged(self) -> bool:
        return self._future.done() and self._future.exception(0) is None

    def _is_skipped(self) -> bool:
        """Return whether a replica has skipped the current write.  Raise Violation if the write was acknowledged."""
        skippers = [host.id for host in self._hosts if host.node and self._index in host.driver().replay.record.skipped]
        if skippers and self._is_acknowledged():
            raise Violation(
                f"no acknowledged write is skipped: {skippers[0]} skipped entry {self._index}, "
                f"although write {self._token} returned {self._future.result(0)}"
            )
        return bool(skippers)

    def _is_healthy(self) -> bool:
        self._is_skipped()
        return self._operator.serves() and all(map(self._operator.is_ready, self._hosts))

    def _recover(self) -> None:
        """Leave the group alone for a while.  Then remove the cause of the failure, and have one voter execute it."""
        stage = self._stage
        stage.wait(300)
        self._load.is_on = False  # More calls would only make a pause costly to simulate.
        stage.poll(_UNAIDED_MS, self._is_healthy)
        self._is_skipped()
        self._failures = {}
        if not stage.poll(TIMEOUT_MS, self._is_healthy):
            # Every voter may be holding at the entry.  One without a mark executes it, as a new member would.
            host = next(host for host in self._operator.replicas if host.id in stage.setup.voters)
            stage.note(host.id, "loses its marks")
            host.kill()
            host.file.replace(b"", durably=True)
            host.start()
        self._operator.expect("the group to get past the poison write", self._is_healthy)
        self._is_skipped()
        self._operator.audit()
        self._load.is_on = True

    # -- the faults ----------------------------------------------------------------------------------------------------

    def _poison_all(self, leader: Host) -> None:
        self._stage.fault("poison_all", leader.id)
        must_skip = all(map(_can_mark, self._operator.replicas))
        self._write(self._caller(leader), lambda _: _ALWAYS)
        if not self._interfere() and must_skip and self._stage.wait(TIMEOUT_MS, lambda: self._index):
            self._operator.expect("the poison write to be skipped", self._is_skipped)

    def _poison_some(self, leader: Host) -> None:
        self._stage.fault("poison_some", leader.id)
        self._write(self._caller(leader), lambda _: self._stage.random.choice((0, _ALWAYS, _ALWAYS)))
        self._interfere()

    def _poison_once(self, leader: Host) -> None:
        self._stage.fault("poison_once", leader.id)
        self._write(self._caller(leader), lambda _: self._stage.random.choice((0, 1, 1)))
        self._interfere()

    def _poison_power(self, leader: Host) -> None:
        self._stage.fault("poison_power", leader.id)
        self._acknowledge_alone(leader)
        leader.lose_power()
        leader.start()

    def _poison_disk(self, leader: Host) -> None:
        if self._can_spare_voter():
            self._stage.fault("poison_disk", leader.id)
            self._acknowledge_alone(leader)
            leader.kill()
            leader.new_disk(joins=True)
            leader.start()

    def _poison_removal(self, leader: Host) -> None:
        if not self._can_spare_voter():
            return
        stage = self._stage
        stage.fault("poison_removal", leader.id)
        raft = leader.driver().raft
        leader.may_be_removed = True
        leader.driver().leadership.needs_directory = False  # Accept the write, as a leader without `auto_skip` would.
        self._operator.request_removal(leader)
        if stage.wait(TIMEOUT_MS, lambda: leader.id not in raft.configuration.members()) and leader.node:
            self._acknowledge_alone(leader)
        leader.kill()
        self._hosts.remove(leader)
        self._operator.expect(f"the removal of {leader.id}", partial(self._is_removed, leader))

    def _is_removed(self, host: Host) -> bool:
        """Return whether a member's removal is in a leader's log.  If it is not, request the removal again."""
        for leader in filter(Host.leads, self._hosts):
            return host.id not in leader.driver().raft.configuration.members() or self._operator.removes(host)
        return False

    def _caller(self, leader: Host) -> Host | Client:
        callers: list[Host | Client] = [leader, *self._load.clients]
        return self._stage.random.choice(callers)

    def _acknowledge_alone(self, leader: Host) -> None:
        """Run until the leader has answered a write at which the others fail.  From then on, it would fail too."""
        self._write(leader, lambda host: 0 if host is leader else _ALWAYS)
        self._stage.wait(TIMEOUT_MS, self._future.done)
        self._failures[leader.id] = _ALWAYS

    def _interfere(self) -> bool:
        """Perhaps end and restart some nodes while the group deals with the write.  Return whether that happened."""
        chance = self._stage.random
        count = chance.choice((0, 0, 1, 1, len(self._hosts)))
        for host in chance.sample(self._hosts, count):
            self._stage.wait(chance.choice((0, 3, 20, 100, 400)))
            self._end(host)
            self._stage.wait(chance.choice((0, 50, 900)))
            host.start()
        return count > 0

    def _can_spare_voter(self) -> bool:
        setup = self._stage.setup
        voters = [host for host in self._hosts if host.id in setup.voters]
        return len(voters) >= 3 and not setup.witnesses and self._may_lose_disk()


def _can_mark(host: Host) -> bool:
    """Return whether a replica meets the conditions of `auto_skip`, and executes new entries without being leader."""
    if host.node is None:
        return False
    driver = host.driver()
    record = driver.replay.record
    is_equipped = (
        record.is_complete and driver.snapshots.current is not None and driver.agreement.verifier.trail.is_granted
    )
    return bool(is_equipped and not driver.raft.configuration.departed)
