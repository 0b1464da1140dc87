"""Nodes scrub their files at staggered times and a bounded rate, repair any corruption, and disturb nothing."""

import os
from itertools import pairwise

import pytest

from raftplug import Settings
from raftplug.errors import StateDamaged
from raftplug.node import scrubber
from raftplug.storage.scrub import write_scrub_time
from raftplug.transport.memory import MemoryCluster
from support.deployment import IDS, Deployment, Ledger

INTERVAL_S = 12


class WithFiles(Ledger):
    is_damaged = False

    def verify_state_files(self):
        yield from [1 << 20] * 40
        if self.is_damaged:
            raise StateDamaged("a page fails its checksum", self.reset)

    def reset(self):
        self.items = []
        self.is_damaged = False
        return True


def deployment(tmp_path, machine=Ledger, interval_s=INTERVAL_S, **settings):
    return Deployment(tmp_path, {"a": machine}, settings=Settings(scrub_interval_ms=1000 * interval_s, **settings))


def scrub_of(site, id="n1"):
    return site.nodes[id].status()["scrub"]


def await_scrub(site, id="n1"):
    before = scrub_of(site, id)["last_ms"]
    site.until(lambda: scrub_of(site, id)["last_ms"] != before)
    return scrub_of(site, id)["last_ms"]


@pytest.mark.slow
def test_nodes_scrub_once_per_interval_at_staggered_times(tmp_path):
    with deployment(tmp_path) as site:
        site.start().sleep(2 * INTERVAL_S)
        times = [await_scrub(site, id) for id in (*IDS, "n1")]
        assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([4000] * 3, abs=500)
        assert site.client().status()["nodes"][0]["scrub"]["last_ms"] == times[-1]


@pytest.mark.slow
def test_restarts_neither_postpone_nor_repeat_a_scrub(tmp_path, monkeypatch):
    monkeypatch.setattr(scrubber, "_STAGGER_MS", 500)
    times = set()
    with deployment(tmp_path) as site:
        for _ in range(INTERVAL_S):
            site.restart("n1", peers=["n1"])
            site.sleep(3)
            times.add(scrub_of(site)["last_ms"])
    assert len(times) in (3, 4)


def test_scrub_time_in_the_future_does_not_postpone_the_next_scrub(tmp_path):
    with deployment(tmp_path) as site:
        site.start()
        write_scrub_time(str(tmp_path / "n1"), 2 * site.clock.wall_ms())
        site.restart("n1")
        assert await_scrub(site) <= site.clock.wall_ms()


def test_scrub_is_not_recorded_as_done_if_one_of_its_checks_raises(tmp_path, monkeypatch, caplog):
    with deployment(tmp_path, WithFiles, interval_s=1) as site:
        site.start()
        monkeypatch.setattr(WithFiles, "verify_state_files", lambda self: 1 / 0)
        site.sleep(3)
        assert scrub_of(site)["last_ms"] is None and "is incomplete" in caplog.text
        monkeypatch.undo()
        await_scrub(site)


def test_scrubs_can_be_disabled(tmp_path):
    assert Settings.load(environ={"RAFTPLUG_SCRUB_INTERVAL_MS": "off"}).scrub_interval_ms == 0
    with deployment(tmp_path, interval_s=0) as site:
        site.start().sleep(3)
        assert scrub_of(site) == {"last_ms": None, "interval_ms": 0, "running": False}


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Ledger, WithFiles])
def test_scrub_does_not_wake_an_idle_cluster(tmp_path, machine, monkeypatch):
    monkeypatch.setattr(MemoryCluster, "is_metered", True, raising=False)
    with deployment(tmp_path, machine, snapshot_entries=1) as site:
        site.start().client().propose(1)
        loops = [node._runtime.loop for node in site.nodes.values()]
        site.until(lambda: all(loop.inspect().resting for loop in loops))
        began_ms = site.clock.wall_ms()
        for _ in range(15 * INTERVAL_S):
            site.sleep(0.1)
            assert all(loop.inspect().resting for loop in loops)
        assert scrub_of(site)["last_ms"] > began_ms


@pytest.mark.slow
def test_slow_scrub_does_not_mistake_concurrent_compaction_for_corruption(tmp_path, monkeypatch):
    monkeypatch.setattr(scrubber, "BYTES_PER_S", 1 << 20)
    with deployment(tmp_path, interval_s=1, snapshot_entries=1) as site:
        site.start("n1", peers=["n1"]).client().propose(os.urandom(300_000))
        times = set()
        while len(times) < 4:
            site.client().propose(1)
            site.sleep(0.2)
            times.add(scrub_of(site)["last_ms"] or 0)
        assert all(later - earlier > 1500 for earlier, later in pairwise(sorted(times)))
        assert site.nodes["n1"].status()["damage"]["findings"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("snapshot_entries", [0, 2])
def test_scrub_finds_and_repairs_corruption_in_an_old_journal_file(tmp_path, snapshot_entries):
    items = [b"needle", *(os.urandom(200_000) for _ in range(7))]
    with deployment(tmp_path, snapshot_entries=snapshot_entries) as site:
        site.start()
        for item in items:
            site.client().propose(item)
        await_scrub(site)
        for file in (tmp_path / "n1").glob("raftplug.journal.*"):
            before = file.stat()
            file.write_bytes(file.read_bytes().replace(b"needle", b"noodle"))
            os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
        site.until(lambda: site.nodes["n1"].status()["damage"]["repairs"])
        await_scrub(site)
        counts = site.nodes["n1"].status()["damage"]
        await_scrub(site)
        assert site.nodes["n1"].status()["damage"] == counts
        site.kill("n1")
        site.start("n1", settings=Settings(repair_log=0))
        assert site.client().read(None, at="n1") == items


def test_scrub_finds_and_repairs_corruption_in_a_state_machines_files(tmp_path):
    with deployment(tmp_path, WithFiles) as site:
        site.start().client().propose(1)
        site.nodes["n1"]._runtime.machines["a"].is_damaged = True
        site.until(lambda: site.nodes["n1"].status()["damage"]["repairs"] == 1)
        await_scrub(site)
        assert site.client().read(None, at="n1") == [1]


def test_scrub_runs_verify_state_files_to_completion(tmp_path, monkeypatch):
    steps = iter([1, 1, 1])
    monkeypatch.setattr(WithFiles, "verify_state_files", lambda self: steps)
    with deployment(tmp_path, WithFiles, interval_s=1) as site:
        site.start("n1", peers=["n1"]).sleep(2)
        assert scrub_of(site)["last_ms"] is not None and not list(steps)


def test_scrubber_treats_each_shutdown_or_failure_flag_of_its_node_as_a_signal_to_stop(tmp_path, monkeypatch):
    with deployment(tmp_path) as site:
        runtime = site.start("n1", peers=["n1"]).nodes["n1"]._runtime
        loop = runtime.loop
        flags = [(runtime, "is_stopping"), (runtime, "has_failed"), (loop, "is_stopping"), (loop.calls, "closed")]
        for owner, flag in flags:
            assert not loop.scrubber._is_stopping()
            with monkeypatch.context() as patch:
                patch.setattr(owner, flag, True)
                assert loop.scrubber._is_stopping()
