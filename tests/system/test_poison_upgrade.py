"""Real nodes of 0.9.2 and of this release, and the arguments that stop every replica of 0.9.2."""

import re
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from raftplug.errors import RaftplugError, TransitionFailed
from raftplug.testing import NodeProcesses
from support.earlier_releases import PYTHON_CORE, unpack_source
from support.processes import PEERS, invoke, succeeded
from support.profiles import NANOSECONDS, UNKNOWN_ZONE
from support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.process, pytest.mark.server]

TESTS = Path(__file__).parents[1]
PROFILE = "support.profiles:Profile"
ZONE_CALL = ["move_checked", UNKNOWN_ZONE]
TIMEOUT_S = 60


class Releases(NodeProcesses):
    """Starts each node as "new", "old" (0.9.2) or "old without tzdata"."""

    def __init__(self, machine, directory):
        super().__init__(machine, (), directory=directory)
        unpack_source(directory, "aebd292", "src")
        (directory / "hide").mkdir()
        (directory / "hide/tzdata.py").write_text("raise ImportError('tzdata is hidden')\n")
        self.paths = {
            "new": [TESTS],
            "old": [directory / "src", TESTS],
            "old without tzdata": [directory / "src", directory / "hide", TESTS],
        }

    def begin(self, release, id, **environment):
        path = ":".join(map(str, self.paths[release]))
        self.start(id, "--bootstrap", "--peers", ",".join(PEERS), PYTHONPATH=path, **PYTHON_CORE, **environment)

    def run(self, release, *ids, **environment):
        for id in ids:
            self.begin(release, id, **environment)
        self.wait_for(*ids)

    def poison(self, transition):
        """Stop a quorum of 0.9.2 with a transition, and then the remaining node.  Return the transition's future."""
        future = self.client.propose_async(transition, timeout=4 * TIMEOUT_S)
        wait_until(lambda: sum(each.process.poll() == 1 for each in self.nodes.values()) >= 2, "two nodes to exit")
        self.stop_all()
        return future

    def stop_all(self):
        while self.nodes:
            self.nodes.popitem()[1].end()

    def problems(self, id):
        return [row["problems"] for row in self.client.status()["nodes"] if row["id"] == id]

    def check_agreement(self):
        """Wait until all running nodes have applied the same log, and have no problem with its outcomes."""

        def agree():
            with suppress(RaftplugError):
                rows = [row for row in self.client.status()["nodes"] if row["id"] in self.nodes]
                is_even = len({row["applied"] for row in rows}) == 1 and len(rows) == len(self.nodes)
                return is_even and all(row["applied"] == row["commit"] for row in rows)

        wait_until(agree, "all nodes to apply the log")
        for id, node in self.nodes.items():
            assert node.process.poll() is None, node.stderr()
            assert "differs" not in self.log(id) and "diverged" not in self.log(id), self.log(id)


@pytest.mark.parametrize(
    ("machine", "good", "bad", "kind"),
    [
        (PROFILE, ["keep", 1], ZONE_CALL, "ValueError"),
        (PROFILE, ["keep", 1], ["report", NANOSECONDS], "OSError"),
        ("support.profiles:Expiring", 3600, 2.5, None),
    ],
    ids=["zone", "nanoseconds", "fractional ttl"],
)
def test_group_stopped_by_a_poison_entry_on_0_9_2_resumes_after_the_upgrade(machine, good, bad, kind, tmp_path):
    with Releases(machine, tmp_path) as cluster:
        cluster.run("old", *PEERS)
        cluster.client.propose(good, timeout=TIMEOUT_S)
        future = cluster.poison(bad)
        cluster.run("new", *PEERS)
        assert getattr(future.exception(TIMEOUT_S), "kind", None) == kind
        cluster.client.propose(good, timeout=TIMEOUT_S)
        cluster.check_agreement()


def test_unknown_time_zone_fails_with_the_same_error_as_on_0_9_2_without_tzdata(tmp_path):
    with Releases(PROFILE, tmp_path) as cluster:
        cluster.run("old without tzdata", "n1")
        cluster.run("new", "n2", "n3")
        failures = []
        for leader in ("n1", "n2"):
            cluster.client.propose(["keep", 1], timeout=TIMEOUT_S)
            cluster.client.transfer_leadership(leader, timeout=TIMEOUT_S)
            with pytest.raises(TransitionFailed) as raised:
                cluster.client.propose(["move_to", UNKNOWN_ZONE], timeout=TIMEOUT_S)
            failures.append((raised.value.kind, raised.value.message))
        assert failures == [("ZoneInfoNotFoundError", f"'No time zone found with key {UNKNOWN_ZONE}'")] * 2
        cluster.check_agreement()


def test_node_on_0_9_2_stops_at_an_unknown_time_zone_and_catches_up_after_its_upgrade(tmp_path):
    with Releases(PROFILE, tmp_path) as cluster:
        cluster.run("old", "n1")
        cluster.run("new", "n2", "n3")
        cluster.client.propose(["keep", 1], timeout=TIMEOUT_S)
        with pytest.raises(TransitionFailed, match="no such time zone"):
            cluster.client.propose(ZONE_CALL, timeout=TIMEOUT_S)
        assert cluster.nodes.pop("n1").wait() == 1
        assert cluster.client.propose(["keep", 1], timeout=TIMEOUT_S) == 2
        cluster.run("new", "n1")
        cluster.check_agreement()


def test_entry_skipped_on_0_9_2_stays_skipped_after_upgrade_catch_up_and_restore(tmp_path):
    archive, backup = str(tmp_path / "archive"), str(tmp_path / "backup")
    with Releases(PROFILE, tmp_path) as cluster:
        cluster.run("old", *PEERS, RAFTPLUG_ARCHIVE_DIR=archive)
        cluster.client.propose(["keep", 1], timeout=TIMEOUT_S)
        succeeded(invoke("backup", backup, "--url", cluster.url, "--group", "default"))
        future = cluster.poison(ZONE_CALL)
        index = re.search(r"it stopped at entry (\d+)", "".join(map(cluster.log, PEERS)))[1]
        succeeded(invoke("skip", *(str(tmp_path / id) for id in PEERS), "--entry", index))

        # Only n1 hears that n3 holds at the entry.  n3 is then down until after the upgrade, and misses the decision.
        cluster.run("old", "n1", "n3", RAFTPLUG_ARCHIVE_DIR=archive)
        wait_until(lambda: "waits for n2 to hold" in str(cluster.problems("n1")), "n1 to hear n3")
        cluster.kill("n3")
        cluster.run("old", "n2", RAFTPLUG_ARCHIVE_DIR=archive)
        cluster.client.transfer_leadership("n1", timeout=TIMEOUT_S)
        assert future.exception(TIMEOUT_S).kind == "EntrySkipped"
        cluster.stop_all()

        # A leader discards its log after a skip.  If it could commit without n3, n3 might get only a snapshot.
        cluster.run("new", "n1", "n3", RAFTPLUG_ARCHIVE_DIR=archive)
        assert cluster.client.propose(["keep", 1], timeout=TIMEOUT_S) == 2
        cluster.run("new", "n2", RAFTPLUG_ARCHIVE_DIR=archive)
        cluster.check_agreement()
        assert f"entry {index} is skipped" in cluster.nodes["n3"].stderr()
        for node in cluster.nodes.values():
            assert node.end(signal.SIGTERM) == 0

    # The replay fails unless each entry has its sealed outcome, and executing the skipped entry would give another.
    target = ("--id", "p1", "--peers", "p1", "--data-dir", str(tmp_path / "p1"))
    succeeded(invoke("restore", backup, "--archive", archive, "--machine", PROFILE, *target))
    with NodeProcesses(PROFILE, (), directory=tmp_path) as restored:
        restored.start("p1", PYTHONPATH=str(TESTS))
        assert restored.client.propose(["keep", 1], timeout=TIMEOUT_S) == 3


def test_killed_node_can_roll_back_past_an_unknown_time_zone_only_after_a_graceful_shutdown(tmp_path):
    """These are the steps in docs/upgrading.md.  n3 is never upgraded, so the group keeps the old protocol."""
    with Releases(PROFILE, tmp_path) as cluster:
        cluster.run("old", *PEERS)
        cluster.client.propose(["keep", 1], timeout=TIMEOUT_S)
        cluster.check_agreement()
        for id in PEERS:
            assert cluster.nodes.pop(id).end(signal.SIGTERM) == 0
        cluster.run("new", "n1", "n2")
        with pytest.raises(TransitionFailed, match="no such time zone"):
            cluster.client.propose(ZONE_CALL, timeout=TIMEOUT_S)
        cluster.check_agreement()
        cluster.kill("n1")
        cluster.begin("old", "n1")
        assert cluster.nodes.pop("n1").wait() == 1
        assert "it stopped at entry" in cluster.log("n1")

        cluster.run("new", "n1")
        for id in ("n1", "n2"):
            cluster.check_agreement()
            assert cluster.nodes.pop(id).end(signal.SIGTERM) == 0
            cluster.run("old", id)
        assert cluster.client.propose(["keep", 1], timeout=TIMEOUT_S) == 2
        cluster.check_agreement()
