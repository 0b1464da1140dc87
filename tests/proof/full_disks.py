"""A seeded search: other files fill and free the nodes' disks, among backups, snapshots, downloads and restarts.

    python tests/proof/full_disks.py --start 0 --seeds 200 --keep-going

Real nodes run on data directories and a virtual clock, each with a budget of bytes.  While a quorum has room for the
log, small writes are acknowledged without a long pause.  Work that does not fit says so, and gives its space back.
`status` exits with 0 only where a write succeeds.  Once there is space, all nodes recover without a restart, and have
every acknowledged write.  A failure prints its seed and acts.

Each seed then runs a second cluster, on disks of the size that docs/sizing.md asks for, under a sustained burst of
writes.  That state fits, so every write must be acknowledged, with no refused snapshot and no election.  If a seed has
two groups, its disks are 100 MB smaller than that page asks for: the groups share one margin, which only just suffices.
"""

from __future__ import annotations

import contextlib
import io
import random
import re
import sys
import tempfile
import threading
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from raftplug import Settings
from raftplug.errors import DiskFull, RaftplugError, Unavailable
from raftplug.storage.backup_format import verified
from support import seeded
from support.blobs import Blob, MeasuredBlob
from support.bursts import volume_bytes, write_burst
from support.deployment import IDS, Deployment
from support.file_jobs import seeded_file_jobs
from support.small_disks import PLENTY, SmallDisks

ACTS = 14
MB = 1 << 20
ROOM = MB
"""The free disk space that a node needs for the small writes of a whole run."""
PAUSE_S = 3
"""Six election timeouts."""
ASKED_S = 15
"""A new snapshot waits ten seconds while an old one may still be fetched."""
SEGMENT = re.compile(r"raftplug\.journal\.\d+\.[ab]")


class Operator:
    def __init__(self, deployment: Deployment, disks: SmallDisks, seed: int) -> None:
        self.d, self.disks, self.random = deployment, disks, random.Random(seed)
        self.cramped: set[str] = set()  # The nodes that may lack room for the log.
        self.acknowledged: dict[str, list[int]] = {"a": [], "b": []}
        self.acts: list[str] = []
        self.verdicts: Counter[str] = Counter()
        self.count = 0

    def run(self) -> None:
        self.d.start()
        assert self.write(20), f"a new cluster must accept a write: {self.d.describe()}"
        self.d.sleep(1)
        self.first_files = self.files("n1")
        self.do_resize()
        acts = [name for name in vars(Operator) if name.startswith("do_")] + ["do_fill", "do_backup"]
        for _ in range(ACTS):
            name = self.random.choice(acts)
            self.acts.append(name)
            getattr(self, name)()
            self.d.sleep(self.random.choice((0, 0.05, 0.7, 3)))  # Groups quiesce in the longest.
            self.check()
        self.recover()

    # -- invariants ----------------------------------------------------------------------------------------------------

    def check(self):
        for id, node in self.d.nodes.items():
            assert node.failure is None, f"a full disk must not stop a node, but {id} stopped: {node.failure}"
            assert id in self.cramped or "disk_full" not in self.d.codes(id), (
                f"optional work must leave space for the log, but {id} reports disk_full with {self.disks.free(id):,} "
                "bytes free"
            )
        if self.has_quorum():
            assert self.write(PAUSE_S), (
                f"a quorum with disk space must accept writes, but none succeeded for {PAUSE_S} s while only "
                f"{sorted(self.cramped)} lacked space: {self.d.describe()}"
            )
        elif not self.write(PAUSE_S):
            self.verdicts["no quorum has room"] += 1
            assert not self.status_is_good() or self.write(PAUSE_S), (
                f"`status` must not exit with 0 while no write succeeds: {self.d.describe()}"
            )

    def recover(self):
        self.free(IDS)
        assert self.write(PAUSE_S), (
            f"writes must resume once there is space, but none succeeded for {PAUSE_S} s: {self.d.describe()}"
        )
        for group, written in self.acknowledged.items():
            for id in IDS:
                state = self.d.nodes[id].read(None, group=group, timeout=20)
                assert [each for each in state if each in written] == written, (
                    f"acknowledged writes must be kept in order, but {id} has {state} in {group}, and {written} were "
                    "acknowledged"
                )
                self.d.client(group).snapshot(id, timeout=20)
        self.d.sleep(1)
        for id in IDS:
            assert not self.d.codes(id) and not self.d.codes(id, "b"), (
                f"problems must clear once there is space, but {id} reports {self.d.codes(id) | self.d.codes(id, 'b')}"
            )
            left = self.files(id) - self.first_files
            assert not left, f"temporary files must be removed, but {id} still has {left}"
        assert self.status_is_good(), f"`status` must exit with 0 once there is space: {self.d.describe()}"

    def optional(self, id, work):
        """Run work that makes a snapshot on a node.  If that does not fit, it must say so and free its space."""
        before, failure = self.disks.used(id), None
        must_answer = self.has_quorum() and id not in self.cramped and self.is_level(id)
        try:
            work()
        except Unavailable as error:
            failure = str(error)
        self.verdicts[f"{self.acts[-1]}: {'failed' if failure else 'done'}"] += 1
        if failure and must_answer:
            assert self.disks.free(id) < PLENTY // 2 and "no room" in failure, (
                f"a snapshot may fail only for lack of space, but on {id}, with {self.disks.free(id):,} bytes free: "
                f"{failure}"
            )
            assert any("snapshot_no_room" in self.d.codes(id, group) for group in self.acknowledged), (
                f"a snapshot that does not fit must be reported, but {id} lacks snapshot_no_room after: {failure}"
            )
            self.d.sleep(0.5)
            kept = self.disks.used(id) - before
            assert kept <= max(2 * MB, self.disks.free(id) // 2), (
                f"a failed snapshot must free its space, but {id} keeps {kept:,} bytes"
            )

    # -- helpers -------------------------------------------------------------------------------------------------------

    def write(self, timeout, value=None):
        """Write to each group; returns whether all have acknowledged it."""
        done = 0
        for group, written in self.acknowledged.items():
            self.count += 1
            with contextlib.suppress(RaftplugError):
                self.d.client(group).propose(self.count if value is None else value, timeout)
                written += [self.count] if value is None else []
                done += 1
        return done == len(self.acknowledged)

    def files(self, id):
        for thread in threading.enumerate():
            if thread.name == "raftplug-files":  # It runs in real time, and probes the room with a file.
                thread.join()
        return {each.name for each in (self.d.root / id).iterdir() if not SEGMENT.fullmatch(each.name)}

    def is_level(self, id):
        """Return whether a node can catch up without another node's snapshot."""
        rows = {group: [node.status(group) for node in self.d.nodes.values()] for group in self.acknowledged}
        return all(
            self.d.nodes[id].status(group)["last"] >= max(row["metrics"]["snapshot_index"] for row in each)
            for group, each in rows.items()
        )

    def has_quorum(self):
        return sum(id not in self.cramped and self.is_level(id) for id in self.d.nodes) >= 2

    def status_is_good(self):
        return not any(self.d.client(group).status()["obstacle"] for group in self.acknowledged)

    def group(self):
        return self.random.choice(sorted(self.acknowledged))

    def start(self, id):
        try:
            self.d.start(id)
        except DiskFull:  # A start copies the newest files.
            self.verdicts["a start is refused"] += 1
            self.disks.leave(id, PLENTY)
            self.d.start(id)

    def free(self, ids):
        for id in ids:
            self.disks.leave(id, PLENTY)
        self.d.sleep(1.1)  # A full disk is tried once a second.
        self.cramped -= set(ids)
        if len(ids) == len(IDS):
            self.d.until(lambda: all(self.d.has_caught_up(id, each) for id in IDS for each in self.acknowledged), 90)

    def fill(self, ids, free):
        for id in ids:
            self.disks.leave(id, free)
        if free < ROOM:
            self.cramped |= set(ids)

    def some(self):
        return self.random.sample(IDS, self.random.choice((1, 1, 2, 3, 3)))

    # -- acts ----------------------------------------------------------------------------------------------------------

    def do_fill(self):
        margins = (0, self.random.randrange(ROOM), self.random.randrange(ROOM, 4 * MB), self.random.randrange(16 * MB))
        self.fill(self.some(), self.random.choice(margins))

    def do_free(self):
        self.free(self.some())

    def do_resize(self):
        self.write(1, ["size", self.random.choice((1000, MB, 3 * MB, 6 * MB))])

    def do_exhaust(self):
        """Let the log use up the last space on some full disks, while the other disks have plenty."""
        full = self.some()
        self.free(IDS)
        self.fill(full, 0)
        for _ in range(60):
            if all("disk_full" in self.d.codes(id) for id in full):
                break
            if not self.write(PAUSE_S, bytes(200_000)):
                assert len(full) > 1, (
                    f"one full disk must not stop writes, but none succeeded for {PAUSE_S} s while only {full} was full"
                )
                break

    def do_backup(self):
        group, file = self.group(), io.BytesIO()
        id = self.d.nodes["n1"].status(group)["leader"] or "n1"

        def back_up():
            self.d.client(group).backup(file, id=id, timeout=ASKED_S)
            assert verified(io.BytesIO(file.getvalue()), "the backup"), (
                f"a completed backup must verify, but that of {group} from {id} does not"
            )

        self.optional(id, back_up)

    def do_snapshot(self):
        group = self.group()
        for id in self.some():
            self.optional(id, lambda id=id: self.d.client(group).snapshot(id, timeout=ASKED_S))

    def do_many_writes(self):
        """Enough for an automatic snapshot."""
        for _ in range(15):
            if self.has_quorum():
                self.check()

    def do_lag(self):
        """A follower misses so much that it must fetch a snapshot."""
        id = self.random.choice(IDS)
        if self.cramped - {id} or not all(map(self.is_level, IDS)):
            return
        self.d.cut = {id}
        assert all(self.write(10) for _ in range(25)), (
            f"the others must accept writes without {id}, but one failed: {self.d.describe()}"
        )
        self.d.sleep(0.5)
        self.d.cut = set()

    def do_restart(self):
        id = self.random.choice(IDS)
        self.random.choice((self.d.kill, self.d.stop))(id)
        self.start(id)

    def do_transfer(self):
        with contextlib.suppress(RaftplugError):
            self.d.client(self.group()).transfer_leadership(self.random.choice(IDS), timeout=2)


def search(seed: int, root: Path) -> Counter[str]:
    """Run one seed; returns how its acts ended."""
    settings = Settings(snapshot_entries=20, keep_entries=2)
    with (
        SmallDisks(root, seed, is_quota=seed % 4 == 3) as disks,
        Deployment(root, {"a": Blob, "b": MeasuredBlob}, seed=seed, settings=settings) as deployment,
    ):
        operator = Operator(deployment, disks, seed)
        try:
            operator.run()
        except BaseException as error:
            error.add_note(f"seed {seed}: {' '.join(name.removeprefix('do_') for name in operator.acts)}")
            raise
    return operator.verdicts


def sustain(seed: int, root: Path) -> Counter[str]:
    """Run one seed's burst of writes, with the default settings; returns how many MB were written."""
    chance = random.Random(seed)
    ids = chance.choice((IDS[:1], IDS[:1], IDS))
    sizes = chance.choice(({"a": 40 * MB}, {"a": 80 * MB}, {"a": 60 * MB, "b": MB}, {"a": 30 * MB, "b": 30 * MB}))
    value_bytes = chance.choice((30_000, 100_000, 1_000_000))
    in_flight = chance.choice((4, 16, 48)) * MB // value_bytes
    total = 5 * max(sizes.values())
    with (
        seeded_file_jobs(seed),
        SmallDisks(root, seed) as disks,
        Deployment(root, dict.fromkeys(sizes, Blob), seed=seed, peers=ids) as deployment,
    ):
        deployment.start(*ids)
        for id in ids:
            disks.leave(id, volume_bytes(sum(sizes.values())) - disks.used(id))
        for group, size in sizes.items():
            deployment.client(group).propose(["size", size], 20)

        def state():
            """Return each replica's term, and whether it reports a snapshot that did not fit."""
            nodes = deployment.nodes
            return {
                (id, group): (nodes[id].status(group)["term"], "snapshot_no_room" in deployment.codes(id, group))
                for id in ids
                for group in sizes
            }

        deployment.sleep(1)
        before = state()
        try:
            with contextlib.closing(write_burst(deployment, total, value_bytes, in_flight)) as burst:
                for _ in burst:
                    assert state() == before, (
                        f"a burst must cause no election and no refused snapshot, but {before} became {state()}"
                    )
        except BaseException as error:
            error.add_note(f"seed {seed}: {len(ids)} nodes, {sizes}, {in_flight} writes of {value_bytes:,} bytes")
            raise
    return Counter({"MB written in bursts": total * len(sizes) // MB})


def search_and_sustain(seed: int, root: Path) -> Counter[str]:
    verdicts = Counter[str]()
    for part in (search, sustain):
        with tempfile.TemporaryDirectory(dir=root) as directory:
            verdicts += part(seed, Path(directory))
    return verdicts


if __name__ == "__main__":
    seeded.main(search_and_sustain, __doc__)
