"""Tests for groups that an earlier release stored: under the class name `KV`, or at an old state machine version."""

import uuid
from pathlib import Path

import pytest
from click.testing import CliRunner
from raftplug_kv import KV, DistributedDict, Machine
from raftplug_kv.catalog import Catalog
from raftplug_kv.client import put
from raftplug_kv.errors import Unsupported

from raftplug import Client, Node, was_executed
from raftplug.cli import main
from raftplug.errors import InvalidArgument
from raftplug.offline.rehearsal.replica import recorded
from raftplug.storage.backup_format import Backup
from raftplug.testing import VirtualCluster
from raftplug.wire.description import MachineName
from support.waiting import wait_until

# The name that release 0.9.5 stores for a group whose nodes were given `KV()`.
FORMER_NAME = MachineName("", ("raftplug_kv.KV", "raftplug_kv._Calls", "raftplug_kv.FormerMachine"))


def machine_in_backup(client, path):
    """Take a backup, and return the state machine's name in it."""
    Path(path).unlink(missing_ok=True)
    client.backup(path)
    with Backup(path) as backup:
        return str(recorded(backup))


def test_kv_without_a_client_says_to_use_machine(tmp_path):
    with pytest.raises(InvalidArgument, match=r"not a state machine: .* raftplug_kv\.Machine\(\)"):
        KV()
    with pytest.raises(InvalidArgument, match=r"raftplug_kv\.Machine\(\)"):
        Node("n1", url="memory://unused", data_dir=tmp_path, machine="raftplug_kv:KV")


@pytest.mark.parametrize("machine", [Machine, "kv"])
@pytest.mark.parametrize("source", ["directory", "backup"])
def test_machine_opens_a_group_that_was_created_with_kv(machine, source, tmp_path, monkeypatch):
    def node(name, machine, **options):
        return Node("n1", url=url, peers=["n1"], data_dir=tmp_path / name, groups={"default": machine}, **options)

    url, backup = f"memory://{uuid.uuid4().hex}", str(tmp_path / "kv.backup")
    with monkeypatch.context() as patch:
        patch.setattr(MachineName, "of", lambda *_: FORMER_NAME)
        with node("directory", Machine(), bootstrap=True), Client(url) as client:
            KV(client).put(b"old", b"1")
            wait_until(lambda: machine_in_backup(client, backup) == "raftplug_kv.KV", "the group stores the name")
    if source == "backup":
        url = f"memory://{uuid.uuid4().hex}"
        restore = ["restore", backup, "--id", "n1", "--peers", "n1", "--data-dir", str(tmp_path / "backup")]
        assert CliRunner().invoke(main, restore).exit_code == 0
    with node(source, machine if machine == "kv" else machine()), Client(url) as client:
        KV(client).put(b"new", b"2")
        assert [each[:2] for each in KV(client).prefix(b"")] == [(b"new", b"2"), (b"old", b"1")]


def test_a_node_that_still_runs_kv_accepts_the_name_of_machine():
    # That holds during a rolling upgrade, and after a rollback.
    assert FORMER_NAME.matches(MachineName.of(Machine()), renamed={})
    assert FORMER_NAME.matches(MachineName.of(Machine(), "kv"), renamed={})


@pytest.fixture
def outdated(monkeypatch):
    """A group that was stored at state machine version 1.  n1 and n2 have been upgraded, and n3 is down."""
    current = Machine.version
    monkeypatch.setattr(Machine, "version", 1)
    with VirtualCluster(Machine) as cluster:
        KV(cluster.client).put(b"d/old", b"\x01")
        cluster.sleep(2)
        cluster.kill("n3")
        monkeypatch.setattr(Machine, "version", current)
        for id in ("n1", "n2"):
            cluster.restart(id)
        assert KV(cluster.client).get(b"d/old") == b"\x01"
        yield cluster


@pytest.mark.parametrize(
    "call",
    [
        lambda client: DistributedDict(client, "d/", 2).update(a=1, b=2),
        lambda client: DistributedDict(client, "d/", 2).__setitem__("a", 1),
        lambda client: Catalog(KV(client, 2)).txn({"op": "txn", "success": [put(b"d/a", b"8")]}, [b"d/a"]),
    ],
    ids=["update", "setitem", "typed"],
)
def test_write_that_an_old_machine_version_lacks_raises_unsupported_and_changes_nothing(outdated, call):
    with pytest.raises(Unsupported, match="upgrade and start every member") as caught:
        call(outdated.client)
    assert was_executed(caught.value) is False
    assert [each.key for each in KV(outdated.client).prefix(b"")] == [b"d/old"]


def test_dict_update_waits_until_the_last_member_is_upgraded(outdated):
    shared = DistributedDict(outdated.client, "d/", None)
    update = outdated.spawn(shared.update, {"a": 1, "b": 2})
    outdated.sleep(3)
    assert not update.done()
    outdated.restart("n3")
    update.result(10)
    assert shared.copy() == {"a": 1, "b": 2, "old": 1}
    assert list(Catalog(KV(outdated.client)).dicts()) == [b"d/"]


def test_dict_is_read_and_mirrored_at_an_old_machine_version(outdated):
    shared = DistributedDict(outdated.client, "d/")
    assert shared["old"] == 1
    with shared.mirror() as mirror:
        KV(outdated.client).put(b"d/new", b"\x02")
        outdated.sleep(1)
        assert dict(mirror) == {"new": 2, "old": 1}


def test_unknown_operation_is_not_blamed_on_the_machine_version():
    with VirtualCluster(Machine) as cluster, pytest.raises(InvalidArgument, match="op must be one of") as caught:
        KV(cluster.client).change({"op": "putt"})
    assert not isinstance(caught.value, Unsupported)
