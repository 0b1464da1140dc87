"""The seeds of `bad_disks.py` in which no healthy member is left: a group of one node, or one fault on all nodes."""

from __future__ import annotations

import contextlib
import functools
import os
import random
import re
from collections import Counter
from enum import Enum
from pathlib import Path
from unittest import mock

from bad_disk_faults import BadDisk
from bad_disk_loads import MISTAKE, SUFFIX, Files, Keyed, Sql, small_caches
from raftplug import Settings
from raftplug.classes.store import row_checks
from raftplug.classes.store.row_file import RowFile
from raftplug.errors import RaftplugError, StorageFailed
from raftplug.storage.disk import DirectoryStorage
from support.deployment import Deployment

KEYS = [f"key-{number:02}" for number in range(12)]
SCRUB_S = 2


class Obstacle(Enum):
    """What stands in the way of the repair."""

    NONE = "nothing"
    ENVIRONMENT = "a replay has other outcomes"
    SNAPSHOT = "the snapshot is unreadable"
    CHECK = "the check also rejects intact files"


class DamagedGroup:
    """Damages the state machine's files on every node, and compares what is left with `model`."""

    def __init__(self, deployment: Deployment, load, ids, seed: int) -> None:
        self.d = deployment
        self.load = load
        self.ids = ids
        self.seed = seed
        self.random = random.Random(seed)
        self.model = dict.fromkeys(KEYS, "")
        self.can_read_snapshots = True
        self.intact: dict[str, set[bytes]] = {}  # By node, the texts that a repair must not delete.
        self.acts: list[str] = []

    def run(self, obstacle: Obstacle) -> str:
        self.fill()
        with self.hindered_by(obstacle), self.excusing(RowFile, "_execute"), self.excusing(row_checks, "stamp"):
            self.damage()
            self.d.sleep(3 * SCRUB_S)
            serves = all([self.answers(id) for id in self.ids])  # noqa: C419 - Each node's answers are checked.
            if obstacle in (Obstacle.NONE, Obstacle.CHECK):
                assert serves, f"the group must serve again despite {obstacle}, but does not: {self.d.describe()}"
                self.keep_writing()
            if not serves:
                for id in self.ids:
                    lost = self.intact[id] - self.texts_in_files(id)
                    assert self.answers(id) or not lost, f"a failed repair has deleted {len(lost)} intact texts on {id}"
                for id in [*self.d.nodes]:
                    self.d.kill(id)
        if not serves:
            self.d.start(*self.ids)
        self.d.until(lambda: all(map(self.answers, self.ids)))
        self.d.until(lambda: not any(self.d.root.rglob("*damaged*")))
        return "serves" if serves else "stops, and returns"

    def fill(self):
        self.d.start(*self.ids)
        self.d.client().propose_many(self.load.setup)
        self.write(KEYS)
        for id in self.ids:
            self.d.client().snapshot(id)
        self.write(self.random.sample(KEYS, 4))
        self.d.sleep(self.random.choice((0.02, 0.3, 3)))  # The last outcomes may have no seal yet.

    def write(self, keys):
        for key in keys:
            text = f"<{self.random.randbytes(8).hex()}>" + "." * 200
            self.model[key] += text
            answer = self.load.value(self.d.client().propose(self.load.append(key, text), 10))
            assert answer == self.model[key], (
                f"a write must return the model's value, but for {key} it returned {answer!r}, not {self.model[key]!r}"
            )

    def keep_writing(self):
        findings = self.findings()
        for key in KEYS[: 2 * SCRUB_S]:
            self.write([key])
            self.d.sleep(1)
        assert all(now <= max(1, before) for before, now in zip(findings, self.findings(), strict=True)), (
            f"rebuilds must end, but the nodes' damage counts went from {findings} to {self.findings()}"
        )

    def findings(self):
        return [self.d.nodes[id].status()["damage"]["findings"] for id in self.ids]

    def hindered_by(self, obstacle):
        match obstacle:
            case Obstacle.ENVIRONMENT:
                return mock.patch.dict(os.environ, {SUFFIX: "!"})
            case Obstacle.SNAPSHOT:
                return mock.patch.object(self, "can_read_snapshots", False)
            case Obstacle.CHECK:
                return mock.patch.dict(os.environ, {MISTAKE: "1"})
        return contextlib.nullcontext()

    def piece_reader(self):
        read = DirectoryStorage.piece

        def piece(*arguments):
            if not self.can_read_snapshots:
                raise StorageFailed("Input/output error")
            return read(*arguments)

        return piece

    def excusing(self, owner, name):
        """Do not count what the statements of a method overwrite in a write-ahead log before the damage is found.

        SQLite reuses that log, whose obsolete frames hold texts only by chance.
        """
        original = getattr(owner, name)

        def method(*arguments):
            before = {id: self.texts_in_files(id, "*.db-wal") for id in self.intact}
            try:
                return original(*arguments)
            finally:
                for id, texts in before.items():
                    if not any((self.d.root / id).rglob("*damaged*")):
                        self.intact[id] -= texts - self.texts_in_files(id)

        return mock.patch.object(owner, name, method)

    def damage(self):
        """Strike each node alike, and note the texts that its files still hold."""
        # Only keyed objects use their files again after a start.
        stopped = [id for id in self.ids if isinstance(self.load, Keyed) and self.random.random() < 0.3]
        for id in stopped:
            self.d.stop(id)
        for id in self.ids:
            disk = BadDisk(self.d.root / id / "machines", self.seed)
            fault, path, at = disk.strike((disk.flip, disk.zero, disk.truncate))
            self.acts.append(f"[{fault} {path.name} at {at} on {id}{', stopped' * (id in stopped)}]")
        self.intact = {id: self.texts_in_files(id) for id in self.ids}
        for id in stopped:
            with contextlib.suppress(RaftplugError):
                self.d.start(id)

    def texts_in_files(self, id, pattern="*"):
        files = [path for path in (self.d.root / id / "machines").rglob(pattern) if path.is_file()]
        return {text for path in files for text in re.findall(rb"<[0-9a-f]{16}>", path.read_bytes())}

    def answers(self, id):
        """Return whether a node answers.  If it does, it must have what was acknowledged."""
        if id not in self.d.nodes:
            return False
        try:
            state = self.load.state(functools.partial(self.d.nodes[id].read, timeout=2), KEYS)
        except RaftplugError:
            return False
        wrong = [key for key in KEYS if state[key] != self.model[key]]
        assert not wrong, (
            f"a repair must keep every acknowledged write, but on {id} the keys {wrong} differ; the first is "
            f"{state[wrong[0]]!r}, not {self.model[wrong[0]]!r}"
        )
        return True


CASES = [
    *((load, Obstacle.NONE) for load in (Keyed, Sql, Files)),
    *((load, Obstacle.SNAPSHOT) for load in (Keyed, Sql, Files)),
    *((load, Obstacle.ENVIRONMENT) for load in (Keyed, Files)),
    (Files, Obstacle.CHECK),
]


def damage_all(seed: int, root: Path, ids, make_load, obstacle: Obstacle) -> Counter[str]:
    """Run one seed of one of `CASES`, and return how it has ended."""
    load = make_load()
    settings = Settings(keep_entries=2, min_free_disk_bytes=0, scrub_interval_ms=1000 * SCRUB_S)
    options = {"settings": settings, "machine_options": {"a": load.options or {}}, "peers": ids}
    case = f"{make_load.__name__} on {len(ids)} of {len(ids)}, obstacle: {obstacle.value}"
    with small_caches(wal_pages=1), Deployment(root, {"a": load.machine}, seed=seed, **options) as deployment:
        deployment.clock._epoch_us -= deployment.clock._epoch_us % (SCRUB_S * 10**6)  # Scrubs follow the wall clock.
        group = DamagedGroup(deployment, load, ids, seed)
        try:
            with mock.patch.object(DirectoryStorage, "piece", group.piece_reader()):
                return Counter([f"{case}: {group.run(obstacle)}"])
        except BaseException as error:
            error.add_note(f"seed {seed}, {case}: {' '.join(group.acts)}")
            raise
