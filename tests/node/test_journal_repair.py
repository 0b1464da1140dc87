"""A node repairs its journal and its stored snapshot: from memory while it runs, and from the leader at a start."""

import errno
import os
import shutil

import pytest
from click.testing import CliRunner

from raftplug import Settings
from raftplug.cli import main, members, verify
from raftplug.errors import Corrupt, StateDamaged
from raftplug.storage.files import Files
from support.deployment import IDS, Deployment

ITEMS = ["in the snapshot", *range(5), "in the log", *range(5)]


@pytest.fixture
def d(tmp_path):
    with Deployment(tmp_path, settings=Settings(keep_entries=1, min_free_disk_bytes=0)) as deployment:
        deployment.start()
        for item in ITEMS:
            if item == "in the log":
                deployment.sleep(1)
                for id in IDS:
                    deployment.client().snapshot(id)
            deployment.client().propose(item)
        deployment.sleep(1)
        yield deployment


def flip(directory, text):
    """Change each copy of `text` as a disk does, without a new time of modification.  Return the files."""
    paths = [path for path in directory.glob("raftplug.journal*") if text in path.read_bytes()]
    assert paths
    for path in paths:
        before = path.stat()
        with open(path, "r+b") as file:
            file.write(path.read_bytes().replace(text, text.capitalize()))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    return paths


def verdict(directory):
    """Return what `raftplug verify` says about a damaged directory."""
    result = CliRunner().invoke(main, ["verify", str(directory)])
    assert result.exit_code == 1
    return result.output


def assert_repaired(d, id):
    d.sleep(1)
    d.until(lambda: not d.codes(id) and d.has_caught_up(id))
    assert d.nodes[id].failure is None
    assert d.nodes[id].status()["damage"]["repairs"]
    d.kill(id)
    result = CliRunner().invoke(verify.command, [str(d.root / id)])
    assert result.exit_code == 0, result.output
    d.start(id, settings=Settings(repair_log=0))
    assert d.nodes[id].read(None) == ITEMS


@pytest.mark.parametrize("text", [b"in the snapshot", b"in the log", pytest.param(b"raftplug", marks=pytest.mark.slow)])
def test_a_reported_file_is_written_again_from_memory(d, text):
    for path in flip(d.root / "n1", text):
        d.nodes["n1"]._storage.repair_file(path.name, "a flipped bit")
    assert_repaired(d, "n1")


@pytest.mark.parametrize("lane", "ab")
@pytest.mark.slow
def test_a_running_node_survives_a_truncated_file(d, lane):
    os.truncate(d.root / "n1" / f"raftplug.journal.000001.{lane}", 100)
    assert_repaired(d, "n1")


@pytest.mark.slow
def test_a_running_node_survives_unreadable_files(d, monkeypatch):
    storage = d.nodes["n1"]._storage

    def failing(read):
        def attempt(files, name, *place):
            if files is storage.rows._files and ".000001." in name:
                raise OSError(errno.EIO, "Input/output error")
            return read(files, name, *place)

        return attempt

    monkeypatch.setattr(Files, "read", failing(Files.read))
    monkeypatch.setattr(Files, "read_at", failing(Files.read_at))
    d.client().snapshot("n1")
    d.until(lambda: d.client().backup(d.root / "backup", id="n1"))
    assert_repaired(d, "n1")


@pytest.mark.slow
def test_a_leader_with_a_damaged_snapshot_fills_a_new_host(d):
    leader = d.nodes["n1"].leader
    other = next(id for id in IDS if id != leader)
    flip(d.root / leader, b"in the snapshot")
    d.replace_volume(other)
    d.until(lambda: d.has_caught_up(other))
    assert d.nodes[other].read(None) == ITEMS
    assert_repaired(d, leader)


@pytest.mark.slow
def test_a_backup_gets_a_new_snapshot_at_the_same_index(d):
    d.client().snapshot("n1")
    flip(d.root / "n1", b"in the snapshot")
    d.client().backup(d.root / "backup", id="n1")
    assert CliRunner().invoke(verify.command, [str(d.root / "backup")]).exit_code == 0
    assert_repaired(d, "n1")


@pytest.mark.parametrize("has_joined", [False, True])
@pytest.mark.parametrize("text", [b"in the snapshot", b"in the log", b"data directory"])
@pytest.mark.slow_cases
def test_a_node_that_starts_with_damage_repairs_it(d, text, has_joined):
    if has_joined:
        d.replace_volume("n1")
        d.until(lambda: d.has_caught_up("n1"))
    d.kill("n1")
    flip(d.root / "n1", text)
    said = verdict(d.root / "n1")
    assert "start the node, which repairs this" in said and "replace" not in said
    d.start("n1")
    assert_repaired(d, "n1")


@pytest.mark.slow
def test_a_node_without_its_snapshot_helps_to_elect_the_one_that_repairs_it(d):
    for id in IDS:
        d.kill(id)
    flip(d.root / "n1", b"in the snapshot")
    d.start("n1", "n2")
    assert d.until(lambda: d.nodes["n1"].read(None)) == ITEMS


@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.slow
def test_a_machine_that_is_reset_beside_a_damaged_snapshot_gets_the_state_of_a_peer(d, leads):
    id = next(id for id in IDS if (d.nodes[id].leader == id) == leads)
    d.client().snapshot(id)
    flip(d.root / id, b"in the snapshot")
    loop = d.nodes[id]._loop
    driver = loop.drivers["a"]
    damage = StateDamaged("a bad page", lambda: driver.machine.items.clear() or True)
    loop.call(driver, driver.job.stop, damage)
    assert_repaired(d, id)


@pytest.mark.slow
def test_a_damaged_snapshot_is_refused_where_repair_is_off(d):
    d.kill("n1")
    flip(d.root / "n1", b"in the snapshot")
    with pytest.raises(Corrupt, match="empty directory"):
        d.start("n1", settings=Settings(repair_log=0))


@pytest.mark.slow
def test_the_remedy_for_logs_that_are_all_damaged_works(d):
    for id in IDS:
        d.kill(id)
        flip(d.root / id, b"in the log" if id == "n2" else b"in the snapshot")
    d.start().sleep(10)
    remedies = {each["code"]: each["remedy"] for each in d.nodes["n1"].status()["problem_details"]}
    assert "`raftplug members recover` on the one with the highest LAST" in remedies["log_repair"]
    survivor = max(IDS, key=lambda id: d.nodes[id].status()["last"])
    d.forget_clients()
    d.stop()
    arguments = ["recover", "--unsafe", "--id", survivor, "--data-dir", str(d.root / survivor), "--url", d.url]
    result = CliRunner().invoke(members.command, arguments)
    assert result.exit_code == 0, result.output
    d.start(survivor)
    for id in sorted(set(IDS) - {survivor}):
        shutil.rmtree(d.root / id)
        d.start(id)
    d.until(lambda: all(map(d.has_caught_up, IDS)))
    assert d.client().read(None) == ITEMS[:6]


@pytest.mark.parametrize("size", [0, 34, 4096])
@pytest.mark.slow
def test_the_format_file_is_written_again_whatever_it_holds(d, size):
    d.kill("n1")
    (d.root / "n1" / "raftplug.journal").write_bytes(os.urandom(size))
    d.start("n1")
    assert_repaired(d, "n1")


@pytest.mark.slow
def test_the_remedies_for_a_journal_that_another_process_deletes_work(d):
    (d.root / "n1" / "raftplug.journal.000001.a").unlink()
    assert "restart the node" in str(d.until(lambda: d.nodes["n1"].failure))
    d.kill("n1")
    assert "same id on an empty directory" in verdict(d.root / "n1")
    with pytest.raises(Corrupt, match="same id on an empty directory"):
        d.start("n1")
    shutil.rmtree(d.root / "n1")
    d.start("n1")
    assert d.until(lambda: d.nodes["n1"].read(None)) == ITEMS


@pytest.mark.slow
def test_the_only_node_is_told_to_restore_a_backup(tmp_path):
    with Deployment(tmp_path, peers=["n1"]) as d:
        d.start("n1")
        for item in ITEMS:
            d.client().propose(item)
        d.kill("n1")
        flip(d.root / "n1", b"in the log")
        assert "restore a backup" in verdict(d.root / "n1")


@pytest.mark.parametrize("method", ["read", "read_at"])
@pytest.mark.slow
def test_verify_names_the_file_that_cannot_be_read(d, monkeypatch, method):
    for _ in range(3):
        d.client().propose(os.urandom(300_000))  # The newest files are read only once.
    d.forget_clients()
    for id in IDS:
        d.kill(id)
    read = getattr(Files, method)

    def failing(files, name, *place):
        if name.endswith("1.b"):
            raise OSError(errno.EIO, "Input/output error")
        return read(files, name, *place)

    monkeypatch.setattr(Files, method, failing)
    assert "raftplug.journal.000001.b could not be read" in verdict(d.root / "n1")
