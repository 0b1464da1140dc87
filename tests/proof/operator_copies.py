"""The theme of `operator_mistakes.py` in which copies of a cluster are started beside it.

    python tests/proof/operator_copies.py --seeds 50 --keep-going

Each seed makes clones, drills and recovered copies, and ends with a real restore or recovery.  In half of the seeds
the copies are made and run on hosts whose clocks are hours ahead or behind.  A failure begins with its kind:

    displaced  the cluster that went on working stops, is refused, or lacks a write
    split      a copy acknowledges a write beside it
    returned   a node that gave way runs again, or does not give way
    remedy     the option that a refusal names does not work
"""

from __future__ import annotations

import contextlib
import random
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from operator_lives import NOTICE_S, SETTINGS
from raftplug import Client
from raftplug.errors import RaftplugError
from raftplug.offline.recovery import recover
from raftplug.offline.restore import restore
from support import seeded
from support.deployment import IDS, Deployment

ACTS = 7


@dataclass(eq=False)
class Site:
    """The data directories of one cluster, by node id."""

    kind: str
    directories: dict[str, str]
    name: str | None
    skew: int = 0  # The offset of its hosts' clocks, in seconds.
    nodes: dict = field(default_factory=dict)
    refusals: dict = field(default_factory=dict)
    written: list[int] = field(default_factory=list)
    is_barred: bool = False  # All of its nodes were refused under the original's prefix.
    has_taken_writes: bool = False  # Under the original's prefix, while the original was down.

    def running(self):
        return [node for node in self.nodes.values() if node.failure is None]

    def errors(self):
        return [*self.refusals.values(), *filter(None, (node.failure for node in self.nodes.values()))]


class Drills:
    def __init__(self, deployment: Deployment, seed: int) -> None:
        self.d, self.random = deployment, random.Random(seed)
        ids = IDS[: self.random.choice((1, 3, 3))]
        self.original = Site("original", {id: id for id in ids}, self.random.choice(("prod", "prod", None)))
        self.backups: list[Path] = []
        self.copies: list[Site] = []
        self.acts = [f"nodes={len(ids)}", f"name={self.original.name}"]
        self.verdicts: Counter[str] = Counter()
        self.count = 0
        self.clocks = random.Random(f"clocks {seed}")
        self.skews = self.clocks.choice(((0,), (0, 3 * 3600, -3 * 3600)))

    def run(self) -> None:
        self.d.file.update(settings=SETTINGS, groups={"a": self.d.file["groups"]["a"]})
        self.start(self.original)
        self.must_serve(self.original, "displaced", writes=True)
        self.do_back_up()
        self.do_copy()
        acts = [name for name in vars(Drills) if name.startswith("do_")]
        for _ in range(ACTS):
            name = self.random.choice(acts)
            self.acts.append(f"| {name[3:]}")
            self.verdicts[name] += 1
            getattr(self, name)()
            self.must_serve(self.original, "displaced", writes=self.maybe("write", 0.3))
        self.acts.append("| disaster")
        self.disaster()

    # -- the operator's tools ------------------------------------------------------------------------------------------

    def maybe(self, what, chance=0.5):
        is_chosen = self.random.random() < chance
        self.acts += [what] * is_chosen
        return is_chosen

    def start(self, site, ids=None, **options):
        """Start the nodes that do not run, as a service manager does."""
        ids = list(ids or site.directories)
        for id in self.random.sample(ids, len(ids)):
            if id not in site.nodes or site.nodes[id].failure:
                self.stop(site, [id])
                try:
                    options |= {"peers": list(site.directories), "cluster": site.name}
                    with self.d.skewed(site.skew):
                        site.nodes[id] = self.d.launch(id, site.directories[id], **options)
                except RaftplugError as error:
                    site.refusals[id] = error

    def stop(self, site, ids=None, kill=False):
        for id in ids or site.directories:
            site.refusals.pop(id, None)
            if node := site.nodes.pop(id, None):
                records = {key: each for key, each in self.d.hub.records.items() if key[1] == id and kill}
                node.is_killed = kill
                node.stop()
                self.d.hub.records.update(records)

    def directory(self):
        self.count += 1
        return f"directory-{self.count}"

    def skew(self, may_be_behind=True):
        skew = self.clocks.choice(self.skews)
        skew = skew if may_be_behind else abs(skew)
        self.acts += [f"clock{skew // 3600:+}h"] * bool(skew)
        self.d.sleep(bool(skew))  # Another clock is measured by its records, to within a heartbeat.
        return skew

    def restored(self, name, skew):
        ids = self.random.choice((["c1"], ["c1", "c2", "c3"], list(self.original.directories)))
        site = Site("clone", {id: self.directory() for id in ids}, name, skew)
        backup = self.random.choice(self.backups)
        for id, directory in site.directories.items():
            with self.d.skewed(skew):
                restore(backup, self.d.root / directory, id=id, peers=ids)
        self.acts.append(f"{backup.name}>{','.join(ids)}:{name}")
        return site

    def chosen(self):
        site = self.random.choice(self.copies)
        self.acts.append(f"{site.kind}#{self.copies.index(site)}")
        return site

    # -- the oracle ----------------------------------------------------------------------------------------------------

    def write(self, site, timeout=3):
        """Whether a node acknowledges a write."""
        self.count += 1
        for node in site.running()[:1]:
            with contextlib.suppress(RaftplugError):
                node.propose(self.count, timeout=timeout).result()
                site.written.append(self.count)
                return True
        return False

    def must_serve(self, site, kind, writes=False):
        assert not site.errors(), f"{kind}: no node of this cluster may stop, but: {site.errors()[0]}"
        assert not writes or self.write(site, 30), (
            f"{kind}: this cluster must accept a write, but does not; errors: {site.errors()}"
        )
        for node in site.nodes.values():
            state = self.d.until(lambda node=node: [node.failure or node.read(None, timeout=5)])[0]
            assert not site.errors(), f"{kind}: no node of this cluster may stop, but: {site.errors()[0]}"
            assert set(site.written) <= set(state), (
                f"{kind}: acknowledged writes must be kept, but {node.id} has {state}, and {site.written} were "
                "acknowledged"
            )

    def must_give_way(self, site):
        """Start a site repeatedly alongside the serving one, and check that it stops each time."""
        for _ in range(self.random.choice((1, 2, 3))):
            self.start(site)
            assert not self.write(site), (
                f"split: a superseded cluster must acknowledge no writes, but the {site.kind} does"
            )
            assert not site.running(), f"returned: a superseded cluster must stop, but the {site.kind} runs"
            assert all("take_over=True" in str(each) for each in site.errors()), (
                f"remedy: each refusal must mention take_over=True, but they are {site.errors()}"
            )
            self.d.sleep(self.random.choice((0.1, 2)))
        self.stop(site)

    def must_stay_refused(self, site):
        self.start(site)
        assert not site.running(), (
            f"returned: a superseded cluster must stay stopped, but the {site.kind} runs once the other cluster is down"
        )
        self.stop(site)

    def take_over(self, site, other):
        """The printed remedy works, also after a restart without it."""
        self.acts.append("take-over")
        self.stop(site)
        self.start(site, take_over=True)
        self.must_serve(site, "remedy", writes=True)
        assert not other.running(), f"split: a takeover must stop the other cluster, but the {other.kind} runs"
        self.stop(site)
        self.start(site)
        self.must_serve(site, "remedy")
        self.must_give_way(other)
        self.must_serve(site, "remedy")

    # -- acts; the original serves before and after each ---------------------------------------------------------------

    def do_back_up(self):
        self.backups.append(self.d.root / f"backup-{len(self.backups)}")
        with Client(self.d.url, "a", settings=SETTINGS) as client:
            client.backup(self.backups[-1])

    def do_copy(self):
        kind, name = self.random.choice(("clone", "clone", "clone", "recovered", "files")), self.original.name
        ids, skew = list(self.original.directories), self.skew()
        if kind == "clone":
            site = self.restored(self.random.choice((name, name, "staging")), skew)
        else:
            ids = ids if kind == "files" else [self.random.choice(ids)]
            site = Site(kind, {id: self.d.copy(id) for id in ids}, name, skew)
            self.acts.append(kind)
        if kind == "recovered":
            with self.d.skewed(skew):
                recover(self.d.root / site.directories[ids[0]], ids[0])
        self.copies.append(site)
        self.d.sleep(self.random.choice((0.05, 4)) + bool(skew))
        if self.maybe("drill"):
            self.drill(site)

    def drill(self, site):
        self.start(site, **self.d.elsewhere(f"drill-{self.copies.index(site)}"))
        self.must_serve(site, "remedy")
        for _ in range(self.random.choice((0, 1, 20))):
            self.write(site)
        self.stop(site)
        site.has_taken_writes = False

    def do_drill(self):
        self.drill(self.chosen())

    def do_roll(self):
        for id in self.original.directories:
            self.stop(self.original, [id], kill=self.maybe("kill", 0.3))
            self.start(self.original)
            self.d.sleep(1.5)

    def do_start_copy(self):
        site = self.chosen()
        self.must_give_way(site)
        site.is_barred = site.is_barred or site.kind != "files"

    def do_start_copy_without_leader(self):
        site, ids = self.chosen(), list(self.original.directories)
        if len(ids) > 1 and site.kind != "files":
            self.stop(self.original, self.random.sample(ids, 2), kill=self.maybe("kill"))
            self.d.sleep(5)
            self.must_give_way(site)
            site.is_barred = True
            self.start(self.original)

    def do_start_copy_during_full_stop(self):
        site = self.chosen()
        if site.kind == "files":  # "Copies of a data directory" in the manual
            return
        self.stop(self.original, kill=self.maybe("kill", 0.3))
        if self.maybe("flush", 0.3):
            self.d.hub.records.clear()
        (self.must_stay_refused if site.is_barred else self.start)(site)
        self.d.sleep(self.random.choice((0, 5)))
        if self.maybe("write-to-it", 0.4) and self.write(site):
            site.has_taken_writes = True
        is_running = bool(site.running())
        self.start(self.original)
        is_kin = None in (site.name, self.original.name) or site.name == self.original.name
        if self.original.errors() and site.has_taken_writes and is_kin:  # Each has writes that the other lacks.
            self.verdicts["in doubt, the start was refused"] += 1
            self.take_over(self.original, site)
        self.must_serve(self.original, "displaced")
        self.d.sleep(NOTICE_S * is_running)
        assert not site.running(), f"returned: a copy must not run alongside its original, but the {site.kind} does"
        self.stop(site)

    # -- the original is lost ------------------------------------------------------------------------------------------

    def disaster(self):
        old = self.original
        self.stop(old, kill=(is_killed := self.maybe("kill")))
        self.d.sleep(self.random.choice((0.05, 4)))
        skew = self.skew(may_be_behind=not is_killed)  # A slow clock would take the last records for later work.
        if len(old.directories) > 1 and self.maybe("recover"):
            id = self.random.choice(list(old.directories))
            new = Site("recovered", {id: old.directories.pop(id)}, old.name, skew)
            with self.d.skewed(skew):
                recover(self.d.root / id, id)
        else:
            new = self.restored(old.name, skew)
        self.start(new)
        self.must_serve(new, "displaced", writes=self.maybe("write"))
        self.must_give_way(old)
        self.must_serve(new, "displaced")
        self.stop(new)
        self.d.hub.records.clear()
        self.must_stay_refused(old)
        if self.maybe("undo"):
            if self.maybe("while-it-runs"):
                self.start(new)
                self.must_serve(new, "displaced")
            self.take_over(old, new)
            if self.maybe("redo", 0.3):
                self.take_over(new, old)
        else:
            self.start(new, **self.d.elsewhere("free") if self.maybe("move") else {})
            self.must_serve(new, "displaced", writes=True)


if __name__ == "__main__":
    from operator_mistakes import search

    seeded.main(lambda seed, root: search(seed, root, "copies"), __doc__)
