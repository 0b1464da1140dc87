"""A node repairs its journal and its stored snapshot: from memory while it runs, and from the leader at startup.

The fixture `d` runs three nodes that have the first half of ITEMS in a snapshot, and the rest in the log.
"""

import errno
import os
import shutil

import pytest
from click.testing import CliRunner

from raftplug import Settings
from raftplug.cli import main
from raftplug.cli.commands import members, verify
from raftplug.errors import Corrupt, StateDamaged
from raftplug.storage.journal.files import Files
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
    """Corrupt each copy of `text` as a disk would, keeping the modification time.  Return the changed files."""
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
def test_journal_file_reported_as_corrupt_is_rewritten_from_memory(d, text):
    for path in flip(d.root / "n1", text):
        d.nodes["n1"]._storage.repair_file(path.name, "a flipped bit")
    assert_repaired(d, "n1")


@pytest.mark.parametrize("side", "ab")
@pytest.mark.slow
def test_a_running_node_repairs_a_truncated_journal_file(d, side):
    os.truncate(d.root / "n1" / f"raftplug.journal.000001.{side}", 100)
    assert_repaired(d, "n1")


@pytest.mark.slow
def test_a_running_node_repairs_unreadable_journal_files(d, monkeypatch):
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
def test_leader_with_a_corrupt_snapshot_still_brings_an_empty_node_up_to_date(d):
    leader = d.nodes["n1"].leader
    other = next(id for id in IDS if id != leader)
    flip(d.root / leader, b"in the snapshot")
    d.replace_volume(other)
    d.until(lambda: d.has_caught_up(other))
    assert d.nodes[other].read(None) == ITEMS
    assert_repaired(d, leader)


@pytest.mark.slow
def test_backup_from_a_node_with_a_corrupt_snapshot_is_valid_and_repairs_the_node(d):
    d.client().snapshot("n1")
    flip(d.root / "n1", b"in the snapshot")
    d.client().backup(d.root / "backup", id="n1")
    assert CliRunner().invoke(verify.command, [str(d.root / "backup")]).exit_code == 0
    assert_repaired(d, "n1")


@pytest.mark.parametrize("has_joined", [False, True])
@pytest.mark.parametrize("text", [b"in the snapshot", b"in the log", b"data directory"])
@pytest.mark.slow_cases
def test_node_that_starts_with_a_corrupt_journal_repairs_it(d, text, has_joined):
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
def test_node_with_a_corrupt_snapshot_still_votes_and_is_repaired_by_the_new_leader(d):
    for id in IDS:
        d.kill(id)
    flip(d.root / "n1", b"in the snapshot")
    d.start("n1", "n2")
    assert d.until(lambda: d.nodes["n1"].read(None)) == ITEMS


@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.slow
def test_replica_whose_state_and_snapshot_are_both_corrupt_gets_its_state_from_a_peer(d, leads):
    id = next(id for id in IDS if (d.nodes[id].leader == id) == leads)
    d.client().snapshot(id)
    flip(d.root / id, b"in the snapshot")
    loop = d.nodes[id]._loop
    driver = loop.drivers["a"]
    damage = StateDamaged("a bad page", lambda: driver.machine.items.clear() or True)
    loop.call(driver, driver.job.stop, damage)
    assert_repaired(d, id)


@pytest.mark.slow
def test_start_with_a_corrupt_snapshot_fails_if_repair_log_is_off(d):
    d.kill("n1")
    flip(d.root / "n1", b"in the snapshot")
    with pytest.raises(Corrupt, match="empty directory"):
        d.start("n1", settings=Settings(repair_log=0))


@pytest.mark.slow
def test_suggested_members_recover_works_when_all_logs_are_corrupt(d):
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
def test_corrupt_format_file_is_rewritten_whatever_its_size(d, size):
    d.kill("n1")
    (d.root / "n1" / "raftplug.journal").write_bytes(os.urandom(size))
    d.start("n1")
    assert_repaired(d, "n1")


@pytest.mark.slow
def test_suggested_remedy_works_when_another_process_deletes_a_journal_file(d):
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
def test_verify_suggests_restoring_a_backup_for_a_corrupt_sole_node(tmp_path):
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
