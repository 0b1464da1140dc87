"""Membership changes, leadership transfer and `raftplug members recover`, with real processes and a real server."""

from __future__ import annotations

import json
import shutil
import signal
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from raftplug import Client, Settings
from raftplug.errors import InvalidArgument, NotLeader, OutcomeUnknown, Unavailable
from support.deployment import Deployment
from support.processes import PEERS, Cluster, invoke, raftplug, refused, succeeded
from support.processes import cluster as cluster
from support.processes import server as server
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.slow]


@pytest.fixture
def three(cluster: Cluster) -> Cluster:
    """Three newly bootstrapped nodes, in which the key "a" has the value "before"."""
    cluster.start(*PEERS, bootstrap=True)
    cluster.propose({"op": "put", "key": "a", "value": "before"})
    return cluster


def members(cluster: Cluster, action: str, *arguments: str) -> dict[str, Any]:
    done = succeeded(cluster.run(f"members {action}", *arguments, "--json"))
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return found


class Load:
    """A client that writes continuously.  `gap` is the longest time between two acknowledgements, in seconds."""

    def __init__(self, cluster: Cluster) -> None:
        self.written: list[int] = []
        self.errors: list[BaseException] = []
        self.gap = 0.0
        self._stopping = False
        self._client = Client(cluster.server.url, group="g")
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        last = time.monotonic()
        while not self._stopping:
            try:
                self._client.propose({"op": "append", "key": "load", "value": f"{len(self.written)};"})
            except Exception as error:
                self.errors.append(error)
                return
            self.written.append(len(self.written))
            now = time.monotonic()
            last, self.gap = now, max(self.gap, now - last)

    def end(self) -> None:
        self._stopping = True
        self._thread.join()
        self._client.close()


def test_added_node_catches_up_and_counts_toward_the_quorum_while_writes_continue(three: Cluster) -> None:
    load = Load(three)
    three.start("n4", join=True)
    assert members(three, "add", "n4")["voters"] == ["n1", "n2", "n3", "n4"]
    wait_until(lambda: len(load.written) > 100, "writes go on")
    load.end()
    assert not load.errors
    # With one of the original nodes down, the quorum of three out of four needs n4.
    three.kill(next(name for name in PEERS if name != three.leader()))
    assert three.read("a") == "before"
    three.propose({"op": "put", "key": "a", "value": "after"})
    assert three.read("a") == "after"


@pytest.mark.every_commit
def test_replacing_every_node_in_turn_under_load_loses_no_write(three: Cluster) -> None:
    load = Load(three)
    for old, new in (("n1", "m1"), ("n2", "m2"), ("n3", "m3")):
        three.start(new, join=True)
        now = members(three, "replace", old, new)
        assert new in now["voters"] and old not in now["voters"]
        process = three.nodes[old]
        assert process.wait() == 0, process.stderr()  # It stops by itself.
        assert "was removed" in process.stderr()
    load.end()
    assert not load.errors
    assert members(three, "list")["voters"] == ["m1", "m2", "m3"]
    assert three.read("load") == "".join(f"{number};" for number in load.written)


def test_removed_leader_exits_and_another_node_takes_over(three: Cluster) -> None:
    leader = three.leader()
    now = members(three, "remove", leader)
    assert leader not in now["voters"]
    assert three.nodes[leader].wait() == 0, three.nodes[leader].stderr()
    assert wait_until(lambda: three.status()["leader"] not in (None, leader), "another leader")
    three.propose({"op": "put", "key": "a", "value": "after"})


def test_membership_survives_a_restart_of_all_nodes(three: Cluster) -> None:
    three.start("n4", join=True)
    members(three, "add", "n4", "--learner")
    members(three, "demote", next(name for name in PEERS if name != three.leader()))
    before = members(three, "list")
    assert "n4" in before["learners"] and len(before["voters"]) == 2
    assert {row["id"]: row["role"] for row in three.status()["nodes"]}["n4"] == "learner"
    three.kill(*PEERS, "n4")
    three.start(*PEERS, "n4")
    assert members(three, "list") == before


def test_members_transfer_moves_leadership_to_the_named_node(three: Cluster) -> None:
    other = next(name for name in PEERS if name != three.leader())
    done = succeeded(three.run("members transfer", other, "--json"))
    assert json.loads(done.stdout) == {"leader": other}
    assert three.leader() == other


def test_nodes_with_lead_reluctance_lead_only_if_the_preferred_node_is_down(cluster: Cluster) -> None:
    reluctant = Settings(lead_reluctance=10)
    timeout_s = reluctant.election_timeout_ms / 1000
    with Deployment(cluster.directory) as site:  # On virtual time, so that the order of the timers is certain.
        site.start("n1", "n2", settings=reluctant)
        site.sleep(5 * timeout_s)  # They are a quorum, and without the setting would elect a leader within 2 timeouts.
        assert [site.nodes[id].status()["term"] for id in ("n1", "n2")] == [0, 0]
        site.start("n3")
        assert site.until(lambda: site.nodes["n1"].leader) == "n3"
        site.client().propose("x")
        site.kill("n3")
        site.until(lambda: site.nodes["n1"].leader in ("n1", "n2"))  # They do lead if no other node can.


def test_node_removed_while_down_exits_on_restart_without_causing_an_election(three: Cluster) -> None:
    removed = next(name for name in PEERS if name != three.leader())
    three.kill(removed)
    members(three, "remove", removed)
    before = three.status()
    process = three.processes.start(removed)
    assert process.wait() == 0, process.stderr()
    assert "was removed" in process.stderr()
    after = three.status()
    assert (after["term"], after["leader"]) == (before["term"], before["leader"])


def test_node_that_lost_its_disk_does_not_count_toward_the_quorum_until_added_again(three: Cluster) -> None:
    leader = three.leader()
    lost, other = (name for name in PEERS if name != leader)
    three.kill(lost)
    shutil.rmtree(three.directory / lost)
    three.start(lost, bootstrap=True)
    with Client(three.server.url, group="g") as client:
        three.kill(other)
        # Two of three processes run, but only one of them has the acknowledged writes.
        with pytest.raises((OutcomeUnknown, NotLeader, Unavailable)):
            client.propose({"op": "put", "key": "a", "value": "lost"}, timeout=3)
        three.start(other)
        client.propose({"op": "put", "key": "a", "value": "after"}, timeout=30)
        client.change_members("remove", lost, timeout=30)
        three.nodes.pop(lost).end()
        shutil.rmtree(three.directory / lost)
        three.start(lost, join=True)
        client.change_members("add", lost, timeout=30)
        assert client.wait_for_voter(lost)["voters"] == list(PEERS)
    three.kill(other)
    three.propose({"op": "put", "key": "b", "value": "it counts"})
    assert three.read("a") == "after"


def test_no_write_fails_when_the_leader_shuts_down_on_sigterm(three: Cluster) -> None:
    load = Load(three)
    wait_until(lambda: len(load.written) > 20, "writes go on")
    leader = three.leader()
    process = three.nodes[leader]
    process.end(signal.SIGTERM)
    count = len(load.written)
    wait_until(lambda: len(load.written) > count + 20, "writes go on under another leader")
    load.end()
    assert not load.errors
    assert three.status()["leader"] not in (None, leader)


def test_invalid_membership_changes_are_rejected_with_a_one_line_error(three: Cluster) -> None:
    refused(three.run("members remove", "n9"), 2, "n9", "not a member")
    refused(three.run("members promote", "n9"), 2, "n9", "not a learner")
    refused(three.run("members transfer", "n9"), 2, "n9", "not a voter")
    refused(three.run("members demote", "n9"), 2, "n9", "not a member")
    refused(three.run("members replace", "n9", "n5"), 2, "n9", "not a voter")
    refused(three.run("members replace", "n9", "n9"), 2, "n9", "not a member")
    refused(three.run("members add", "n2", "--learner"), 2, "n2", "demote")
    with Client(three.server.url, group="g") as client:
        for action, ids, why in (
            ("remove", PEERS, "last voter"),
            ("replace", ["n1"], "two ids"),
            ("replace", ["n9", "n9"], "not a member"),
        ):
            with pytest.raises(InvalidArgument, match=why):
                client.change_members(action, *ids)
    assert members(three, "list") == {
        "voters": list(PEERS),
        "outgoing": [],
        "learners": [],
        "joining": [],
        "witnesses": [],
    }


def test_change_members_replace_is_idempotent(three: Cluster) -> None:
    three.start("n4", join=True)
    with Client(three.server.url, group="g") as client:
        for _ in range(2):
            assert client.change_members("replace", "n1", "n4", timeout=30)["voters"] == ["n2", "n3", "n4"]


def test_members_recover_restarts_the_cluster_from_one_node_after_permanent_quorum_loss(three: Cluster) -> None:
    with three.client() as client:
        query = {"op": "get", "key": "a"}
        wait_until(lambda: client.read(query, at="n1", consistency="stale") == "before", "n1 has what was written")
    three.kill(*PEERS)
    recover = ("members", "recover", "--id", "n1", "--data-dir", str(three.directory / "n1"))
    explained = raftplug(*recover)
    assert explained.returncode == 2 and "nothing was changed: pass --unsafe" in explained.stderr
    done = succeeded(raftplug(*recover, "--unsafe", "--json"))
    assert "must never run again" in done.stderr
    (told,) = json.loads(done.stdout.splitlines()[-1])["groups"]
    assert sorted(told["voters_before"]) == sorted(PEERS)
    three.start("n1")
    assert three.read("a") == "before"
    three.start("n4", join=True)
    assert members(three, "add", "n4")["voters"] == ["n1", "n4"]
    three.propose({"op": "put", "key": "b", "value": "after"})


def test_members_recover_rejects_an_empty_data_directory(tmp_path: Path) -> None:
    told = invoke("members", "recover", "--id", "n1", "--data-dir", str(tmp_path), "--unsafe")
    assert told.returncode == 2
    assert told.stderr.splitlines()[-1].startswith(f"Error: there is nothing to recover in {tmp_path}")
    assert "--bootstrap" not in told.stderr and not list(tmp_path.iterdir())
