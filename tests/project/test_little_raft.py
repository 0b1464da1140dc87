"""Tests the little_raft-compatible API with little_raft's two scenarios, its transition states and its calculator.

Groups of three run on a virtual clock; the tests of a single replica use real time and real queues.
"""

from __future__ import annotations

import queue
import random
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import pytest

from raftplug import Cluster, Replica, Snapshot, StateMachine, TransitionAbandonedReason, TransitionState, Types
from raftplug.base.ids import names_digest
from raftplug.errors import WrongDirectory
from raftplug.replica import little_raft
from raftplug.storage.records import MemoryStorage
from raftplug.testing.clock import VirtualClock

NOOP = {"delta": 0, "id": 0}


class Calculator(StateMachine):
    """little_raft's example machine: adds deltas, and records the states that each transition id passes through."""

    def __init__(self) -> None:
        self.value = 0
        self.states: list[tuple[Any, Any]] = []
        self.pending: list[Any] = []
        self.changed = threading.Condition()

    def apply_transition(self, transition: Any) -> int:
        with self.changed:
            self.value += transition["delta"]
            self.changed.notify_all()
        return self.value

    def get_id(self, transition: Any) -> Any:
        return transition["id"]

    def register_transition_state(self, transition_id: Any, state: Any) -> None:
        with self.changed:
            self.states.append((transition_id, state))
            self.changed.notify_all()

    def get_pending_transitions(self) -> list[Any]:
        pending, self.pending = self.pending, []
        return pending

    def create_snapshot(self, last_included_index: int, last_included_term: int) -> Snapshot:
        return Snapshot(last_included_index, last_included_term, self.value)

    def set_snapshot(self, snapshot: Snapshot) -> None:
        with self.changed:
            self.value = snapshot.data
            self.changed.notify_all()

    def in_state(self, state: Any) -> list[Any]:
        return [identity for identity, seen in self.states if seen == state]

    def wait_for(self, condition: Callable[[], bool], what: str) -> None:
        with self.changed:
            assert self.changed.wait_for(condition, timeout=30), f"not within 30 s: {what}"


class VirtualCalculator(Calculator):
    def __init__(self, clock):
        super().__init__()
        self.clock = clock

    def wait_for(self, condition, what):
        assert self.clock.wait(condition, 30), f"not within 30 virtual seconds: {what}"


class VirtualQueue(queue.SimpleQueue):
    def __init__(self, clock):
        self.clock = clock

    def get(self, timeout=None):
        self.clock.wait(self.qsize, timeout)
        return self.get_nowait()


class Network:
    """The replicas' inboxes and wake-up queues.  Messages may be dropped and reordered."""

    def __init__(self, ids: list[int], drop: float = 0.0, shuffle: bool = False) -> None:
        self.lock = threading.Lock()
        self.inboxes: dict[int, list[bytes]] = {i: [] for i in ids}
        self.wake_ups: dict[int, queue.SimpleQueue[Any]] = {i: queue.SimpleQueue() for i in ids}
        self.cut: set[int] = set()
        self.random = random.Random(7)
        self.drop = drop
        self.shuffle = shuffle
        self.halted = threading.Event()


class Link(Cluster):
    def __init__(self, own_id: int, network: Network) -> None:
        self.own_id = own_id
        self.network = network
        self.leaders: list[Any] = []

    def send_message(self, to_id: Any, message: bytes) -> None:
        network = self.network
        with network.lock:
            if {self.own_id, to_id} & network.cut or network.random.random() < network.drop:
                return
            network.inboxes[to_id].append(message)
        network.wake_ups[to_id].put(None)

    def receive_messages(self) -> list[bytes]:
        network = self.network
        with network.lock:
            messages, network.inboxes[self.own_id] = network.inboxes[self.own_id], []
            if network.shuffle:
                network.random.shuffle(messages)
        return messages

    def halt(self) -> bool:
        return self.network.halted.is_set()

    def register_leader(self, leader_id: Any) -> None:
        self.leaders.append(leader_id)


class Group:
    """Three replicas in threads."""

    def __init__(self, core: Any, network: Network, clock: VirtualClock) -> None:
        ids = list(network.inboxes)
        self.network, self.clock = network, clock
        network.wake_ups = {i: VirtualQueue(clock) for i in ids}
        self.machines = {i: VirtualCalculator(clock) for i in ids}
        self.links = {i: Link(i, network) for i in ids}
        self.transitions: dict[int, queue.SimpleQueue[Any]] = {i: queue.SimpleQueue() for i in ids}
        self.replicas = {
            i: Replica(
                id=i,
                peer_ids=[peer for peer in ids if peer != i],
                cluster=self.links[i],
                state_machine=self.machines[i],
                snapshot_delta=1,
                noop_transition=NOOP,
                heartbeat_timeout=0.05,
                election_timeout_range=(0.25, 0.45),
                core=core,
            )
            for i in ids
        }
        self.threads = [
            clock.start("replica", self.replicas[i].start, network.wake_ups[i], self.transitions[i]) for i in ids
        ]

    def submit(self, replica: int, transition: Any) -> None:
        self.machines[replica].pending.append(transition)
        self.transitions[replica].put(None)

    def leader(self) -> int:
        """The replica that leads, once there is one that has committed its no-op."""
        for _ in range(3_000):
            for i, machine in self.machines.items():
                if (
                    self.replicas[i].is_leader
                    and i not in self.network.cut
                    and machine.in_state(TransitionState.Committed)
                ):
                    return i
            self.clock.sleep(0.01)
        raise AssertionError("no leader within 30 virtual seconds")

    def stop(self) -> None:
        self.network.halted.set()
        for thread in self.threads:
            thread.join(30)
        assert not any(thread.is_alive() for thread in self.threads)


@pytest.fixture
def start(core: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Group]]:
    groups: list[Group] = []

    def start_group(**network: Any) -> Group:
        group = Group(core, Network([0, 1, 2], **network), clock)
        groups.append(group)
        return group

    with VirtualClock() as clock:
        monkeypatch.setattr(little_raft, "_now", clock.now_us)
        # A replica's nonce seeds its election timeouts.
        monkeypatch.setattr(little_raft, "secrets", SimpleNamespace(randbits=random.Random(1).getrandbits))
        yield start_group
        for group in groups:
            group.stop()


OPERATIONS = [(1, 5, 5), (2, -51, -46), (3, -511, -557), (4, 3, -554)]


@pytest.mark.slow_cases
def test_on_a_stable_network_every_replica_applies_each_transition_once_in_order(start: Callable[..., Group]) -> None:
    group = start()
    leader = group.leader()
    for identity, delta, total in OPERATIONS:
        group.submit(leader, {"delta": delta, "id": identity})
        for machine in group.machines.values():
            machine.wait_for(lambda m=machine, t=total: m.value == t, f"the sum {total}")  # type: ignore[misc]
    group.stop()
    for machine in group.machines.values():
        assert machine.in_state(TransitionState.Applied) == [0, 1, 2, 3, 4]
    assert group.machines[leader].in_state(TransitionState.Queued) == [1, 2, 3, 4]
    assert group.machines[leader].in_state(TransitionState.Committed) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("is_leader_cut_off", [False, True])
def test_replica_restarted_without_storage_is_refused_by_each_replica_that_knew_it(
    start: Callable[..., Group], core: Any, is_leader_cut_off: bool, caplog: pytest.LogCaptureFixture
) -> None:
    group = start()
    leader = group.leader()
    restarted, other = sorted(group.replicas.keys() - {leader})
    group.submit(leader, {"delta": 5, "id": 1})
    group.machines[restarted].wait_for(lambda: group.machines[restarted].value == 5, "the sum 5")
    group.links[restarted].halt = lambda: True
    group.clock.sleep(0.2)
    if is_leader_cut_off:
        group.network.cut.add(leader)

    machine, link, wake_ups = Calculator(), Link(restarted, group.network), group.network.wake_ups[restarted]
    deadline_us = group.clock.now_us() + 5_000_000
    link.halt = lambda: group.clock.now_us() > deadline_us
    replica = Replica(restarted, [leader, other], link, machine, 1, NOOP, 0.05, (0.25, 0.45), core=core)
    with pytest.raises(WrongDirectory, match=f"{restarted} was restarted without its storage"):
        replica.start(wake_ups, wake_ups)
    assert f"replica {other} refuses replica {restarted}" in caplog.text or not is_leader_cut_off

    group.network.cut.clear()
    group.clock.sleep(2)
    group.submit(group.leader(), {"delta": 1, "id": 2})
    group.machines[other].wait_for(lambda: group.machines[other].value == 6, "the sum 6")


def test_followers_that_exchange_no_raft_messages_get_to_know_each_other(start: Callable[..., Group]) -> None:
    group = start(drop=0.3)
    group.clock.sleep(2)
    for replica in group.replicas.values():
        assert None not in replica._acquaintances._storage_ids.values()


def test_on_a_lossy_shuffled_network_every_replica_reaches_the_same_sums(start: Callable[..., Group]) -> None:
    group = start(drop=0.25, shuffle=True)
    done = 0
    for identity, delta, total in OPERATIONS:
        # Leaders may change on such a network: submit until somebody has applied it, each attempt under the same id.
        while not any(machine.value == total for machine in group.machines.values()):
            leader = group.leader()
            group.submit(leader, {"delta": delta, "id": identity})
            machine = group.machines[leader]
            machine.wait_for(
                lambda m=machine, i=identity: any(  # type: ignore[misc]
                    seen == i and state != TransitionState.Queued and state != TransitionState.Committed
                    for seen, state in m.states[:]
                ),
                f"an outcome of transition {identity}",
            )
        done += 1
        for machine in group.machines.values():
            machine.wait_for(lambda m=machine, t=total: m.value == t, f"the sum {total}")  # type: ignore[misc]
    assert done == 4


def test_a_transition_handed_to_a_follower_is_abandoned_as_not_leader(start: Callable[..., Group]) -> None:
    group = start()
    leader = group.leader()
    follower = next(i for i in group.machines if i != leader)
    group.submit(follower, {"delta": 9, "id": 77})
    machine = group.machines[follower]
    abandoned = TransitionState.Abandoned(TransitionAbandonedReason.NotLeader)
    machine.wait_for(lambda: machine.in_state(abandoned) == [77], "Abandoned(NotLeader)")
    assert all(m.value == 0 for m in group.machines.values())


def test_an_overwritten_transition_is_abandoned_as_conflict_with_leader(start: Callable[..., Group]) -> None:
    group = start()
    old = group.leader()
    with group.network.lock:
        group.network.cut.add(old)
    group.submit(old, {"delta": 1000, "id": 88})
    machine = group.machines[old]
    machine.wait_for(lambda: machine.in_state(TransitionState.Queued) == [88], "Queued")
    new = group.leader()
    group.submit(new, {"delta": 5, "id": 1})
    group.machines[new].wait_for(lambda: group.machines[new].value == 5, "the new leader's transition")
    with group.network.lock:
        group.network.cut.clear()
    abandoned = TransitionState.Abandoned(TransitionAbandonedReason.ConflictWithLeader)
    machine.wait_for(lambda: machine.in_state(abandoned) == [88], "Abandoned(ConflictWithLeader)")
    for each in group.machines.values():
        each.wait_for(lambda m=each: m.value == 5, "the same sum everywhere")  # type: ignore[misc]
        assert 88 not in each.in_state(TransitionState.Applied)


def test_register_leader_is_called_only_when_the_leader_changes(start: Callable[..., Group]) -> None:
    group = start()
    leader = group.leader()
    group.submit(leader, {"delta": 5, "id": 1})
    for machine in group.machines.values():
        machine.wait_for(lambda m=machine: m.value == 5, "the sum 5")  # type: ignore[misc]
    for link in group.links.values():
        assert link.leaders[-1] == leader
        assert all(a != b for a, b in zip(link.leaders, link.leaders[1:], strict=False))


def test_one_object_may_be_both_state_machine_and_cluster(core: Any) -> None:
    class Both(Calculator, Link):
        def __init__(self, network: Network) -> None:
            Calculator.__init__(self)
            Link.__init__(self, 0, network)

    network = Network([0])
    both = Both(network)
    replica = Replica(0, [], both, both, 1, NOOP, 0.05, (0.1, 0.2), core=core)
    wake_ups: queue.SimpleQueue[Any] = queue.SimpleQueue()
    thread = threading.Thread(target=replica.start, args=(wake_ups, wake_ups))
    thread.start()
    both.pending.append({"delta": 3, "id": 1})
    wake_ups.put(None)
    try:
        both.wait_for(lambda: 1 in both.in_state(TransitionState.Applied) or _resubmit(both, wake_ups), "applied")
    finally:
        network.halted.set()
        thread.join(30)
    assert both.value == 3


def test_replica_restarted_on_the_same_storage_recovers_its_applied_state(core: Any) -> None:
    storage = MemoryStorage(0, cluster=names_digest("replica", [0]))

    def run(submit: bool) -> Calculator:
        network, machine = Network([0]), Calculator()
        link = Link(0, network)
        replica = Replica(0, [], link, machine, 0, NOOP, 0.05, (0.1, 0.2), storage=storage, core=core)
        wake_ups: queue.SimpleQueue[Any] = queue.SimpleQueue()
        thread = threading.Thread(target=replica.start, args=(wake_ups, wake_ups))
        thread.start()
        if submit:
            machine.pending.append({"delta": 3, "id": 1})
            wake_ups.put(None)
        try:
            machine.wait_for(lambda: machine.value == 3 or (submit and _resubmit(machine, wake_ups)), "the sum 3")
        finally:
            network.halted.set()
            thread.join(30)
        return machine

    assert run(submit=True).in_state(TransitionState.Queued) == [1]
    assert run(submit=False).in_state(TransitionState.Queued) == []


@dataclass(frozen=True)
class Payment:
    id: int
    amounts: tuple[Decimal, ...]


class Till(StateMachine):
    types = Types(Payment)

    def __init__(self) -> None:
        self.pending: list[Any] = []
        self.applied: list[Any] = []
        self.applied_ids: list[Any] = []

    def apply_transition(self, transition: Payment) -> None:
        self.applied.append(transition)

    def get_id(self, transition: Payment) -> int:
        return transition.id

    def register_transition_state(self, transition_id: Any, state: Any) -> None:
        if state == TransitionState.Applied:
            self.applied_ids.append(transition_id)

    def get_pending_transitions(self) -> list[Any]:
        if not self.applied:  # The replica is the leader once the no-op is applied.
            return []
        pending, self.pending = self.pending, []
        return pending


@pytest.mark.parametrize("is_encoded", [False, True])
def test_transitions_and_the_noop_have_the_types_that_the_machine_declares(core: Any, caplog: Any, is_encoded) -> None:
    till, noop, payment = Till(), Payment(0, ()), Payment(1, (Decimal("9.90"),))
    till.pending = [object(), Till.types.encode(payment) if is_encoded else payment]
    link = Link(0, Network([0]))
    link.halt = lambda: 1 in till.applied_ids
    wake_ups: queue.SimpleQueue[Any] = queue.SimpleQueue()
    Replica(0, [], link, till, 0, noop, 0.05, (0.1, 0.2), core=core).start(wake_ups, wake_ups)
    assert till.applied == [noop, payment]
    assert till.applied_ids == [0, 1]
    assert "a pending transition was not proposed" in caplog.text


def _resubmit(both: Calculator, wake_ups: queue.SimpleQueue[Any]) -> bool:
    """Submit the transition again if the replica abandoned it because it was not yet the leader."""
    refused = TransitionState.Abandoned(TransitionAbandonedReason.NotLeader)
    if both.in_state(refused) and not both.pending and not both.in_state(TransitionState.Queued):
        both.states.clear()
        both.pending.append({"delta": 3, "id": 1})
        wake_ups.put(None)
    return False
