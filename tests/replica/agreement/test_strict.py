"""Tests that by default a caller of an application's code sees an outcome only after its seal is committed."""

import pytest

from raftplug import Replicated, replicated, unchecked
from raftplug.base.constants import SEAL
from raftplug.errors import Diverged
from raftplug.replica.agreement.entries import Act
from support.fleet import Bank, Digested, Fleet
from support.world import IDS, World


class Stable(Bank):
    stable_transitions = True


class WithParts(Bank):
    """Like SQL: it is stable until a deposit of 13 makes it use a part that has no value."""

    stable_transitions = True

    def __init__(self):
        super().__init__("")
        self.code_parts, self.used_parts = {"math": "1"}, set()

    def apply_transition(self, amount):
        self.used_parts.add("functions" if amount == 13 else "math")
        return super().apply_transition(amount)


DEVIATIONS = []


@unchecked
def step():
    return 1 + (DEVIATIONS.pop() if DEVIATIONS else 0)


class Counted(Replicated):
    value: int = 0

    @replicated
    def add(self):
        self.value += step()
        return self.value


def value_on(world, id):
    return world.driver(id).applier.machine.subject.value


def is_sealed(fleet):
    """Return whether a committed seal covers every write that the leader has executed."""
    trail = fleet.driver(fleet.elect()).agreement.verifier.trail
    return trail.verified >= trail.changed


def test_application_code_gets_no_grant_by_default(core):
    world = World(core, is_strict=True)
    world.result(world.propose(world.elect(), {"add": 1}))
    assert is_sealed(world) and Act.GRANT not in Fleet.acts(world)


def test_machine_with_stable_transitions_answers_after_one_commit(core):
    fleet = Fleet(core, lambda: Stable(""), is_strict=True)
    fleet.add(1)
    assert fleet.acts() == [Act.GRANT]


def test_stable_machine_waits_for_seals_from_the_first_use_of_a_part_without_a_value(core):
    fleet = Fleet(core, WithParts, is_strict=True)
    fleet.add(1)
    fleet.run(500)
    fleet.add(1)
    assert not is_sealed(fleet)
    for amount in (13, 1):
        fleet.add(amount)
        assert is_sealed(fleet)


@pytest.mark.parametrize("machine", [Bank, Digested])
def test_failover_to_hosts_that_compute_another_outcome_does_not_undo_an_acknowledged_write(core, machine):
    fleet = Fleet(core, machine, is_strict=True)
    fleet.add(1)
    fleet.machines[fleet.first].rate = 2  # The fingerprint is the same.
    assert fleet.add(5) == 11
    fleet.cut.add(fleet.first)
    fleet.run(5_000)
    with pytest.raises(Diverged, match="needs the code"):
        fleet.result(fleet.read(fleet.followers[0]))
    fleet.cut.clear()
    fleet.run(5_000)
    assert fleet.values() == [11, 11, 11]


def test_results_that_vary_stop_no_replica_if_the_digests_are_equal(core):
    fleet = Fleet(core, Digested, is_strict=True)
    for id in IDS:
        fleet.machines[id].shows = lambda value, id=id: id
    fleet.add(5)
    fleet.cut.add(fleet.first)
    fleet.run(3_000)
    assert [fleet.result(fleet.read(id)) for id in fleet.followers] == [5, 5]


def test_new_leader_does_not_wait_for_a_report_from_the_failed_one(core):
    fleet = Fleet(core, is_strict=True)
    fleet.add(1)
    fleet.driver(fleet.first).tap(sent=lambda send: lambda *item: None)  # Its node still sends heartbeats.
    fleet.raft(fleet.first).resign()
    fleet.until(lambda: fleet.leader() in fleet.followers)
    elected = fleet.now
    assert fleet.add(1, at=fleet.leader()) == 2
    assert fleet.now - elected < 1000 * fleet.settings.heartbeat_ms


def test_steady_writes_run_no_housekeeping_on_any_replica(core, monkeypatch):
    world = World(core, machine=Counted, is_strict=True)
    leader = world.elect()
    world.result(world.propose(leader, ["add"]))
    world.run(150)
    world.result(world.propose(leader, ["add"]))
    turns = []
    for id in IDS:
        agreement = world.driver(id).agreement
        monkeypatch.setattr(agreement, "turn", lambda now, turn=agreement.turn: (turns.append(now), turn(now)))
    seals = world.count(leader, SEAL)
    for _ in range(50):
        world.result(world.propose(leader, ["add"]))
    assert world.count(leader, SEAL) - seals == 50
    assert len(turns) < 15
    world.run(50)
    assert [value_on(world, id) for id in IDS] == [52] * 3


@pytest.mark.parametrize("runs_ahead", [False, True])
@pytest.mark.parametrize("delay_ms", range(4))
def test_write_that_is_logged_before_the_seal_of_another_is_answered_without_waiting_for_a_timer(
    core, delay_ms, runs_ahead, monkeypatch
):
    monkeypatch.setattr("raftplug.replica.agreement.verifier.Verifier.allows_ahead", lambda _: runs_ahead)
    world = World(core, machine=Counted, is_strict=True)
    leader = world.elect()
    world.result(world.propose(leader, ["add"]))
    for _ in range(3):
        world.run(150)
        first = world.propose(leader, ["add"])
        world.run(delay_ms)
        second = world.propose(leader, ["add"])
        world.until(second.done, milliseconds=10)
        assert second.result(0) == first.result(0) + 1


def test_follower_that_matches_several_seals_at_once_notices_a_difference_in_any_of_them(core):
    world = World(core, machine=Counted, is_strict=True)
    leader = world.elect()
    follower = next(id for id in IDS if id != leader)
    world.result(world.propose(leader, ["add"]))
    world.run(150)
    world.cut.add(follower)
    for _ in range(5):
        world.result(world.propose(leader, ["add"]))
    world.run(50)
    DEVIATIONS.append(1)  # Only the first of the five calls differs, and only on that follower.
    world.cut.clear()
    world.run(1_000)
    assert world.driver(follower).agreement.verifier.distrust_until
    assert value_on(world, follower) == 6
