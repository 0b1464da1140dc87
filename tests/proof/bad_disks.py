"""A seeded search: disks damage their files, among calls, backups, restarts and replacements of hosts.

    python tests/proof/bad_disks.py --start 0 --seeds 300 --keep-going

Real nodes run kv, keyed objects or SQL on data directories and a virtual clock.  On one of them, running or stopped and
often the leader, a bit flips, a block becomes zeros or gets its earlier content, a file is cut short, or a read fails.
The model is a dict.  Every call is answered, no node exits, and no healthy replica differs from the model.  A wrong
answer is reported, and a backup that verifies restores the model.  After each fault the group returns to three good
replicas by itself, and in the end their directories verify.  Only a node that starts on a journal which may have lost a
vote needs the operator.  A failure prints its seed and acts.

Half of the seeds leave no healthy member: the group has one node, or all nodes have the same fault in their machine's
files.  Often something hinders the repair too.  The group may then stop, but it changes no acknowledged value, keeps
the damaged files, and returns once the obstacle is gone.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import random
import re
import shutil
import sys
import threading
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from click.testing import CliRunner

from bad_disk_faults import BadDisk
from bad_disk_groups import CASES, damage_all
from bad_disk_loads import Keyed, Kv, Load, Sql, small_caches
from raftplug import Settings
from raftplug.cli.commands import verify
from raftplug.errors import RaftplugError
from raftplug.offline.restore import restore
from support import seeded
from support.deployment import IDS, Deployment

LOADS = (Kv, Keyed, Sql, Keyed, Sql)
KEYS = [f"key-{number:02}" for number in range(32)]
FAULTS = 2
ACTS_PER_FAULT = 4
CALL_S = 10
"""A client's default timeout."""
REPAIR_S = 40
SCRUB_S = 3
SCRUB_TAKES_MS = 500
HAS_SCRUB = hasattr(Settings(), "scrub_interval_ms")  # The search also runs on releases without it.
LOST_VOTE = "a newer term, vote or identity may have been in it.*empty directory|Input/output error.*check the disk"
"""Matches the startup errors of a node whose newest journal records are corrupt or unreadable."""
_logger = logging.getLogger("search")


class Operator:
    """Uses a group in which `victim` has the bad disk, and compares what it sees with `model`."""

    def __init__(self, deployment: Deployment, load: Load, disk: BadDisk, victim: str, seed: int) -> None:
        self.d = deployment
        self.load = load
        self.disk = disk
        self.victim = victim
        self.random = random.Random(seed)
        self.model = dict.fromkeys(KEYS, "")
        self.acts: list[str] = []
        self.verdicts: Counter[str] = Counter()
        self.unreported_reads: list[str] = []  # The keys that had a wrong answer.
        self.unreported_writes: list[int] = []  # The entries that had one.
        self.earlier_findings = Counter()  # Before the latest fault.
        self.is_log_damaged = False  # By the latest fault.
        self.damaged_at_ms = 0
        self.count = 0

    def run(self) -> None:
        self.d.start()
        self.fill()
        acts = [name for name in vars(Operator) if name.startswith("do_")] + ["do_write", "do_read"] * 2
        for _ in range(FAULTS):
            self.damage()
            for name in self.random.choices(acts, k=ACTS_PER_FAULT):
                self.note(name.removeprefix("do_"))
                getattr(self, name)()
                self.d.sleep(self.random.choice((0, 0, 0.05, 0.4)))
                self.observe()
            self.recover()
            self.disk.end_transient_faults()  # One that no read has met would be blamed on the next fault.
        self.verify_directories()

    def fill(self):
        for key in self.random.sample(KEYS, 24):
            self.model[key] = self.random.randbytes(self.random.choice((10, 200, 400, 1200))).hex()
        writes = [self.load.append(key, text) for key, text in self.model.items() if text]
        self.d.client().propose_many([*self.load.setup, *writes])
        self.d.sleep(0.3)

    def damage(self):
        self.wait_for_files()
        self.disk.remember()
        self.lead(self.victim if self.random.random() < 0.7 else self.random.choice(self.healthy()))
        self.do_write()
        if self.random.random() < 0.4:
            self.do_snapshot()
        self.d.sleep(self.random.choice((0, 0.3, 0.3)))  # Keyed objects reach their file in that time.
        role = "leader" if self.d.nodes[self.victim].leader == self.victim else "follower"
        end = self.random.choice((None, None, None, None, self.d.stop, self.d.kill))
        self.earlier_findings = self.findings(self.victim)
        if end:
            end(self.victim)
        self.wait_for_files()
        fault, path, at = self.disk.strike()
        self.note(f"[{fault} {path.name} at {at} on the {role}{f' after a {end.__name__}' if end else ''}]")
        self.damaged_at_ms = self.d.clock.wall_ms()
        self.is_log_damaged = path.suffix in (".a", ".b")
        self.verdicts[f"fault: {fault}"] += 1
        self.verdicts[f"file: {re.sub(r'[0-9a-f]{6,}', '*', path.name)}"] += 1
        if end:
            self.start(self.victim)
            self.lead(self.victim if role == "leader" else self.random.choice(self.healthy()))

    # -- invariants ----------------------------------------------------------------------------------------------------

    def observe(self):
        """Check that all nodes are running, and cross off the wrong responses that they have reported."""
        for id, node in self.d.nodes.items():
            assert node.failure is None, f"no node may exit, but {id} did: {node.failure}"
            assert id == self.victim or not self.findings(id).total(), (
                f"only {self.victim} has a bad disk, but {id} reports damage: {self.findings(id)}"
            )
        if self.unreported_reads and self.findings(self.victim) - self.earlier_findings:
            self.unreported_reads.clear()
        for id in self.d.nodes:
            if self.unreported_writes and "answers_in_doubt" in self.d.codes(id):
                first, last = self.d.nodes[id].status()["damage"]["entries_in_doubt"]
                self.unreported_writes = [index for index in self.unreported_writes if not first <= index <= last]

    def call(self, method, request):
        try:
            return self.load.value(method(request, CALL_S))
        except RaftplugError as error:
            self.observe()
            raise AssertionError(
                f"one bad disk must not fail a call, but one raised {error!r}; {self.problems()}"
            ) from error

    def wrong_keys(self, node):
        state = self.load.state(functools.partial(node.read, timeout=CALL_S), KEYS)
        return [key for key in state if state[key] != self.model.get(key)]

    def recover(self):
        self.note("recover")
        self.do_write()
        self.wait_for_scrub()
        self.eventually(self.defect, "all three replicas must be intact again")
        self.eventually(lambda: self.unreported_writes, "a write's wrong result must be reported")
        self.eventually(lambda: self.unreported_reads, "a read's wrong result must be reported")

    def defect(self):
        """Return what keeps the group from having three good replicas, if anything does."""
        for id in self.healthy():
            wrong = self.wrong_keys(self.d.nodes[id])
            assert not wrong, f"a healthy replica must match the model, but on {id} the keys {wrong} differ"
        if wrong := self.wrong_keys(self.d.nodes[self.victim]):
            return f"{self.victim} differs in {wrong}"
        for id in self.d.nodes:
            if self.d.codes(id) - {"answers_in_doubt"} or not self.d.has_caught_up(id):
                return f"{id} is not well"
        # The status shows a finding in the journal only from the node's next periodic check on.
        return self.d.nodes[self.victim]._runtime.loop._journal_repair._storage.damage if HAS_SCRUB else None

    def eventually(self, find_defect, failure):
        end = self.d.clock.monotonic() + REPAIR_S
        pause = 0.1
        while True:
            self.observe()
            try:
                defect = find_defect()
            except RaftplugError as error:
                defect = repr(error)
            if not defect:
                return
            assert self.d.clock.monotonic() < end, (
                f"{failure} within {REPAIR_S} s: {defect}; {self.problems()}; {self.d.describe()}"
            )
            self.d.sleep(pause)
            pause = min(1.3 * pause, SCRUB_S)

    def verify_directories(self):
        ids = list(self.d.nodes)
        self.d.forget_clients()
        for id in ids:
            self.d.kill(id)  # A last snapshot could hide damage that the scrub has missed.
        for id in ids:
            result = CliRunner().invoke(verify.command, [str(self.d.root / id)], catch_exceptions=False)
            assert result.exit_code == 0, f"no damage may remain after the repair, but: {result.output}"

    def check_restored(self, backup):
        try:
            restore(backup, self.d.root / backup.stem, id="drill", peers=["drill"])
            node = self.d.launch("drill", backup.stem, peers=["drill"], **self.d.elsewhere(backup.stem))
            wrong = self.wrong_keys(node)
            node.stop()
        except RaftplugError as error:
            wrong = repr(error)
        assert not wrong, f"a backup that verifies must match the model, but this one is wrong: {wrong}"

    # -- helpers -------------------------------------------------------------------------------------------------------

    def note(self, act):
        self.acts.append(act)
        _logger.info("%.3f s: %s", self.d.clock.monotonic(), act)

    def problems(self):
        return {id: node.status()["problems"] for id, node in self.d.nodes.items()}

    def findings(self, id):
        """Return a node's number of corruption findings, keyed by its `Node` object, since a restart resets it."""
        node = self.d.nodes[id]
        return Counter({node: node.status().get("damage", {}).get("findings", 0)})

    def entry_of(self, key):
        """Return the index of the write to a key that was just answered."""
        logs = [node._runtime.loop.drivers["a"].raft.log for node in self.d.nodes.values()]
        return max(
            index
            for log in logs
            for index in range(log.base_index + 1, log.last_index + 1)
            if key.encode() in log.payload_at(index)
        )

    def healthy(self):
        return sorted(self.d.nodes.keys() - {self.victim})

    def wait_for_files(self):
        for thread in threading.enumerate():
            if thread.name == "raftplug-files":  # It makes and removes files in real time.
                thread.join()

    def wait_for_scrub(self):
        """Wait until the victim has made a scrub that began after the fault."""
        node = self.d.nodes[self.victim]

        def is_pending():
            last_ms = node.status()["scrub"]["last_ms"] or 0
            return not self.damaged_at_ms + SCRUB_TAKES_MS < last_ms <= self.d.clock.wall_ms()

        if HAS_SCRUB:
            self.eventually(is_pending, "no scrub ends")

    def lead(self, id):
        with contextlib.suppress(RaftplugError):
            self.d.client().transfer_leadership(id, timeout=2)

    def start(self, id):
        try:
            self.d.start(id)
        except RaftplugError as error:
            # A node that may have forgotten a vote could vote twice in one term, so it must come back as a new member.
            has_remedy = re.search(LOST_VOTE, str(error))
            if not (id == self.victim and self.is_log_damaged and has_remedy):
                raise AssertionError(f"a node must start despite the bad disk, but {id} raised {error!r}") from error
            self.note("(refused)")
            self.verdicts["a start needs the operator"] += 1
            self.start_empty(id)

    def start_empty(self, id):
        shutil.rmtree(self.d.root / id)
        self.d.start(id)
        self.eventually(lambda: not self.d.has_caught_up(id) and id, "a new host does not become a voter")

    # -- acts ----------------------------------------------------------------------------------------------------------

    def do_write(self):
        for key in self.random.sample(KEYS, 5):
            self.count += 1
            text = f" {self.count}"
            self.model[key] += text
            answer = self.call(self.d.client().propose, self.load.append(key, text))
            if self.is_wrong(key, answer):
                self.unreported_writes.append(self.entry_of(key))

    def do_read(self):
        for key in self.random.sample(KEYS, 12):
            if self.is_wrong(key, self.call(self.d.client().read, self.load.get(key))):
                self.unreported_reads.append(key)

    def is_wrong(self, key, answer):
        if answer != self.model[key]:
            self.note(f"(wrong answer for {key}: {str(answer)[-20:]!r})")
            self.verdicts["a wrong answer, reported"] += 1
        return answer != self.model[key]

    def do_snapshot(self):
        with contextlib.suppress(RaftplugError):
            self.d.client().snapshot(self.victim, timeout=2)

    def do_backup(self):
        backup = self.d.root / f"copy-{len(self.acts)}.backup"
        try:
            self.d.client().backup(backup, id=self.random.choice((None, self.victim)), timeout=15)
        except RaftplugError:
            self.verdicts["backup: fails"] += 1
            return
        if CliRunner().invoke(verify.command, [str(backup)], catch_exceptions=False).exit_code:
            self.verdicts["backup: does not verify"] += 1
            return
        self.check_restored(backup)
        self.verdicts["backup: restores"] += 1

    def do_restart(self):
        id = self.random.choice([self.victim, *sorted(self.d.nodes)])
        end = self.random.choice((self.d.kill, self.d.stop))
        self.note(f"({end.__name__} {id})")
        end(id)
        self.start(id)

    def do_replace(self):
        """A healthy host is lost, and another one starts with its id on an empty directory."""
        id = self.random.choice(self.healthy())
        self.note(f"({id})")
        self.d.kill(id)
        self.start_empty(id)

    def do_transfer(self):
        self.lead(self.random.choice(IDS))


def search(seed: int, root: Path) -> Counter[str]:
    """Run one seed; returns its faults, and how its acts ended."""
    if ids := {1: IDS[:1], 2: IDS}.get(seed % 4):
        return damage_all(seed, root, ids, *CASES[seed // 4 % len(CASES)])
    draw = random.Random(f"setup {seed}")
    load = LOADS[seed % len(LOADS)]()
    victim = draw.choice(IDS)
    scrub = {"scrub_interval_ms": 1000 * SCRUB_S} if HAS_SCRUB else {}
    settings = Settings(snapshot_entries=draw.choice((20, 10_000)), keep_entries=2, min_free_disk_bytes=0, **scrub)
    options = {"settings": settings, "machine_options": {"a": load.options or {}}}
    with (
        small_caches(wal_pages=draw.choice((1, 1, 20))),
        BadDisk(root / victim, seed) as disk,
        Deployment(root, {"a": load.machine}, seed=seed, **options) as deployment,
    ):
        deployment.clock._epoch_us -= deployment.clock._epoch_us % (SCRUB_S * 10**6)  # Scrubs follow the wall clock.
        operator = Operator(deployment, load, disk, victim, seed)
        try:
            operator.run()
        except BaseException as error:
            error.add_note(f"seed {seed}, {type(load).__name__}, bad disk on {victim}: {' '.join(operator.acts)}")
            raise
    return operator.verdicts


if __name__ == "__main__":
    seeded.main(search, __doc__)
