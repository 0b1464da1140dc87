"""A node logs one warning when groups stay without a leader, and one line when they recover.

The tests run on virtual time.  The default election timeout is 0.5 s, so the warning is due after 3 s.
"""

import logging
import re
from unittest.mock import Mock

import pytest

from raftplug import Settings
from raftplug.bench.member import _Complaint
from raftplug.transport.memory import MemoryCluster
from support.deployment import Deployment, Ledger
from support.world import IDS, World


@pytest.fixture
def lines(caplog):
    """A function that returns the level and text of each line that a node, or any node, has logged about outages."""
    caplog.set_level(logging.INFO, "raftplug")

    def lines(id=""):
        found = [(each.levelname, each.getMessage()) for each in caplog.records]
        return [line for line in found if line[1].startswith(id) and re.search("had no leader|a leader again", line[1])]

    return lines


def seconds_in(text):
    return float(re.search(r"([\d.]+) s\b", text)[1])


def others(*ids):
    return [id for id in IDS if id not in ids]


@pytest.mark.slow_cases
@pytest.mark.parametrize("survivor_leads", [True, False])
def test_a_lost_quorum_is_logged_once_and_its_recovery_with_the_duration(core, lines, survivor_leads):
    world = World(core)
    leader = world.elect()
    world.run(2000)  # The group quiesces.
    survivor = leader if survivor_leads else others(leader)[0]
    world.cut.update(others(survivor))
    world.run(2900)
    assert lines() == []
    world.run(9100)
    voters = ", ".join(others(survivor))
    warning = "WARNING", f"{survivor}: group counters has had no leader for 3.0 s; unreachable voters: {voters}"
    assert lines(survivor) == [warning]
    world.cut.clear()
    world.run(3000)
    _, (level, text) = lines(survivor)
    assert level == "INFO"
    assert text.startswith(f"{survivor}: group counters has a leader again, after ")
    assert 10.5 <= seconds_in(text) <= 13


def test_a_second_outage_is_logged_again(core, lines):
    world = World(core)
    world.elect()
    for _ in range(2):
        world.cut.add("n1")
        world.run(5000)
        world.cut.clear()
        world.run(1500)
    assert [level for level, _ in lines("n1")] == ["WARNING", "INFO"] * 2
    assert lines("n2") == lines("n3") == []


@pytest.mark.slow_cases
@pytest.mark.parametrize("seed", range(5))
def test_a_failover_logs_nothing_on_the_surviving_nodes(core, lines, seed):
    world = World(core, seed)
    del world.nodes[world.elect()]
    world.run(8000)
    assert world.leader() is not None
    assert lines() == []


@pytest.mark.slow
def test_idle_nodes_log_an_outage_only_when_they_lose_their_quorum(core, lines):
    class Metered(MemoryCluster):
        is_metered = True

    world = World(core)
    for id in IDS:
        world.boot(id, cluster=Metered(world.hub, id, world.uuid))
    leader = world.elect()
    world.run(15_000)
    assert world.nodes[leader].inspect().resting
    assert lines() == []
    world.cut.add(leader)
    world.run(7000)
    assert [level for level, _ in lines()] == [level for level, _ in lines(leader)] == ["WARNING"]


def test_a_witness_logs_an_outage_although_it_never_campaigns(core, lines):
    world = World(core, witnesses=["n3"])
    world.elect()
    world.cut.add(others(world.leader(), "n3")[0])
    world.run(4000)  # The witness and the leader are a quorum.
    assert lines("n3") == []
    world.cut = {"n3"}
    world.run(5000)
    assert lines("n3") == [("WARNING", "n3: group counters has had no leader for 3.0 s; unreachable voters: n1, n2")]


def test_a_learner_logs_an_outage_although_it_still_reaches_the_former_leader(core, lines):
    world = World(core)
    leader = world.elect()
    voter, learner = others(leader)
    driver = world.driver(leader)
    world.nodes[leader].call(driver, driver.raft.change, core.Configuration([leader, voter], learners=[learner]))
    world.until(lambda: not world.raft(learner).configuration.is_voter(learner))
    world.cut.add(voter)
    world.run(6000)
    assert lines(learner) == [
        ("WARNING", f"{learner}: group counters has had no leader for 3.0 s; unreachable voters: {voter}")
    ]


def test_a_witness_that_hears_from_a_busy_leader_logs_no_outage(core, lines):
    world = World(core, witnesses=["n3"])
    leader = world.elect()
    world.cut.update(others(leader, "n3"))
    for _ in range(60):  # The writes keep the group from quiescing.
        world.propose(leader, {"add": 1})
        world.run(100)
    assert lines("n3") == []


def test_a_failed_replica_does_not_report_an_outage_of_its_working_group(core, lines):
    world = World(core, groups=["a", "b"])
    leader = world.elect()
    failing = others(leader)[0]
    world.machines[failing].apply_transition = Mock(side_effect=MemoryError)
    world.result(world.propose(leader, {"add": 1}))
    world.run(5000)
    assert world.driver(failing).leader is None
    assert lines() == []


def test_warnings_about_groups_that_fail_one_after_another_are_three_seconds_apart(core, lines):
    groups = [f"g{number}" for number in range(8)]
    world = World(core, groups=groups)
    world.elect()
    stalled = set()
    outages = world.nodes["n1"].outages
    outages._has_leader = lambda driver, now: driver.group not in stalled
    for step in range(120):  # Another group loses its leader every second.
        stalled.update(groups[: step // 10 + 1])
        outages.tick(world.now + step * 100_000, leaderless=len(stalled))
    named = [re.findall(r"g\d", text) for _, text in lines()]
    assert named == [groups[:2], groups[2:5], groups[5:]]


def test_groups_that_recover_within_three_seconds_of_the_first_share_a_line(core, lines):
    recovery_steps = {"g0": 40, "g1": 60, "g2": 80, "g3": 130}  # A step is 0.1 s.
    world = World(core, groups=list(recovery_steps))
    world.elect()
    stalled = set(recovery_steps)
    outages = world.nodes["n1"].outages
    outages._has_leader = lambda driver, now: driver.group not in stalled
    for step in range(135):
        stalled -= {group for group in stalled if recovery_steps[group] == step}
        outages.tick(world.now + step * 100_000, leaderless=len(stalled))
    named = [re.findall(r"g\d", text) for level, text in lines() if level == "INFO"]
    assert named == [["g0", "g1"], ["g2"], ["g3"]]


def test_outage_warning_comes_later_with_a_longer_election_timeout(core, lines):
    world = World(core, settings=Settings(election_timeout_ms=1000))
    world.elect()
    world.cut.add("n1")
    world.run(5900)
    assert lines() == []
    world.until(lines, 3000)
    assert seconds_in(lines()[0][1]) == 6


def test_outage_warning_suggests_raftplug_status_if_all_voters_are_reachable(core, lines):
    world = World(core)
    world.stuck = {id: [] for id in IDS}  # No vote becomes durable.
    world.until(lambda: lines("n1"), 5000)
    assert lines("n1")[0][1].endswith("; all voters are reachable, so see `raftplug status` for the cause")


def test_a_stall_of_the_node_during_an_election_is_not_an_outage(core, lines):
    world = World(core)
    world.run(200)
    assert world.leader() is None
    world.now += 10_000_000
    world.elect()
    world.run(500)
    assert lines() == []


@pytest.mark.parametrize("count", [12, pytest.param(150, marks=pytest.mark.slow)])
def test_outage_of_many_groups_logs_one_warning_and_one_recovery_line(core, lines, count):
    groups = [f"g{number:03}" for number in range(count)]
    world = World(core, groups=groups)
    world.run(5000)
    world.elect()
    world.cut.add("n1")
    world.run(8000)
    named = f"n1: groups {', '.join(groups[:10])} and {count - 10} more have"
    assert [text.partition(" for ")[0] for _, text in lines()] == [f"{named} had no leader"]
    world.cut.clear()
    world.run(4000)
    assert [text.partition(", after")[0] for _, text in lines()[1:]] == [f"{named} a leader again"]


def test_a_log_handler_that_raises_does_not_stop_the_node(core, lines):
    class Broken(logging.Handler):
        calls = 0

        def emit(self, record):
            self.calls += 1
            raise RuntimeError("the handler is broken")

    world, handler = World(core), Broken(logging.WARNING)
    world.elect()
    logging.getLogger("raftplug").addHandler(handler)
    try:
        world.cut.update(IDS)
        world.run(8000)
    finally:
        logging.getLogger("raftplug").removeHandler(handler)
    world.cut.clear()
    assert world.result(world.propose(world.elect(), {"add": 1})) == 1
    assert handler.calls == 2 * len(IDS)  # The warning, and the report that it has failed.


def test_benchmark_keeps_an_earlier_warning_as_the_failure_cause_despite_a_no_leader_warning(core, monkeypatch):
    world, informed, uninformed = World(core), _Complaint(), _Complaint()
    informed.handle(logging.makeLogRecord({"msg": "Redis is full", "levelno": logging.WARNING}))
    monkeypatch.setattr(logging.getLogger("raftplug"), "handlers", [informed, uninformed])
    world.cut.update(IDS)
    world.until(lambda: "had no leader" in uninformed.text)
    assert informed.text == "Redis is full"


@pytest.fixture
def deployment(tmp_path):
    with Deployment(tmp_path) as deployment:
        deployment.start()
        deployment.client().propose(1)
        yield deployment


def test_an_embedded_node_logs_a_lost_quorum(deployment, lines):
    deployment.kill("n2")
    deployment.kill("n3")
    deployment.sleep(20)
    assert lines() == [("WARNING", "n1: group a has had no leader for 3.0 s; unreachable voters: n2, n3")]


@pytest.mark.slow
def test_rolling_restart_that_adds_a_group_logs_no_outage(deployment, lines):
    for id in IDS:
        deployment.stop(id)
        deployment.sleep(5)
        deployment.start(id, groups={"a": Ledger, "b": Ledger})
        deployment.sleep(5)
    deployment.client("b").propose(1)
    deployment.stop()
    assert lines() == []


def test_a_node_that_waits_for_its_peers_to_bootstrap_logs_no_outage(tmp_path, lines):
    with Deployment(tmp_path) as deployment:
        node = deployment.start("n1").nodes["n1"]
        deployment.sleep(10)
        assert "not_member" in [problem["code"] for problem in node.status()["problem_details"]]
        assert lines() == []


@pytest.mark.slow
def test_a_node_that_waits_to_join_logs_no_outage(deployment, lines):
    deployment.replace_volume("n3")
    deployment.start("n4", peers=(), bootstrap=False, auto_join=False, join=True)
    deployment.until(lambda: deployment.has_caught_up("n3"))
    deployment.sleep(10)
    assert lines() == []


def test_a_node_that_stops_slowly_does_not_warn_that_its_peers_have_stopped(deployment, lines, monkeypatch):
    monkeypatch.setattr(deployment.nodes["n1"], "_hand_over", lambda loop: deployment.sleep(10))
    deployment.stop("n3", "n2", "n1")
    assert lines() == []


@pytest.mark.slow
def test_a_recovery_is_logged_although_another_group_stays_without_a_leader(tmp_path, lines):
    with Deployment(tmp_path, {"a": Ledger, "b": Ledger}) as deployment:
        deployment.start()
        deployment.client("a").propose(1)
        deployment.client("b").propose(1)
        deployment.stop("n2", "n3")
        deployment.sleep(10)
        deployment.start("n2", groups={"a": Ledger})
        deployment.sleep(30)
        assert [text.partition(" leader")[0] for _, text in lines("n1")] == [
            "n1: groups a, b have had no",
            "n1: group a has a",
        ]
