"""A status counts only the voters whose acknowledgements reach the leader, and says how many more may fail."""

import pytest

from raftplug import Client
from raftplug.cli.commands.status import headline
from raftplug.client.status.merge import has_quorum, merge_status
from raftplug.errors import DiskFull
from raftplug.problems import Problem, columns, problems_in
from raftplug.wire.obstacle import failures_survived
from support.deployment import IDS, Deployment

OLD, NEW = "a" * 32, "b" * 32


def settle(cluster, client):
    """Return the leader and a follower of a cluster that has become idle."""
    client.propose(0)
    cluster.sleep(5)
    leader = client.status()["leader"]
    return leader, next(id for id in IDS if id != leader)


def counts(cluster, client):
    """Return the voters that are up and the failures that are survived, on which all reports must agree."""
    status = client.status()
    up, survives = status["quorum"]["reachable"], status["survives"]
    of_leader = cluster.nodes[status["leader"]].status()
    assert (of_leader["voters_up"], of_leader["survives"]) == (up, survives)
    (group,) = status["groups"]
    assert (group["up"], group["state"] == "ok") == (up, survives == 1)
    assert f"{up} of 3 up, survives {survives or 'no'} more" in headline(status)
    return up, survives


def codes(client, id):
    return {each.code for node in client.status()["nodes"] if node["id"] == id for each in problems_in(node)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("direction", "is_busy"), [("to the leader", True), ("from the leader", False), ("between followers", False)]
)
def test_three_nodes_with_a_one_way_link_survive_no_failure(tmp_path, direction, is_busy):
    with Deployment(tmp_path) as cluster:
        client = cluster.start().client()
        leader, follower = settle(cluster, client)
        assert counts(cluster, client) == (3, 1)
        (other,) = set(IDS) - {leader, follower}
        link = {"to the leader": (follower, leader), "from the leader": (leader, follower)}.get(
            direction, (follower, other)
        )
        cluster.hub.drop = lambda source, target, message: (source, target) == link
        if is_busy:
            client.propose(1)
        cluster.sleep(8)  # The fault may cause an election, and a new leader needs two timeouts to miss a voter.
        is_leader_affected = client.status()["leader"] in link  # The third node may have taken over.
        assert counts(cluster, client) == (3 - is_leader_affected, 0)
        assert any("not_acknowledging" in codes(client, id) for id in link) == is_leader_affected
        cluster.hub.drop = None
        cluster.sleep(2)
        assert counts(cluster, client) == (3, 1)


@pytest.mark.slow
def test_voter_that_answers_heartbeats_but_gets_no_entries_is_not_counted_as_up(tmp_path):
    with Deployment(tmp_path) as cluster:
        client = cluster.start().client()
        _, follower = settle(cluster, client)
        cluster.hub.drop = lambda source, target, message: target == follower and len(message) > 5000
        client.propose(bytes(10_000))
        cluster.sleep(2)
        assert counts(cluster, client) == (3, 1), "a moment's lag changes nothing"
        cluster.sleep(3)
        assert counts(cluster, client) == (2, 0)
        cluster.hub.drop = None
        cluster.sleep(2)
        assert counts(cluster, client) == (3, 1)


@pytest.mark.slow
@pytest.mark.parametrize("code", ["disk_full", "disk_stuck"])
def test_voter_with_a_full_or_stuck_disk_is_not_counted_as_up(tmp_path, monkeypatch, code):
    with Deployment(tmp_path) as cluster:
        client = cluster.start().client()
        _, follower = settle(cluster, client)
        storage = cluster.nodes[follower]._storage
        commit, repaired = type(storage).commit, cluster.clock.event()

        def faulty(self, *arguments):
            if self is storage and not repaired.is_set():
                if code == "disk_full":
                    raise DiskFull("no space")
                repaired.wait(60)
            return commit(self, *arguments)

        monkeypatch.setattr(type(storage), "commit", faulty)
        client.propose(1)
        cluster.sleep(6)
        assert counts(cluster, client) == (2, 0)
        assert codes(client, follower) == {code}
        repaired.set()
        cluster.sleep(2)
        assert counts(cluster, client) == (3, 1)


@pytest.mark.slow
def test_node_that_missed_a_key_rotation_is_shown_with_frames_refused_in_the_cluster_status(tmp_path):
    with Deployment(tmp_path, key=OLD) as cluster, Client(cluster.url, "a", key=f"{OLD},{NEW}") as before:
        leader, follower = settle(cluster.start(), before)
        for keys in (f"{OLD},{NEW}", f"{NEW},{OLD}"):
            for id in set(IDS) - {follower}:
                cluster.nodes[id].rotate_key(keys)
        cluster.sleep(4)
        with Client(cluster.url, "a", key=f"{NEW},{OLD}") as client:
            assert counts(cluster, client) == (2, 0)
            assert {"frames_refused", "not_acknowledging"} <= codes(client, follower)
            assert "frames_refused" not in codes(client, leader)
            cluster.nodes[follower].rotate_key(f"{NEW},{OLD}")
            cluster.sleep(10)
            assert counts(cluster, client) == (3, 1)
            assert codes(client, follower) == set()


@pytest.mark.parametrize(
    ("voters", "outgoing", "witnesses", "troubles", "expected"),
    [
        ("abc", "", "", {}, 1),
        ("abcd", "", "", {}, 1),
        ("abcde", "", "", {"e": "disk_full"}, 1),
        ("abc", "", "", {"c": "disk_nearly_full"}, 1),
        ("abc", "", "", {"c": "log_repair"}, 0),
        ("abc", "", "c", {}, 1),
        ("abc", "", "bc", {}, 0),
        ("abc", "", "c", {"b": "apply_stuck"}, 0),
        ("abcde", "", "cde", {}, 1),
        ("abcde", "abc", "", {}, 1),
        ("abd", "abc", "", {"c": "not_acknowledging"}, 0),
    ],
)
def test_failures_survived_assumes_the_worst_combination_of_failures(voters, outgoing, witnesses, troubles, expected):
    codes = {id: [code] for id, code in troubles.items()}
    assert failures_survived(list(voters), list(outgoing), list(witnesses), (), codes, {}) == expected


def answers():
    """Return the statuses of three healthy nodes."""
    rows = {id: {"id": id, "role": "follower", "leader": "n1", "term": 1, "voters": list(IDS)} for id in IDS}
    rows["n1"]["role"] = "leader"
    return rows


@pytest.mark.parametrize(
    ("id", "fields"),
    [
        ("n1", {"peer_states": [{"id": "n2", "reachable": False}]}),
        ("n1", {"unacknowledging": ["n2"]}),
        ("n2", columns([Problem("disk_full", "full")])),
    ],
)
def test_merge_status_lowers_the_number_of_tolerated_failures_when_a_voter_is_impaired(id, fields):
    rows = answers()
    assert merge_status("g", rows, set())["survives"] == 1
    rows[id].update(fields)
    assert merge_status("g", rows, set())["survives"] == 0


def test_has_quorum_is_true_although_most_voters_have_full_disks():
    """`members recover` refuses while the old cluster runs: it resumes as soon as there is space."""
    rows = answers()
    for id in ("n2", "n3"):
        rows[id].update(columns([Problem("disk_full", "full")]))
    status = merge_status("g", rows, set())
    assert has_quorum(status) and status["survives"] is None
    assert headline(status) == "group g: no quorum (n2: disk_full, n3: disk_full), 1 of 3 up"
