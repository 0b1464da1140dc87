"""Tests that the nodes of `raftplug node` share one secret hash seed, and so loop over a set alike."""

import json
import secrets
import signal
import socket
import sys
from pathlib import Path

import pytest

from raftplug.runtime import hash_seed
from raftplug.storage.seed_file import read_seed
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.wire.cluster_key import cluster_keys
from raftplug.wire.directory_record import sign_record
from raftplug.wire.shared_seed import FIELD, announced_seed, masked
from support.ports import free_ports
from support.processes import raftplug, succeeded

SOURCE = """
import raftplug

class Chat(raftplug.Replicated):
    def __init__(self):
        self.rooms = {}
        self.greetings = []

    @raftplug.replicated
    def join(self, room, names):
        members = self.rooms.setdefault(room, set())
        members.update(names)
        for name in members:
            self.greetings.append(name)
        return list(self.greetings)

    def all(self):
        return self.greetings
"""
NAMES = [f"user{number}" for number in range(12)]


@pytest.fixture
def url(tmp_path, monkeypatch):
    (tmp_path / "chat_rooms.py").write_text(SOURCE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    with EmbeddedServer(real=True) as server:
        yield server.url


def seeds(cluster, *ids):
    return {read_seed(str(cluster.directory / id)) for id in ids}


@pytest.mark.process
def test_nodes_without_a_key_share_a_seed_and_replay_a_loop_over_a_set_after_a_kill(url):
    with NodeProcesses("chat_rooms:Chat", url=url) as cluster:
        order = cluster.client.propose(["join", "lobby", NAMES], 60)
        assert len(seeds(cluster, "n1", "n2", "n3") - {None}) == 1
        assert (cluster.directory / "n1/hash-seed").stat().st_mode & 0o077 == 0
        cluster.kill("n1", "n2", "n3")
        for id in ("n1", "n2"):
            cluster.start(id)
        assert cluster.client.read(["all"], 60) == order
        assert not any("another outcome" in cluster.log(id) for id in ("n1", "n2", "n3"))


@pytest.mark.process
def test_first_node_of_a_tcp_cluster_without_a_key_starts_and_passes_its_seed_on(url):
    addresses = {id: f"127.0.0.1:{port}" for id, port in zip(("n1", "n2"), free_ports(2), strict=True)}
    url = f"tcp://{','.join(addresses.values())}"
    with NodeProcesses("chat_rooms:Chat", (), url=url, node_url=lambda id: f"{url}?listen={addresses[id]}") as cluster:
        for id in addresses:
            cluster.start(id, "--bootstrap", "--peers", "n1,n2")
            cluster.wait_for(id)
        assert sorted(cluster.client.propose(["join", "lobby", NAMES], 60)) == sorted(NAMES)
        (seed,) = seeds(cluster, *addresses)
        assert seed is not None


@pytest.mark.process
@pytest.mark.slow
def test_node_that_joins_after_a_key_rotation_gets_the_seed_and_keeps_its_name_and_notifications(url, tmp_path):
    old, new = secrets.token_hex(32), secrets.token_hex(32)
    key_file = tmp_path / "key"
    key_file.write_text(old)
    key_file.chmod(0o600)
    with NodeProcesses("chat_rooms:Chat", (), url=url, options=lambda _: ["--key-file", str(key_file)]) as cluster:
        cluster.start("n1", "--bootstrap", "--peers", "n1")
        cluster.wait_for("n1")
        cluster.nodes["n1"].end(signal.SIGTERM)
        key_file.write_text(new)
        cluster.start("n1")
        cluster.wait_for("n1")
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.bind(address := str(cluster.directory / "notify"))
            manager.settimeout(60)
            program = [str(Path(sys.executable).with_name("raftplug"))]
            joiner = cluster.start("n2", "--auto-join", program=program, NOTIFY_SOCKET=address)
            while b"READY=1" not in manager.recv(1_000):
                pass
        cluster.wait_for("n2")
        assert len(seeds(cluster, "n1", "n2") - {None}) == 1 and None not in seeds(cluster, "n1", "n2")
        if sys.platform == "linux":
            assert Path(f"/proc/{joiner.process.pid}/comm").read_text() == "raftplug\n"
        assert joiner.end(signal.SIGTERM) == 0


@pytest.mark.process
@pytest.mark.slow
def test_node_whose_python_cannot_be_executed_runs_and_says_how_to_share_a_seed(url):
    """So it is under an emulator that the kernel does not know."""
    program = "import sys; from raftplug.cli import main; sys.executable, sys.argv[0] = '/dev/null', 'raftplug'; main()"
    with NodeProcesses("chat_rooms:Chat", (), url=url) as cluster:
        cluster.start("n1", "--bootstrap", "--peers", "n1", program=[sys.executable, "-c", program])
        cluster.wait_for("n1")
        assert cluster.client.propose(["join", "lobby", ["ann"]], 60) == ["ann"]
        assert "cannot be executed (Permission denied): give all nodes the same secret" in cluster.log("n1")


@pytest.mark.process
@pytest.mark.slow
def test_archive_replays_a_loop_over_a_set_after_all_disks_are_lost(url, tmp_path, monkeypatch):
    archive, backup = tmp_path / "archive", tmp_path / "backup"
    monkeypatch.setenv("RAFTPLUG_ARCHIVE_DIR", str(archive))
    with NodeProcesses("chat_rooms:Chat", ("n1",), url=url) as cluster:
        cluster.client.propose(["join", "first", ["ann"]], 60)
        cluster.client.backup(backup)
        order = cluster.client.propose(["join", "lobby", NAMES], 60)
        cluster.nodes["n1"].end(signal.SIGTERM)
    monkeypatch.delenv("RAFTPLUG_ARCHIVE_DIR")
    words = ["--id", "n1", "--peers", "n1", "--data-dir", str(tmp_path / "new/n1"), "--machine", "chat_rooms:Chat"]
    done = succeeded(raftplug("restore", str(backup), "--archive", str(archive), "--json", *words))
    assert json.loads(done.stdout)["replayed"] > 0
    with NodeProcesses("chat_rooms:Chat", (), url=url, directory=tmp_path / "new", prefix="new") as cluster:
        cluster.start("n1")
        assert cluster.client.read(["all"], 60) == order


def record(id, seed, keys, group="g"):
    fields = {"id": id, "cluster": "01" * 16, "groups": [group], "nonce": secrets.randbits(60)}
    return sign_record({**fields, FIELD: masked(seed, fields["nonce"], keys[0])}, keys)


def test_record_shows_the_seed_only_to_holders_of_the_cluster_key_and_the_majority_wins():
    keys, others = cluster_keys(secrets.token_hex(32)), cluster_keys(secrets.token_hex(32))
    records = [record("n1", 5, keys), record("n2", 7, keys), record("n3", 7, keys)]
    strangers = [*(record(f"s{n}", 9, others) for n in range(3)), *(record(f"t{n}", 9, keys, "h") for n in range(3))]
    assert announced_seed([*records, *strangers], ["g"], keys) == 7
    assert len({each[FIELD] for each in records} - {5, 7}) == 3
    assert announced_seed(strangers, ["g"], keys) is None


@pytest.mark.parametrize("text", ["", "random", "-1", "4294967296", "٣", "9" * 5_000])
def test_text_that_python_would_refuse_as_a_seed_is_none(text):
    assert hash_seed.parsed(text) is None and hash_seed.parsed("4294967295\r\n") == 4294967295


def test_message_on_a_divergence_names_the_variable_only_if_the_seed_is_random(monkeypatch):
    monkeypatch.setattr(hash_seed, "OWN", None)
    assert "PYTHONHASHSEED" in hash_seed.advice()
    monkeypatch.setattr(hash_seed, "OWN", 0)
    assert hash_seed.advice() == ""
