"""A snapshot, backup or download that does not fit fails on its own, and a leader with a full disk steps down."""

import asyncio
import contextlib
import io
import os

import pytest

import raftplug
from raftplug import Settings
from raftplug.cli.commands.status import headline
from raftplug.errors import Unavailable
from raftplug.kit.probes import unready
from raftplug.replica.leader import full_disk
from raftplug.storage.backup_format import verified
from support.blobs import Blob, MeasuredBlob
from support.deployment import IDS, Deployment
from support.file_jobs import seeded_file_jobs
from support.processes import invoke, succeeded
from support.small_disks import PLENTY, SmallDisks

MB = 1 << 20


class Page(raftplug.Replicated):
    data = b""

    @raftplug.replicated
    def put(self, data):
        self.data = data


@pytest.fixture(autouse=True)
def immediate_file_jobs():
    """Virtual time does not wait for the threads that create and remove files, so their work must take no time."""
    with seeded_file_jobs(0, most_syncs=0):
        yield


@contextlib.contextmanager
def cluster(root, machine, size, is_quota=False, **settings):
    with SmallDisks(root, 0, is_quota) as disks, Deployment(root, {"a": machine}, settings=Settings(**settings)) as d:
        d.start().client().propose(["size", size], 20)
        d.sleep(0.3)
        yield d, disks, d.nodes["n1"].status("a")["leader"]


@pytest.mark.slow
@pytest.mark.parametrize("is_quota", [False, True], ids=["ENOSPC", "EDQUOT"])
@pytest.mark.parametrize("machine", [Blob, MeasuredBlob])
def test_backup_that_does_not_fit_fails_frees_its_space_and_blocks_no_write(tmp_path, machine, is_quota):
    with cluster(tmp_path, machine, 12 * MB, is_quota) as (d, disks, leader):
        term = d.nodes[leader].status("a")["term"]
        disks.leave(leader, 10 * MB)
        for number in range(3):
            with pytest.raises(Unavailable, match=f"no room for a snapshot on {leader}"):
                d.client().backup(io.BytesIO(), timeout=60)
            d.client().propose(number, 0.1)
            d.sleep(0.2)
            assert disks.free(leader) > 7 * MB
        assert d.codes(leader) - {"disk_nearly_full"} == {"snapshot_no_room"}
        assert d.nodes[leader].status("a")["term"] == term
        disks.leave(leader, PLENTY)
        d.client().backup(file := io.BytesIO(), timeout=1)
        assert verified(io.BytesIO(file.getvalue()), "it")[0].snapshot.size > 12 * MB
        assert "snapshot_no_room" not in d.codes(leader)


@pytest.mark.slow
def test_snapshot_succeeds_on_a_nearly_full_disk_after_the_state_has_shrunk(tmp_path):
    with cluster(tmp_path, Blob, 12 * MB) as (d, disks, leader):
        d.client().snapshot(leader)
        disks.leave(leader, 4 * MB)
        d.client().propose(["size", 1000])
        d.client().snapshot(leader)
        assert "snapshot_no_room" not in d.codes(leader)


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Blob, MeasuredBlob])
def test_snapshot_that_does_not_fit_is_retried_with_backoff_until_the_state_shrinks(tmp_path, machine, caplog):
    with cluster(tmp_path, machine, 3 * MB) as (d, disks, leader):
        disks.leave(leader, 2 * MB)
        with pytest.raises(Unavailable, match="no room"):
            d.client().snapshot(leader)
        d.sleep(8)
        assert caplog.text.count("no room for a snapshot") == 4
        d.client().propose(["size", 1000])
        shrunk_at = d.nodes[leader].status("a")["applied"]
        d.until(lambda: d.nodes[leader].status("a")["metrics"]["snapshot_index"] >= shrunk_at, 8)
        assert "snapshot_no_room" not in d.codes(leader)


@pytest.mark.slow
def test_a_backup_of_keyed_objects_that_does_not_fit_stops_no_replica(tmp_path):
    groups = {"a": lambda: raftplug.keyed(Page)}
    with SmallDisks(tmp_path) as disks, Deployment(tmp_path, groups, peers=["n1"]) as d:
        pages = raftplug.objects(Page, d.start("n1").client())
        # Writes alternate with their seals.  Only while space is short does the journal spread them over both sides.
        disks.leave("n1", 40 * MB)
        for number in range(30):
            pages[str(number)].put(os.urandom(270_000))
        disks.leave("n1", 3 * MB)
        for _ in range(2):
            with pytest.raises(Unavailable, match="no room"):
                d.client().backup(io.BytesIO())
            pages["0"].put(b"small")
            assert d.codes("n1") - {"disk_nearly_full"} == {"snapshot_no_room"} and disks.free("n1") > MB
        disks.leave("n1", PLENTY)
        assert d.client().backup(io.BytesIO())["bytes"] > 7 * MB


def test_snapshot_stream_is_closed_immediately_when_it_does_not_fit(tmp_path):
    """The stream may hold a temporary file."""
    open_streams = []

    class Streams(MeasuredBlob):
        def stream_snapshot(self, index, term):
            return self._parts(index)

        def _parts(self, index):
            open_streams.append(index)
            try:
                yield from (bytes(MB) for _ in range(self.size // MB))
            finally:
                open_streams.remove(index)

        def load_snapshot(self, index, term, pieces):
            self.size = sum(map(len, pieces))

    with cluster(tmp_path, Streams, 8 * MB) as (d, disks, leader):
        disks.leave(leader, 2 * MB)
        with pytest.raises(Unavailable, match="no room"):
            d.client().snapshot(leader)
        assert not open_streams


@pytest.mark.slow
def test_snapshot_download_that_does_not_fit_takes_no_space_and_is_retried(tmp_path):
    with cluster(tmp_path, Blob, 4 * MB, keep_entries=0) as (d, disks, leader):
        late = next(id for id in IDS if id != leader)
        d.cut = {late}
        d.client().propose(1)
        d.sleep(1)
        d.client().propose(2)
        d.client().snapshot(leader)
        disks.leave(late, 3 * MB)
        d.cut = set()
        d.until(lambda: "download_no_room" in d.codes(late))
        d.sleep(2)
        assert disks.free(late) > 3 * MB - 4096 and "disk_full" not in d.codes(late)
        disks.leave(late, PLENTY)
        assert d.nodes[late].read(None, group="a", timeout=5) == [1, 2]


def test_a_stop_does_not_wait_for_a_snapshot_that_does_not_fit(tmp_path, caplog):
    with cluster(tmp_path, MeasuredBlob, 4 * MB) as (d, disks, leader):
        disks.leave(leader, 2 * MB)
        began = d.clock.monotonic()
        d.stop(leader)
        assert d.clock.monotonic() - began < 1 and "the disk is full" in caplog.text


def test_leader_with_a_full_disk_transfers_leadership_without_an_election_timeout(tmp_path):
    with cluster(tmp_path, Blob, 0) as (d, disks, leader):
        disks.leave(leader, 0)
        d.client().propose(os.urandom(400_000), 0.2)
        assert "disk_full" in d.codes(leader)


def test_idle_followers_replace_a_leader_with_a_full_disk_even_if_its_transfer_message_is_lost(tmp_path, monkeypatch):
    """The voters still hear the leader's node, so they would otherwise wait forever."""
    with cluster(tmp_path, Blob, 0) as (d, disks, leader):
        d.until(lambda: all(node.status("a")["quiesced"] for node in d.nodes.values()))
        monkeypatch.setattr(full_disk, "heard", lambda *_: [])
        disks.leave(leader, 0)
        d.cut = {leader}  # The entry that would wake them is lost, too.
        d.nodes[leader].propose(bytes(400_000), group="a")
        d.sleep(0.01)
        d.cut = set()
        assert "disk_full" in d.codes(leader)
        assert [id for id in IDS if d.nodes[id].status("a")["quiesced"]] == [id for id in IDS if id != leader]
        d.client().propose(1, 3)


@pytest.mark.slow
def test_status_shows_download_no_room_for_a_joining_node_without_space_for_the_snapshot(tmp_path):
    settings = Settings(keep_entries=0)
    with SmallDisks(tmp_path) as disks, Deployment(tmp_path, {"a": Blob}, peers=["n1"], settings=settings) as d:
        d.start("n1").client().propose(["size", 4 * MB], 20)
        d.client().snapshot("n1")
        d.cut = {"n3"}
        d.start("n3")
        disks.leave("n3", 3 * MB)
        d.cut = set()
        d.until(lambda: "download_no_room" in d.codes("n3"))
        for _ in range(5):
            d.sleep(1.3)
            d.forget_clients()
            status = d.client().status()
            assert [node["id"] for node in status["nodes"]] == ["n1", "n3"]
            assert "download_no_room" in [each["code"] for each in status["nodes"][1]["problem_details"]]
            assert status["obstacle"] is None and status["groups"][0]["state"] == "degraded"
            assert status["nodes"][1]["role"] == "learner" and "1 of 1 up" in headline(status)
        told = invoke("status", "--redis", d.url, "--group", "a")
        assert told.returncode == 0 and "no room for a download on n3" in told.stdout
        row = d.nodes["n3"].status("a")
        assert row["obstacle"] is None
        assert "members yet (download_no_room)" in asyncio.run(unready(d.nodes["n3"], "a", 1, row))
        d.kill("n1")
        d.until(lambda: d.nodes["n3"].status("a")["obstacle"])


@contextlib.contextmanager
def two_groups_with_room_for_one_snapshot(root, machine):
    """Yield a single node whose groups have snapshots of 12 MB.  Each new snapshot frees the space of the old one."""
    groups, settings = dict.fromkeys("ab", machine), Settings(snapshot_entries=20)
    with SmallDisks(root) as disks, Deployment(root, groups, peers=["n1"], settings=settings) as d:
        d.start("n1")
        disks.leave("n1", 100 * MB)
        for group in groups:
            d.client(group).propose(["size", 12 * MB], 20)
            d.client(group).snapshot()
            d.client(group).propose(1)
        disks.leave("n1", 22 * MB)
        yield d


@pytest.mark.parametrize("cause", ["the log", "a backup", "a shutdown"])
def test_groups_take_turns_if_their_snapshots_do_not_fit_together(tmp_path, caplog, cause):
    with two_groups_with_room_for_one_snapshot(tmp_path, MeasuredBlob) as d:
        applied = {group: d.nodes["n1"].status(group)["applied"] for group in "ab"}
        if cause == "the log":
            for future in [d.nodes["n1"].propose(2, group=group) for _ in range(20) for group in "ab"]:
                future.result(5)
            d.sleep(0.9)  # An abandoned snapshot would be retried after a second.
        elif cause == "a backup":
            succeeded(invoke("backup", str(tmp_path / "all.backup"), "--url", d.url))
        else:
            d.restart("n1")
        assert "no room" not in caplog.text
        for group, index in applied.items():
            assert d.nodes["n1"].status(group)["metrics"]["snapshot_index"] >= index
