"""Tests for backup files and streams, `restore`, and the commands `backup`, `verify`, `restore` and `snapshot`."""

from __future__ import annotations

import contextlib
import io
import json
import signal
import subprocess
import sys
import threading
import time
import tracemalloc
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftplug import Client, Node, core, errors
from raftplug.base.ids import names_digest
from raftplug.base.settings import Settings
from raftplug.cli.commands.backup.copying import _await_leader
from raftplug.client.admin import Admin
from raftplug.client.backup import Archive
from raftplug.client.groups import served_groups
from raftplug.errors import Unavailable
from raftplug.offline.restore import restore
from raftplug.storage.backup_format import Backup, Writer
from raftplug.storage.backup_format import verified as groups_in
from raftplug.storage.disk import DirectoryStorage
from raftplug.storage.records import MemoryStorage
from raftplug.storage.snapshot_format import Reader
from raftplug.testing import ThreeNodes, VirtualCluster
from support.backups import DATA, written
from support.leaders import node_of
from support.processes import PEERS, Cluster, cluster, invoke, raftplug, refused, server, succeeded
from support.waiting import wait_until
from support.world import Counter

__all__ = ["cluster", "server"]


def verified(path: Path) -> None:
    with Backup(path) as backup:
        backup.verify()


def test_backup_file_holds_its_group_snapshot_data_and_sessions(tmp_path: Path) -> None:
    snapshot = written(tmp_path / "file")
    with Backup(tmp_path / "file") as backup:
        backup.verify()
        assert (backup.group, backup.snapshot.index, backup.snapshot.digest) == ("g", 9, snapshot.digest)
        assert backup.reader().data() == DATA
        assert backup.reader().sessions.snapshot()[2][0][1] == "named"
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_backup_verification_detects_a_flipped_bit_in_any_byte(tmp_path: Path) -> None:
    path = tmp_path / "file"
    written(path, data="small")
    good = path.read_bytes()
    for at in range(len(good)):
        path.write_bytes(good[:at] + bytes([good[at] ^ 4]) + good[at + 1 :])
        with pytest.raises(errors.MalformedMessage, match=r"/file is "):
            verified(path)


@pytest.mark.parametrize(
    "change", [lambda data: data[:-1], lambda data: data + b"x", lambda data: b"", lambda data: b"RAFTPLUG"]
)
def test_restore_rejects_a_malformed_file_without_creating_a_directory(tmp_path: Path, change: Any) -> None:
    path = tmp_path / "file"
    written(path)
    path.write_bytes(change(path.read_bytes()))
    with pytest.raises(errors.MalformedMessage) as caught:
        restore(path, tmp_path / "n1", id="n1", peers=["n1"])
    assert "file" in str(caught.value) and "\n" not in str(caught.value)
    assert [each.name for each in tmp_path.iterdir()] == ["file"]


def test_writer_rejects_data_with_the_wrong_digest_and_leaves_no_file(tmp_path: Path) -> None:
    snapshot = written(tmp_path / "file", data="small")
    writer = Writer(tmp_path / "other", "g", snapshot)
    writer.write(bytes(snapshot.size))
    with pytest.raises(errors.MalformedMessage, match="digest"):
        writer.finish()
    writer.abandon()
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_nodes_restored_from_the_same_file_share_a_snapshot_and_a_new_cluster_id(tmp_path: Path) -> None:
    written(tmp_path / "file")
    made = [restore(tmp_path / "file", tmp_path / id, id=id, peers=["n1", "n2"]) for id in ("n1", "n2")]
    assert made[0].cluster == made[1].cluster
    assert made[0].snapshot == made[1].snapshot
    other = restore(tmp_path / "file", tmp_path / "m1", id="m1", peers=["m1"])
    founded = names_digest("g", ("n1", "n2"))  # The old cluster's ID until its first leader sets a new ID.
    assert len({made[0].cluster, other.cluster, founded}) == 3
    with contextlib.closing(DirectoryStorage(tmp_path / "n2", "n2")) as storage:
        stored = storage.load("g")
        assert stored is not None and stored.snapshot is not None
        assert stored.term > 4 and (stored.vote, stored.blocks, stored.leftovers) == (None, [], ())
        slot = stored.snapshot.slot
        reader = Reader(stored.snapshot, lambda number: storage.piece("g", slot, number))
        assert core.Configuration.from_plain(reader.configuration).voters == ("n1", "n2")
        assert storage.identity.names_digest == made[0].cluster
        assert len(reader.sessions) == 1
        assert reader.data() == DATA


def test_restore_rejects_invalid_peers_group_or_directory_and_changes_nothing(tmp_path: Path) -> None:
    written(tmp_path / "file")
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "mine").write_text("keep")
    for id, peers, directory, group in (
        ("n1", ["n2"], "new", None),
        ("n1", ["n1", "n1"], "new", None),
        ("n1", ["n1"], "new", "other"),
        ("n1", ["n1"], "full", None),
        ("n1", ["n1"], "file", None),
    ):
        with pytest.raises(errors.InvalidArgument):
            restore(tmp_path / "file", tmp_path / directory, id=id, peers=peers, group=group)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["file", "full"]
    assert (tmp_path / "full" / "mine").read_text() == "keep"


class Pipe(io.BytesIO):
    def seekable(self):
        return False

    seek = tell = None


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_restore_from_a_stream_on_a_full_disk_names_the_directory_and_the_remedy(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.TemporaryFile", lambda dir: Path("/dev/full").open("wb"))  # noqa: SIM115
    with pytest.raises(errors.DiskFull, match=r"next to .*new: no space left.*free some space"):
        restore(Pipe(b"stays in the buffer"), tmp_path / "new", id="n1", peers=["n1"])
    assert not list(tmp_path.iterdir())


def archived(directory, target, groups=("a", "b", "c")):
    """Write a backup file for each group, and an archive of all the groups to `target`."""
    with Archive(target, len(groups)) as archive:
        for group in groups:
            writer = archive.begin(group, written(directory / group, group, group))
            with Backup(directory / group) as backup:
                writer.write(backup.part(0))
    return target


@pytest.mark.slow
def test_multi_group_stream_is_rejected_if_truncated_or_corrupted_at_any_byte(tmp_path):
    good = archived(tmp_path, Pipe()).getvalue()
    assert [each.group for each in groups_in(Pipe(good), "pipe")] == ["a", "b", "c"]
    bad = [good + good, good[: good.index(b"RAFTPLUG", 1)] + good[good.rindex(b"RAFTPLUG") :]]
    for at in range(len(good)):
        bad += [good[:at], good[:at] + bytes([good[at] ^ 3]) + good[at + 1 :]]
    for data in bad:
        with pytest.raises(errors.MalformedMessage, match="pipe is "):
            groups_in(Pipe(data), "pipe")


def test_restore_from_an_archive_a_stream_or_per_group_files_yields_the_same_cluster(tmp_path):
    file, peers = archived(tmp_path, tmp_path / "all"), ["n1", "n2", "n3"]
    sources = {"n1": file, "n2": Pipe(file.read_bytes()), "n3": [tmp_path / group for group in "cab"]}
    assert len({restore(sources[id], tmp_path / id, id=id, peers=peers).cluster for id in peers}) == 1
    restore(file, tmp_path / "part", id="n1", peers=peers, group=["c", "a"])
    for name, groups in (("n1", "abc"), ("n2", "abc"), ("n3", "abc"), ("part", "ac")):
        with contextlib.closing(DirectoryStorage(tmp_path / name, None)) as storage:
            assert sorted(storage.groups()) == list(groups)
            assert all(storage.piece(group, 0, 0).endswith(group.encode()) for group in groups)
    with pytest.raises(errors.InvalidArgument, match="group 'b' is in both"):
        restore([file, tmp_path / "b"], tmp_path / "twice", id="n1", peers=peers)


def test_incomplete_archive_does_not_overwrite_the_previous_backup(tmp_path):
    snapshot, before = written(tmp_path / "file", "small"), (tmp_path / "file").read_bytes()
    with (
        pytest.raises(errors.InvalidArgument, match="incomplete"),
        Archive(tmp_path / "file", 2, overwrite=True) as new,
    ):
        new.begin("g", snapshot).write(before[-snapshot.size :])
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [before]


@pytest.mark.slow
def test_streams_are_written_and_restored_in_bounded_memory(tmp_path):
    snapshot = written(tmp_path / "file", [bytes(1 << 20)] * 64)
    tracemalloc.start()
    try:
        with Backup(tmp_path / "file") as backup, (tmp_path / "stream").open("w+b") as stream:
            with Archive(stream) as archive:
                writer = archive.begin("g", snapshot)
                for piece in backup.reader().pieces():
                    writer.write(piece)
            stream.seek(0)
            restore(stream, tmp_path / "n1", id="n1", peers=["n1"])
        assert tracemalloc.get_traced_memory()[1] < snapshot.size / 2
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_piping_backup_into_restore_copies_all_groups_to_a_new_node(server, tmp_path):
    def run(*words, data=b"", code=0):
        done = subprocess.run([sys.executable, "-m", "raftplug", *words], input=data, capture_output=True, timeout=100)
        assert done.returncode == code, done.stderr
        return done.stdout

    def node(name, groups, prefix, **more):
        machines = {group: Counter() for group in groups}
        return Node(
            "n1", peers=["n1"], url=server.url, data_dir=tmp_path / name, groups=machines, prefix=prefix, **more
        )

    with node("old", "ab", "piped", bootstrap=True) as old:
        for add, group in enumerate("ab", 1):
            old.propose({"add": add}, group=group, timeout=60).result()
        data = run("backup", "-", "--redis", server.url, "--prefix", "piped", "--json")
        with node("other", "c", "piped", bootstrap=True), Client(server.url, "c", prefix="piped") as client:
            client.info(60)
            assert served_groups(server.url, prefix="piped", including="b") == ["b", "a"]
            with pytest.raises(errors.InvalidArgument, match=r"several clusters .*a, b; c"):
                served_groups(server.url, prefix="piped")
    assert [each["group"] for each in json.loads(run("verify", "-", "--json", data=data))["groups"]] == ["a", "b"]
    assert b"cut off" in run("verify", "-", "--json", data=data[:-1], code=1)
    run("restore", "-", "--id", "n1", "--peers", "n1", "--data-dir", tmp_path / "new", data=data)
    with node("new", "ab", "piped-new") as new:
        assert [new.read(lambda counter: counter.value, group=group, timeout=60) for group in "ab"] == [1, 2]


# ------------------------------------------------------------------------------------------------------ real processes


@pytest.fixture
def three(cluster: Cluster) -> Cluster:
    cluster.start(*PEERS, bootstrap=True)
    for number in range(50):
        propose(cluster, {"op": "put", "key": f"k{number}", "value": "v" * number})
    return cluster


def propose(cluster: Cluster, transition: Any) -> None:
    with Client(cluster.server.url, group="g") as client:
        client.propose(transition)


def last_object(stdout: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(stdout.splitlines()[-1])
    return found


@pytest.mark.slow
def test_snapshot_command_takes_a_snapshot_on_every_node_or_on_the_given_id(three: Cluster) -> None:
    made = last_object(succeeded(three.run("snapshot", "--json")).stdout)["snapshots"]
    assert sorted(each["id"] for each in made) == list(PEERS)
    assert all(each["index"] >= 51 and each["bytes"] > 50 * 49 // 2 and len(each["digest"]) == 64 for each in made)
    again = last_object(succeeded(three.run("snapshot", "--id", "n2", "--json")).stdout)["snapshots"]
    assert [each for each in made if each["id"] == "n2"] == again, "nothing was applied since"
    propose(three, {"op": "put", "key": "more", "value": 1})
    with Client(three.server.url, group="g") as client:
        wait_until(lambda: client.snapshot("n2")["index"] > again[0]["index"], "a newer one")
    refused(three.run("snapshot", "--id", "n9", "--timeout", "2"), 1, "n9")


def test_closing_a_client_right_after_a_backup_does_not_delay_later_backups() -> None:
    with VirtualCluster(Counter) as cluster:
        for number in range(3):
            cluster.client.propose({"add": 1})
            with Client(cluster.url) as client:
                assert client.backup(io.BytesIO(), record=False, timeout=2)["index"] > number


@pytest.mark.parametrize("moment", ["before the download", "during the first write"])
def test_backup_succeeds_if_a_newer_snapshot_replaces_the_one_that_it_asked_for(monkeypatch, moment) -> None:
    indexes = []

    def replace_snapshot(now):
        if now == moment and not indexes:
            other.propose({"add": 1})
            indexes.append(other.snapshot()["index"])

    class Upload(io.BytesIO):
        def write(self, data):
            replace_snapshot("during the first write")
            return super().write(data)

    def download_late(*arguments, download=Admin.download):
        replace_snapshot("before the download")
        return download(*arguments)

    monkeypatch.setattr(Admin, "download", download_late)
    with VirtualCluster(Counter) as nodes, Client(nodes.url, prefix=nodes.prefix) as other:
        other.propose({"add": 1})
        done = nodes.client.backup(upload := Upload())
    (backup,) = groups_in(io.BytesIO(upload.getvalue()), "the upload")
    assert backup.snapshot.index == done["index"]
    assert (done["index"] >= indexes[0]) == (moment == "before the download")


def test_a_backup_that_gets_sigterm_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.setattr(Writer, "write", lambda *_: signal.getsignal(signal.SIGTERM)(signal.SIGTERM, None))
    handler = signal.getsignal(signal.SIGTERM)
    with ThreeNodes(Counter) as three:
        done = invoke("backup", str(tmp_path / "file"), "--url", three.url, "--group", "default")
    assert (done.returncode, list(tmp_path.iterdir())) == (143, [])
    assert signal.getsignal(signal.SIGTERM) is handler


def test_backup_progress_callback_can_call_the_same_client(tmp_path: Path) -> None:
    """The callback runs in the thread that called `backup`, so even a slow callback delays no other request."""
    settings = Settings(snapshot_piece_bytes=1_000, snapshot_window_bytes=1_000)
    storage, url = MemoryStorage("n1", cluster=bytes(range(16))), "memory://progress"
    with (
        Node("n1", peers=["n1"], url=url, storage=storage, state_machine=Counter(), bootstrap=True, settings=settings),
        Client(url=url, settings=settings) as client,
    ):
        client.propose({"add": 1, "tag": "x" * 10_000})
        seen: list[tuple[int, int, Any]] = []
        done = client.backup(tmp_path / "file", progress=lambda done, of: seen.append((done, of, client.status())))
    assert len(seen) > 1 and seen[-1][:2] == (done["bytes"], done["bytes"])
    with Backup(tmp_path / "file") as backup:
        backup.verify()


@pytest.mark.slow_cases
@pytest.mark.parametrize("node", [None, "n1"])
def test_backup_times_out_with_unavailable_if_no_node_serves_the_group(tmp_path: Path, node: str | None) -> None:
    began = time.monotonic()
    with Client(url="memory://nobody", group="g") as client, pytest.raises(Unavailable, match="no node of group 'g'"):
        client.backup(tmp_path / "file", id=node, timeout=0.3)
    assert time.monotonic() - began >= 0.29
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_restored_cluster_contains_writes_acknowledged_before_the_backup(three: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "backups" / "g.backup"
    file.parent.mkdir()
    stopping, acknowledged = threading.Event(), []

    def write() -> None:
        with Client(three.server.url, group="g") as client:
            while not stopping.is_set():
                number = len(acknowledged)
                client.propose({"op": "put", "key": f"w{number}", "value": number})
                acknowledged.append(number)

    writer = threading.Thread(target=write)
    writer.start()
    wait_until(lambda: len(acknowledged) > 20, "some are acknowledged")
    before = len(acknowledged)
    done = last_object(succeeded(three.run("backup", str(file), "--json")).stdout)
    stopping.set()
    writer.join()
    assert done["bytes"] > 0 and list(file.parent.iterdir()) == [file]
    with Backup(file) as backup:
        backup.verify()
        assert backup.snapshot.digest.hex() == done["digest"]
    refused(three.run("backup", str(file)), 2, "already exists")
    propose(three, {"op": "put", "key": "after", "value": "the backup"})
    succeeded(three.run("backup", str(file), "--force"))
    with Backup(file) as backup:
        assert backup.snapshot.index > done["index"]
    three.kill(*PEERS)
    new = Cluster(three.server, tmp_path / "restored", prefix="restored")
    try:
        digests = set()
        for id in ("m1", "m2", "m3"):
            directory = tmp_path / "restored" / id
            directory.parent.mkdir(exist_ok=True)
            arguments = (
                "restore",
                str(file),
                "--id",
                id,
                "--peers",
                "m1,m2,m3",
                "--data-dir",
                str(directory),
                "--json",
            )
            digests.add(last_object(succeeded(raftplug(*arguments)).stdout)["digest"])
        assert len(digests) == 1
        new.start("m1", "m2", "m3")
        assert new.read("after") == "the backup"
        assert [new.read(f"w{number}") for number in range(0, before, 5)] == list(range(0, before, 5))
        new.propose({"op": "put", "key": "new", "value": "life"})
        assert new.read("new") == "life"
        assert new.read("k7") == "v" * 7
    finally:
        new.end()


@pytest.mark.slow
def test_restore_command_rejects_a_nonempty_directory_or_a_non_backup_file_in_one_line(
    cluster: Cluster, tmp_path: Path
) -> None:
    file = tmp_path / "g.backup"
    with node_of(cluster, "n1", peers=["n1"], bootstrap=True):
        succeeded(cluster.run("backup", str(file)))
    arguments = ("--id", "n1", "--peers", "n1", "--data-dir")
    refused(invoke("restore", str(file), *arguments, str(tmp_path / "n1")), 2, "is not empty")
    file.write_bytes(b"something else")
    refused(invoke("restore", str(file), *arguments, str(tmp_path / "new")), 1, "not a raftplug backup")
    assert not (tmp_path / "new").exists()


def test_restore_help_says_that_clients_must_be_restarted() -> None:
    """Why: see test_client.py::test_client_does_not_switch_to_another_cluster_with_the_same_group."""
    text = " ".join(succeeded(invoke("restore", "--help")).stdout.split())
    assert "has a new cluster ID" in text and "restart every client" in text


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("line", "lacks"),
    [
        ('groups = {g = "kv", sql = "sqlite"}', True),
        ("", False),
        ('groups = {g = "kv"}', False),
        ('group = "sql"', True),
        ('groups = {sql = "${NOT_SET}"}', False),
    ],
)
def test_restore_refuses_to_leave_a_configured_group_empty_without_group_option(tmp_path, monkeypatch, line, lacks):
    written(tmp_path / "file")
    (tmp_path / "raftplug.toml").write_text(f"[raftplug]\n{line}\n")
    monkeypatch.setenv("RAFTPLUG_CONFIG", str(tmp_path / "raftplug.toml"))
    arguments = (str(tmp_path / "file"), "--peers", "old1,old2", "--data-dir", str(tmp_path / "new"), "--id", "old1")
    if lacks:
        refused(invoke("restore", *arguments), 2, "would start empty: sql;", "--group g")
        assert sorted(each.name for each in tmp_path.iterdir()) == ["file", "raftplug.toml"]
        arguments += ("--group", "g")
    assert ("would start empty: sql;" in succeeded(invoke("restore", *arguments)).stderr) == lacks


@pytest.mark.parametrize(("peers", "warns"), [("old2,old1", False), ("old1,old2,old3", True), ("old1", True)])
def test_restore_warns_if_the_peers_differ_from_the_backups_voters(tmp_path: Path, peers: str, warns: bool) -> None:
    written(tmp_path / "file")
    arguments = ("restore", str(tmp_path / "file"), "--peers", peers, "--data-dir", str(tmp_path / "new"), "--id")
    refused(invoke(*arguments, "n4"), 2, "the same --peers on every host", "repeat the restore")
    assert ("the backup's voters are old1, old2," in succeeded(invoke(*arguments, "old1")).stderr) == warns


@pytest.mark.parametrize("timeout", [1, 60])
def test_backup_error_suggests_the_stale_flag_if_there_is_no_leader(timeout: float) -> None:
    client = Mock(members=Mock(side_effect=Unavailable("no leader answered")))
    with pytest.raises(Unavailable, match=r"no leader answered: .*--stale"):
        _await_leader(client, "g", timeout)
