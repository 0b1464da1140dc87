"""The same arguments work for every start of a real node, and a misconfigured node cannot harm a running cluster."""

import contextlib
import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftplug import Client, Node, Settings
from raftplug.client.discovery import Discovery
from raftplug.errors import WrongDirectory
from raftplug.node.registry import announcements
from raftplug.node.start import startup_checks
from raftplug.transport.memory import open_memory
from support.processes import invoke, refused, succeeded
from support.waiting import wait_until
from support.world import IDS, Counter


@pytest.fixture
def url(tmp_path):
    return f"memory://{tmp_path.name}"


@pytest.fixture
def start(tmp_path, url, monkeypatch):
    monkeypatch.setattr(announcements, "_INTERVAL_US", 100_000)
    with contextlib.ExitStack() as stack:

        def start(id, directory=None, **options):
            usual = {"url": url, "peers": [id], "bootstrap": True, "groups": {"a": Counter(), "b": Counter()}}
            settings = Settings(heartbeat_ms=40, election_timeout_ms=300)
            node = Node(id, data_dir=tmp_path / (directory or id), settings=settings, **usual | options)
            return stack.enter_context(node)

        yield start


def add(node):
    return node.propose({"add": 1}, timeout=30).result()


def test_restart_with_bootstrap_keeps_the_data(start):
    for count in (1, 2):
        node = start("n1")
        assert add(node) == count
        node.stop()


@pytest.mark.parametrize(("id", "is_used"), [("n1", False), ("n9", False), ("n9", True)])
def test_node_that_bootstraps_next_to_a_running_cluster_is_refused_without_harming_it(
    start, url, tmp_path, id, is_used
):
    if is_used:
        other = start(id, "mistaken", url=url + "-other")
        add(other)
        other.stop()
    add(start("n1"))
    with pytest.raises(WrongDirectory, match="running"):
        start(id, "mistaken")
    assert (tmp_path / "mistaken").exists() == is_used
    with Client(url, "a") as client:
        assert client.propose({"add": 1}) == 2


@pytest.mark.slow
def test_original_sole_voter_rejoins_the_grown_cluster_after_losing_its_volume(start, url, tmp_path):
    nodes = [start(id, peers=["n1"], auto_join=True) for id in IDS]
    add(nodes[0])
    for group in "ab":
        with Client(url, group) as client:
            assert [client.wait_for_voter(id) for id in IDS][-1]["voters"] == list(IDS)
    nodes[0].stop()
    shutil.rmtree(tmp_path / "n1")
    assert start("n1", auto_join=True).read(None, timeout=60) == 1


def test_bootstrap_is_refused_if_a_silent_peers_discovery_record_shows_an_existing_cluster(start, url, monkeypatch):
    monkeypatch.setattr("raftplug.identity.observer.LATE_US", 0)
    record = {"id": "n3", "cluster": "1" * 32, "founded": "2" * 32, "groups": ["b"]}
    with contextlib.closing(open_memory(url, own_id="n3", cluster=bytes(16))) as silent:
        silent.announce(record)
        with pytest.raises(startup_checks.ClusterNotFound, match="already exists on n3"):
            start("n1", peers=IDS)


def test_discovery_ignores_a_node_without_a_cluster_id():
    record, discovery = {"id": "n1", "cluster": "2" * 32, "founded": "3" * 32, "groups": ["a"]}, Discovery("a", ())
    assert discovery.update([record, {"id": "n9", "cluster": "1" * 32, "groups": ["a"]}], lambda: True)
    assert list(discovery.nodes) == ["n1"]


@pytest.mark.slow
def test_members_commands_apply_to_all_groups_and_are_idempotent(start, url, tmp_path):
    def change(*words):
        outputs = [succeeded(invoke("members", *words, "--url", url, "--json")).stdout for _ in range(2)]
        groups = json.loads(outputs[0])["groups"]
        assert outputs[0] == outputs[1] and groups["a"] == groups["b"]
        return groups["a"]["voters"]

    def join(id):
        return start(id, bootstrap=False, join=True)

    first = start("n1")
    add(first)
    nodes = {id: join(id) for id in ("n2", "n3", "n4")}
    assert change("add", "n2") == ["n1", "n2"]
    assert change("add", "n3") == change("replace", "n3", "n3") == list(IDS)
    assert nodes["n3"].failure is None
    nodes["n3"].stop()
    shutil.rmtree(tmp_path / "n3")
    for node in (first, nodes["n2"]):  # A leader would mistake n3's unread last frames for a response.
        wait_until(lambda node=node: "n3 is dead" in " ".join(node.status()["problems"]), "n3 is missed")
    with ThreadPoolExecutor() as pool, Client(url, "b") as client:
        replaced = pool.submit(change, "replace", "n3", "n3")
        wait_until(lambda: client.members()["joining"] == ["n3"], "the id is open in the last group")
        assert join("n3").read(None, timeout=30) == 1
        assert replaced.result() == list(IDS)
    assert change("replace", "n2", "n4") == ["n1", "n3", "n4"]
    assert change("remove", "n4") == ["n1", "n3"]
    refused(invoke("members", "remove", "n9", "--url", url), 2, "n9", "not a member")
