"""Tests for graceful shutdown: afterwards, any quorum can serve with different code.  Also covers its time limits."""

from itertools import count

import pytest

from raftplug.base.statuses import Status
from raftplug.node.shutdown import CAPTURE_US, LIMIT_US, REPORT_US, Shutdown
from raftplug.replica.agreement.departure import Phase
from raftplug.replica.agreement.entries import Act
from support.fleet import Bank, Fleet, Plain, doubling
from support.lone_replica import START, Replica
from support.world import IDS, Counter, World


class Stable(Bank):
    stable_transitions = True


def stable():
    return Stable("")


def harmless():
    return Plain("new")


def stop_under_writes(fleet, *ids):
    """Stop these nodes simultaneously while every node proposes, and return the highest result."""
    stops, futures = {id: Shutdown(fleet.nodes[id]) for id in ids}, []
    while stops:
        futures += [fleet.propose(id, 1) for id in fleet.nodes if not fleet.driver(id).is_witness]
        fleet.run(1)
        for id in [id for id, each in stops.items() if each.step()]:
            assert not stops.pop(id).unsaved
            fleet.nodes.pop(id).close()
    return max((each.result(0) for each in futures if each.done() and not each.exception(0)), default=0)


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), [(Bank, doubling), (Plain, harmless)])
@pytest.mark.parametrize("order", [[[0], [1]], [[1], [0]], [[0, 1]]])
@pytest.mark.parametrize("away", ["stopped", "crashed follower", "crashed leader"])
def test_a_quorum_serves_with_new_code_after_clean_stops(core, old, new, order, away):
    fleet = Fleet(core, old)
    told, absent = fleet.add(1), fleet.first if away == "crashed leader" else fleet.followers[1]
    if away == "stopped":
        fleet.stop(absent)
    fleet.nodes.pop(absent, None)
    quorum = sorted(fleet.nodes, key=fleet.first.__ne__)
    for places in order:
        told = max(told, stop_under_writes(fleet, *(quorum[place] for place in places)))
    fleet.start(new, *quorum)
    assert (total := fleet.add(1)) > told
    fleet.start(new, absent)
    assert old is Plain or fleet.values() == [total] * 3


class Streaming(Bank):
    """Streams `parts` in its snapshot.  Each part advances the `fleet`'s clock by `part_us`."""

    fleet, parts, part_us = None, (), 0

    def stream_snapshot(self, index, term):
        def stream(value):
            for part in self.parts:
                self.fleet.now += self.part_us
                yield part
            yield b"%d" % value

        return stream(self.value)

    def load_snapshot(self, index, term, pieces):
        self.value = int(b"".join(pieces))


@pytest.mark.slow_cases
def test_voter_taking_its_shutdown_snapshot_does_not_help_to_commit_new_entries(core):
    fleet = Fleet(core)
    one, two = fleet.followers
    fleet.add(1)
    stops = [Shutdown(fleet.nodes[id]) for id in (one, two)]
    fleet.until(lambda: all([each.step() for each in stops]))  # noqa: C419
    late = fleet.propose(fleet.first, 1, timeout_ms=300)
    fleet.until(late.done)
    assert late.exception(0)
    fleet.nodes.clear()
    fleet.start(doubling, one, two)
    assert fleet.add(1) == 3


def test_follower_executes_the_writes_that_a_crashed_leader_acknowledged_before_it_shuts_down(core):
    fleet = Fleet(core)
    one, two = fleet.followers
    fleet.stop(one)
    answer = fleet.propose(fleet.first, 5)
    while not answer.done():
        fleet.now += 1_000
        for id in (two, fleet.first):
            fleet.nodes[id].turn()
    del fleet.nodes[fleet.first]
    fleet.cut.add(two)
    while fleet.nodes[two].cluster.receive_messages():
        pass
    assert answer.result(0) == 5 and fleet.machines[two].value == 0
    fleet.stop(two)
    fleet.cut.clear()
    fleet.start(doubling, one, two)
    assert fleet.add(1) == 7


@pytest.mark.slow_cases
@pytest.mark.parametrize("witnesses", [(), ("n3",)])
def test_writes_wait_for_logged_outcome_checksums_until_a_gracefully_stopped_voter_returns(core, witnesses):
    fleet = Fleet(core, witnesses=witnesses)
    away = witnesses[0] if witnesses else fleet.followers[0]
    fleet.stop(away)
    fleet.run(1_000)
    fleet.deploy(Bank, fleet.first)
    assert [fleet.add(1), fleet.add(1)] == [1, 2] and fleet.acts().count(Act.GRANT) <= 1
    leader = fleet.driver(fleet.elect()).agreement
    assert not leader.verifier.has_grant() and any(f"{away} is away" in each for each in leader.notes())
    fleet.start(Bank, away)
    fleet.run(1_000)
    fleet.add(1)
    fleet.until(fleet.driver(fleet.elect()).agreement.verifier.has_grant, 500)


@pytest.mark.slow_cases
@pytest.mark.parametrize(("old", "new"), [(Bank, doubling), (Plain, harmless)])
def test_a_replica_and_a_witness_serve_with_new_code_after_clean_stops(core, old, new):
    fleet = Fleet(core, old, witnesses=["n3"])
    fleet.add(1)
    del fleet.nodes[next(id for id in fleet.followers if id != "n3")]
    told = max(stop_under_writes(fleet, "n3"), stop_under_writes(fleet, fleet.first))
    fleet.start(new, fleet.first, "n3")
    assert fleet.add(1) > told


@pytest.mark.parametrize(("voters", "learners", "leaves"), [("a", "", False), ("a", "b", True), ("b", "a", False)])
def test_sole_voter_announces_its_shutdown_to_the_group_only_if_it_has_a_learner(core, voters, learners, leaves):
    a = Replica("grant t").given({"raft.configuration": core.Configuration([*voters], learners=[*learners])})
    a.agreement.departure.step(START)
    assert a.verifier.is_leaving == leaves


@pytest.mark.parametrize("is_frozen", [False, True])
def test_shutdown_saves_the_state_although_a_backup_asks_for_a_later_one(core, is_frozen):
    fleet = Fleet(core)
    fleet.add(1)
    fleet.run(500)
    driver, shutdown = fleet.driver(fleet.followers[0]), Shutdown(fleet.nodes[fleet.followers[0]])
    while is_frozen and not shutdown.step() and not driver.replica_status.has(Status.STOPPING):
        fleet.run(1)
    assert not driver.raft.snapshot_index
    driver.compaction.want(driver.applied + 100)
    fleet.until(shutdown.step)
    assert not shutdown.unsaved and driver.raft.snapshot_index == driver.applied


@pytest.mark.parametrize("stage", ["requested", "under way"])
def test_forbidden_snapshot_is_never_stored(core, stage):
    fleet = Fleet(core)
    fleet.add(1)
    fleet.run(500)
    id = fleet.followers[0]
    driver, shutdown = fleet.driver(id), Shutdown(fleet.nodes[id])
    fleet.stuck[id] = []
    fleet.add(1)
    fleet.until(lambda: fleet.stuck[id])  # A snapshot cannot be written until this commit ends.
    driver.compaction.want(driver.applied)
    if stage == "under way":
        fleet.until(lambda: driver.snapshots.making)
    driver.compaction.forbid()
    fleet.stuck.pop(id).pop()()
    fleet.run(500)
    fleet.until(shutdown.step)
    assert "may have cleaned up" in shutdown.unsaved[driver.group] and not driver.raft.snapshot_index


def test_shutdown_saves_the_entries_of_a_job_that_was_running_at_the_freeze(core):
    def apply(job, done):
        waiting.append(lambda: (job(), fleet.nodes[id].call(None, done, None)))

    def work():
        while waiting:
            waiting.pop()()
        return True

    fleet, waiting = Fleet(core, stable), []
    id = fleet.followers[0]
    fleet.start(stable, id, apply=apply)
    driver, shutdown = fleet.driver(id), Shutdown(fleet.nodes[id])
    fleet.add(1)
    fleet.run(500)
    assert not shutdown.step()
    saved = driver.raft.commit
    driver.compaction.want(saved)
    fleet.until(lambda: work() and driver.raft.snapshot_index == saved)
    fleet.add(1)
    fleet.until(lambda: driver.raft.commit > saved and waiting)
    assert not shutdown.step() and fleet.has(Status.STOPPING, id) and driver.applied == saved
    fleet.until(lambda: work() and shutdown.step())
    assert not shutdown.unsaved and driver.raft.snapshot_index == driver.applied > saved


@pytest.mark.slow_cases
def test_shutdown_does_not_wait_for_outcome_agreement_without_a_quorum_or_with_stable_transitions(core):
    fleet = Fleet(core, stable)
    driver = fleet.driver(fleet.followers[0])
    fleet.stop(driver.id)
    assert driver.agreement.departure.phase is Phase.FREE and Act.REVOKE not in fleet.acts()
    fleet = Fleet(core)
    for id in fleet.followers:
        del fleet.nodes[id]
    began = fleet.now
    fleet.stop(fleet.first)
    assert fleet.now - began < 1_000_000


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("parts", "is_saved"), [([b" "] * 70, True), ([b""] * 30, True), ((b"" for _ in count()), False)]
)
def test_shutdown_waits_for_the_final_snapshot_while_it_makes_progress(core, monkeypatch, caplog, parts, is_saved):
    caplog.set_level("INFO", "raftplug")
    fleet = Fleet(core, Streaming)
    fleet.add(1)
    for name, value in {"fleet": fleet, "parts": parts, "part_us": LIMIT_US // 10}.items():
        monkeypatch.setattr(Streaming, name, value)
    began, shutdown = fleet.now, Shutdown(fleet.nodes[fleet.first])
    fleet.until(shutdown.step)
    assert (not shutdown.unsaved) == is_saved
    assert LIMIT_US < fleet.now - began < CAPTURE_US + 2 * LIMIT_US
    assert 1 <= caplog.text.count("still waits for the final snapshot") <= (fleet.now - began) // REPORT_US


@pytest.mark.slow_cases
@pytest.mark.parametrize(("size", "is_saved"), [(1 << 20, True), (0, False)])
def test_shutdown_waits_for_verify_state_files_while_it_makes_progress(core, size, is_saved):
    class Checked(Streaming):
        def verify_state_files(self):
            for _ in range(100 * self.value):
                fleet.now += CAPTURE_US // 10
                yield size

    fleet = Fleet(core, Checked)
    fleet.add(1)
    shutdown = Shutdown(fleet.nodes[fleet.first])
    fleet.until(shutdown.step)
    assert (not shutdown.unsaved) == is_saved


def test_shutdown_waits_for_a_scrub_that_verifies_all_files_in_one_call(core):
    class Checked(Streaming):
        def verify_state_files(self):
            return []

    def apply(job, done):
        if fleet.driver("n1").file_check.is_beginning:
            waiting.append(lambda: (job(), fleet.nodes["n1"].call(None, done, None)))
        else:
            job()
            done(None)

    fleet, waiting = Fleet(core, Checked), []
    fleet.start(Checked, *IDS, apply=apply)
    fleet.add(1)
    fleet.driver("n1").file_check.scrub(1, lambda _: None)
    fleet.nodes["n1"].mark_ready(fleet.driver("n1"))
    fleet.until(lambda: waiting)
    fleet.nodes = {"n1": fleet.nodes["n1"]}
    shutdown = Shutdown(fleet.nodes["n1"])
    for _ in range(30):
        fleet.now += 1_000_000
        fleet.run(1)
        assert not shutdown.step()
    waiting.pop()()
    fleet.until(shutdown.step)
    assert not shutdown.unsaved


@pytest.mark.slow_cases
@pytest.mark.parametrize(("took_us", "is_saved"), [(CAPTURE_US // 2, True), (2 * CAPTURE_US, False)])
def test_shutdown_waits_a_limited_time_for_a_blocking_snapshot_call(core, took_us, is_saved):
    def apply(job, done):
        if fleet.driver("n1").compaction.is_capturing and fleet.has(Status.STOPPING, "n1"):
            waiting.append(lambda: (job(), fleet.nodes["n1"].call(None, done, None)))
        else:
            job()
            done(None)

    fleet, waiting = Fleet(core), []
    fleet.start(Bank, *IDS, apply=apply)
    fleet.add(1)
    shutdown = Shutdown(fleet.nodes["n1"])
    fleet.until(lambda: shutdown.step() or waiting)
    fleet.nodes = {"n1": fleet.nodes["n1"]}
    fleet.now += took_us
    fleet.run(1)
    assert shutdown.step() != is_saved
    waiting.pop()()
    fleet.until(shutdown.step)
    assert (not shutdown.unsaved) == is_saved


@pytest.mark.parametrize(("call_s", "is_saved"), [(1, True), (7, False)])
def test_shutdown_waits_for_many_slow_calls_but_not_for_a_call_that_seems_stuck(core, call_s, is_saved):
    class Slow(Counter):
        def apply_transition(self, transition):
            for _ in range(transition["add"]):  # Simulates the loop running while the machine has its own thread.
                world.now += 1_000_000
                loop.turn()
                stops[:] = stops or [Shutdown(loop)]
                stops[0].step()
            return super().apply_transition(transition)

    def work():
        while jobs:
            job, done = jobs.pop()
            job()
            loop.call(None, done, None)
        return True

    world, stops, jobs = World(core, machine=Slow), [], []
    world.nodes.clear()
    world.make("n1", ["n1"])
    world.boot("n1", apply=lambda *job: jobs.append(job))
    loop = world.nodes["n1"]
    for _ in range(10):  # Quick calls make the runs long.
        future = world.propose("n1", {"add": 0})
        world.until(lambda future=future: work() and future.done())
    for _ in range(30):
        world.propose("n1", {"add": call_s})
    world.until(lambda: work() and stops and stops[0].step())
    assert (not stops[0].unsaved) == is_saved
