"""A failure of one group's state machine stops that replica, and nothing else of its node."""

import pytest
from click.testing import CliRunner

from raftplug import Settings, cli
from raftplug.base.constants import FOLLOWER
from raftplug.errors import (
    InvariantViolated,
    LocalFailure,
    MachineFailed,
    OutcomeUnknown,
    StorageFailed,
    Unavailable,
)
from support.deployment import IDS, Deployment, Ledger
from support.fragile import Fragile, machine_of

TIMEOUT_S = Settings().election_timeout_ms / 1000


@pytest.fixture
def d(tmp_path):
    with Deployment(tmp_path, {"a": Fragile, "b": Fragile}) as deployment:
        deployment.start()
        # A client that opens earlier may know only the first leader until it reads the directory again.
        deployment.until(lambda: sum(bool(each["founded"]) for each in deployment.hub.records.values()) == len(IDS))
        for group in "ab":
            deployment.client(group).propose(1, 20)
        deployment.sleep(0.3)
        yield deployment


def leader_of(d, group="a"):
    return d.until(lambda: next((id for id, node in d.nodes.items() if node.leaders()[group] == id), None))


def follower_of(d, group="a"):
    return next(id for id in d.nodes if id != leader_of(d, group))


def fail(d, id, fault="broken", group="a", transition=2):
    machine_of(d.nodes[id], group).fault = fault
    d.client(group).propose(transition, 20)
    d.until(lambda: "group_failed" in d.codes(id, group))


def stale(node, group="a"):
    return node.read(None, group=group, consistency="stale")


def test_failed_leader_replica_transfers_leadership_quickly_and_other_groups_continue(d):
    id = leader_of(d)
    node, began = d.nodes[id], d.clock.monotonic()
    with node.subscribe("group_failed") as events:
        machine_of(node).fault = "broken"
        pending, waiting = node.propose(2, timeout=None), node.read_async(None, timeout=None)
        assert d.client().propose(3, 20) in (2, 3)
        assert d.clock.monotonic() - began < TIMEOUT_S / 2
        assert isinstance(pending.exception(0), OutcomeUnknown) and waiting.done()
        event = events.get(0)
    assert (event.group, event.details["resumes"]) == ("a", False) and "disk is gone" in event.details["error"]
    (problem,) = node.status("a")["problem_details"]
    assert problem["code"] == "group_failed" and "disk is gone" in problem["text"] and "restart" in problem["remedy"]
    for call in (lambda: stale(node), lambda: node.read(None), lambda: node.propose(4).result(1)):
        with pytest.raises(Unavailable, match=r"group_failed.*disk is gone"):
            call()
    assert node.propose(2, group="b").result(20) == 2 and node.read(None, group="b") == [1, 2]
    assert node.failure is None and not d.codes(id, "b") and node.leaders()["a"] is None
    assert all(sorted(d.client().read(None, consistency="stale")) in ([1], [1, 2], [1, 2, 3]) for _ in range(6))


@pytest.mark.slow
def test_failure_of_one_group_is_shown_in_the_status_of_another_group(d):
    def row():
        found = next(each for each in d.client("b").status()["groups"] if each["name"] == "a")
        return found["state"], found["up"]

    fail(d, follower_of(d))
    assert row() == ("degraded", 2)
    for node in d.nodes.values():
        machine_of(node).fault = "broken"
    d.client().propose_async(3, 5)
    d.sleep(5)
    assert row() == ("failed", sum("group_failed" not in d.codes(id) for id in IDS))


@pytest.mark.slow
def test_failed_replica_stays_failed_until_a_restart_repairs_it(d):
    id = follower_of(d)
    fail(d, id)
    machine_of(d.nodes[id]).fault = None
    d.client().propose(3, 20)
    d.sleep(5)
    assert "group_failed" in d.codes(id) and d.client().status()["quorum"] == {"needed": 2, "reachable": 2}
    d.restart(id)
    assert d.nodes[id].read(None, timeout=20) == [1, 2, 3] and not d.codes(id)


@pytest.mark.slow
def test_a_failed_replica_neither_votes_nor_campaigns(d):
    id, leader = follower_of(d), leader_of(d)
    fail(d, id)
    before = d.nodes[id].status()
    d.kill(leader)
    d.sleep(10 * TIMEOUT_S)
    after = d.nodes[id].status()
    assert (after["role"], after["term"], after["last"]) == ("follower", before["term"], before["last"])
    assert d.nodes[id]._loop.drivers["a"].raft.role == FOLLOWER  # `status` calls any failed replica a follower.
    assert all(node.leaders()["a"] is None and node.leaders()["b"] is not None for node in d.nodes.values())


def test_a_failed_leader_without_a_successor_resigns(d):
    id = leader_of(d)
    for other in set(IDS) - {id}:
        machine_of(d.nodes[other]).fault = "broken"
    machine_of(d.nodes[id]).fault = "broken"
    d.nodes[id].propose(2)
    d.sleep(4 * TIMEOUT_S)
    assert all(node.status()["role"] == "follower" for node in d.nodes.values())


def test_node_stops_when_its_last_working_group_fails(d):
    id = follower_of(d, "b")
    fail(d, id)
    machine_of(d.nodes[id], "b").fault = "broken"
    d.client("b").propose(2, 20)
    assert isinstance(d.until(lambda: d.nodes[id].failure), LocalFailure)


@pytest.mark.slow
def test_a_node_stops_when_it_is_removed_from_its_last_working_group(d):
    id = follower_of(d, "b")
    fail(d, id)
    d.client("b").change_members("remove", id, timeout=20)
    failure = d.until(lambda: d.nodes[id].failure)
    assert isinstance(failure, MachineFailed) and "disk is gone" in str(failure)


@pytest.mark.slow
@pytest.mark.parametrize("error", [StorageFailed("the journal"), InvariantViolated("a bug")], ids=type)
def test_storage_failure_or_invariant_violation_in_a_job_stops_the_whole_node(d, error):
    node = d.nodes["n1"]
    driver = node._loop.drivers["a"]

    def job():
        raise error

    node._loop.call(driver, driver.job.run, job, print)
    assert d.until(lambda: node.failure) is error


@pytest.mark.slow
def test_entry_that_fails_each_leader_of_a_group_is_reported_and_can_be_skipped(d, monkeypatch):
    apply = Fragile.apply_transition

    def poisoned(self, transition):
        if transition == 13:
            raise LocalFailure("poison")
        return apply(self, transition)

    monkeypatch.setattr(Fragile, "apply_transition", poisoned)
    assert d.nodes[leader_of(d)].propose(13).exception(20)
    # Only a leader executes an entry that has no seal, and the last replica cannot be elected.
    d.until(lambda: sum("group_failed" in d.codes(id) for id in IDS) == 2)
    failed = next(id for id in IDS if "group_failed" in d.codes(id))
    assert d.client("b").propose(2, 20) == 2
    row = d.nodes[failed].status()
    index = row["applied"] + 1
    assert f"entry {index} of group a" in row["problems"][0] and "raftplug skip" in row["problems"][0]
    d.stop()
    places = [str(d.root / id) for id in IDS]
    assert "stopped here" in CliRunner().invoke(cli.main, ["log", str(d.root / failed), "--group", "a"]).output
    assert CliRunner().invoke(cli.main, ["skip", *places, "--group", "a", "--entry", str(index)]).exit_code == 0
    d.start()
    assert d.client().propose(2, 30) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("protocol_2")
def test_transition_that_gives_a_different_result_on_replay_stops_only_its_own_group(d):
    def edited():
        machine = Fragile()
        machine.items.append("edited")
        return machine

    id = follower_of(d)
    d.kill(id)
    d.start(id, groups={"a": edited, "b": Fragile})
    d.until(lambda: "group_failed" in d.codes(id))
    assert "another outcome" in d.nodes[id].status()["problems"][0]
    assert d.nodes[id].read(None, group="b", timeout=20) == [1]
    with pytest.raises(Unavailable, match="another outcome"):
        stale(d.nodes[id])


@pytest.mark.slow
def test_start_fails_if_a_stored_snapshot_cannot_be_loaded(d):
    def broken():
        machine = Fragile()
        machine.fault = "broken"
        return machine

    d.stop("n1")
    with pytest.raises(MachineFailed, match="load_snapshot"):
        d.start("n1", groups={"a": broken, "b": Fragile})


@pytest.mark.slow
@pytest.mark.parametrize("at", ["apply", "load"])
def test_a_replica_that_ran_out_of_space_answers_stale_reads_and_resumes(tmp_path, at):
    settings = Settings(snapshot_entries=5, keep_entries=0)
    with Deployment(tmp_path, {"a": Fragile, "b": Ledger}, settings=settings) as d:
        d.start()
        for number in range(1, 8):
            d.client().propose(number, 20)
        id = follower_of(d)
        node, machine = d.nodes[id], machine_of(d.nodes[id])
        node.read(None)
        machine.fault, machine.at = "full", (at,)
        d.cut = {id} if at == "load" else set()
        for number in range(8, 25):
            d.client().propose(number, 20)
            d.sleep(0.02)
        d.cut = set()
        d.until(lambda: "group_failed" in d.codes(id))
        d.sleep(5)
        seen = stale(node)
        assert 7 <= len(seen) < 24 and seen == list(range(1, len(seen) + 1))
        assert "resumes automatically" in node.status()["problem_details"][0]["remedy"]
        with pytest.raises(Unavailable, match="no space"):
            node.read(None)
        machine.fault = None
        assert d.until(lambda: node.read(None)) == list(range(1, 25))
        assert machine.resets == 1 and not d.codes(id)


def test_a_snapshot_stream_that_runs_out_of_space_stops_no_replica(tmp_path):
    with Deployment(tmp_path, {"a": Fragile}, peers=["n1"], settings=Settings(snapshot_entries=5)) as d:
        machine = machine_of(d.start("n1").nodes["n1"])
        machine.fault, machine.at = "full", ("save",)
        for number in range(1, 12):
            assert d.client().propose(number, 20) == number
        assert d.codes("n1") == {"snapshot_no_room"}
        machine.fault = None
        assert d.until(lambda: not d.codes("n1"), 5) and not machine.resets


def test_sole_node_survives_a_full_disk_and_applies_each_transition_once(tmp_path):
    with Deployment(tmp_path, {"a": Fragile}, peers=["n1"]) as d:
        node = d.start("n1").nodes["n1"]
        d.client().propose(1, 20)
        machine_of(node).fault = "full"
        retried = d.client().propose_async(2, timeout=60)
        d.sleep(5)
        assert d.client().read(None, consistency="stale") == [1] and node.failure is None
        machine_of(node).fault = None
        assert retried.result(60) == 2 and node.read(None) == [1, 2]


@pytest.mark.slow
def test_stale_read_returns_no_older_state_after_a_restart_of_a_replica_that_ran_out_of_space(d):
    id = follower_of(d)
    machine, d.cut = machine_of(d.nodes[id]), {id}
    d.client().propose_many([2, 3, 4], timeout=20)  # They share a seal, so the replica applies them in one job.
    apply = machine.apply_transition

    def until_full(transition):
        machine.fault = "full" if transition == 4 else None
        return apply(transition)

    machine.apply_transition, d.cut = until_full, set()
    d.until(lambda: "group_failed" in d.codes(id))
    assert stale(d.nodes[id]) == [1, 2, 3] and d.nodes[id].status()["lag"] >= 3
    d.kill(id)
    d.cut = {id}
    d.start(id)
    with pytest.raises(Unavailable):
        stale(d.nodes[id])
    d.cut = set()
    assert d.until(lambda: stale(d.nodes[id])) == [1, 2, 3, 4]


@pytest.mark.slow
def test_a_quiesced_group_replaces_a_leader_that_fails(d):
    id = leader_of(d)
    d.until(lambda: all(node.status()["quiesced"] for node in d.nodes.values()))
    loop = d.nodes[id]._loop
    loop.call(loop.drivers["a"], loop.drivers["a"].job.stop, LocalFailure("in a step of a snapshot"))
    d.sleep(TIMEOUT_S / 2)
    assert any(node.is_leader for other, node in d.nodes.items() if other != id)


@pytest.mark.slow
def test_replica_fails_permanently_if_its_reset_raises(d):
    id = follower_of(d)
    machine = machine_of(d.nodes[id])
    machine._reset = lambda: machine._work("apply")
    fail(d, id, "full")
    d.until(lambda: "restart" in d.nodes[id].status()["problem_details"][0]["remedy"])
    with pytest.raises(Unavailable):
        stale(d.nodes[id])
