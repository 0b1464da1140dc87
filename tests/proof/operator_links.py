"""The theme of `operator_mistakes.py` in which links are cut and return, and options are mistyped and corrected.

    python tests/proof/operator_links.py --seeds 50 --keep-going

A seed is a few episodes in the life of a cluster of three nodes: an outage, a slip, a drill, a recovery or a restore,
each among restarts and flushes.  Applications on all hosts may keep writing, also where the link is cut.  After the
last act of an episode, the operator reads each refusal and does what it says.  Then exactly one side must serve, with
every write that the operator did not knowingly give up.  A failure begins with its kind:

    stopped    a side stops or is refused, although nothing entitles another one to its place
    both       both sides lose
    split      both sides run, or both have acknowledged writes although one could see the other
    lost       the side that serves lacks a write
    remedy     a refusal names no remedy, or the remedy does not work
    take_over  the option alone does not make a side serve
    stuck      no node is refused, and yet the cluster does not serve
"""

from __future__ import annotations

import contextlib
import random
import sys
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from operator_hosts import Host, Side, Site
from operator_lives import NOTICE_S, SETTINGS
from raftplug.errors import RaftplugError
from raftplug.offline.recovery import recover
from raftplug.offline.restore import restore
from support import seeded
from support.deployment import IDS, Deployment, Ledger

EPISODES = 2
SOON_S = 45
"""How long after the last act the cluster may take to serve on all of its nodes."""
RENEWAL_S = 3.2
"""After this time, each running node has renewed its record."""

# The remedies that refusals print.
TAKE_OVER = "If this is the cluster that must serve here, start its nodes once with take_over=True"
START_EMPTY = "move this data directory away and start the node on an empty one, with auto_join=True"
GO_BACK = "Start the node with the prefix= and the URL that it had before"
STOP_TWIN = "stop the other process, then start it once with take_over=True"


class Episodes:
    """Each episode begins and ends with one side, `serving`, that acknowledges writes on three nodes."""

    def __init__(self, deployment: Deployment, seed: int) -> None:
        self.d = deployment
        self.random = random.Random(seed)
        self.site = Site(deployment, self.random.choice(("prod", "prod", None)))
        self.serving = Side("original", IDS)
        self.retired: list[Host] = []  # The hosts of the last side that yielded.
        self.acts = [f"name={self.site.name}"]
        self.verdicts: Counter[str] = Counter()

    def run(self) -> None:
        self.d.file.update(settings=SETTINGS, groups={"a": Ledger})
        episodes = (self.outage, self.slip, self.slip, self.drill, self.recovery, self.recovery, self.restoration)
        with self.site.applications():
            self.settle()
            for episode in self.random.choices(episodes, k=EPISODES):
                self.acts.append(f"| {episode.__name__}")
                self.verdicts[episode.__name__] += 1
                episode()
                self.settle()
            if self.retired and self.maybe("| reboot"):
                self.reboot()
                self.settle()

    # -- acts ----------------------------------------------------------------------------------------------------------

    def maybe(self, what, chance=0.5):
        is_chosen = self.random.random() < chance
        if is_chosen:
            self.acts.append(what)
        return is_chosen

    def shuffled(self, hosts):
        return self.random.sample(hosts, len(hosts))

    def some(self, hosts):
        return self.random.sample(hosts, self.random.randint(1, len(hosts)))

    def note(self, act, host):
        self.acts.append(f"{act}:{host.side.kind}.{host.id}")

    def pause(self, *choices):
        """Wait for one of these times, and a little more: the nodes' timers must not keep step with the acts."""
        if seconds := self.random.choice(choices):
            seconds *= self.random.uniform(1, 1.5)
            self.acts.append(f"{seconds:.1f}s")
            self.d.sleep(seconds)

    def start(self, host, **options):
        self.note("start", host)
        self.site.start(host, **options)

    def stop(self, host):
        kill = self.random.random() < 0.4
        self.note("kill" if kill else "stop", host)
        self.site.stop(host, kill)

    def cut(self, host):
        self.note("cut", host)
        host.link.cut()

    def lose(self, hosts):
        """The hosts lose their links, their nodes end, or some do each."""
        ways = self.random.choice(([self.cut], [self.cut], [self.stop], [self.cut, self.stop]))
        for host in self.shuffled(hosts):
            self.random.choice(ways)(host)

    def bring_back(self, hosts):
        """Mend the links, and start the nodes that are neither running nor refused."""
        gaps = self.random.choice(((0,), (0,), (0, 0.3, 3)))
        for host in self.shuffled(hosts):
            if host.link.is_cut:
                self.note("mend", host)
                host.link.mend()
                self.pause(*gaps)
        for host in self.shuffled(hosts):
            if not (host.is_running() or host.refusal()):
                self.start(host)
                self.pause(*gaps)

    def maybe_flush(self, chance=0.3):
        if self.maybe("flush", chance):
            self.site.server().flush()

    def maybe_restart(self, side, chance=0.25):
        if side.running() and self.random.random() < chance:
            host = self.random.choice(side.running())
            self.stop(host)
            self.start(host)

    def maybe_slip(self, side):
        """All nodes of a side run under a wrong prefix for a moment, if no application would write there."""
        if not self.site.is_busy and self.maybe("wrong-prefix", 0.4):
            were_running = side.running()
            self.deploy(side.hosts, prefix="raftpulg")
            self.pause(0.5, 4)
            for host in side.hosts:
                self.stop(host)
            self.bring_back(were_running)

    def back_up(self, kind) -> tuple[Side, Path]:
        """Return a side without hosts, and the backup from which `restore` makes them."""
        copy = Side(kind, self.random.choice((IDS, ("c1", "c2", "c3"))))
        self.site.collect()
        copy.inherited = self.serving.inherited | self.serving.written
        backup = self.d.root / f"backup-{len(self.acts)}"
        with self.site.client() as client:
            client.backup(backup)
        return copy, backup

    def restore(self, copy, backup):
        self.acts.append(f"restore:{','.join(copy.ids)}")
        for id in copy.ids:
            restore(backup, self.d.root / self.site.add_host(copy, id).directory, id=id, peers=copy.ids)

    def recover(self, survivor: Host, kind) -> Side:
        """Make a side of one node.  It keeps the acknowledged writes that this node has applied."""
        old = survivor.side
        applied = survivor.node.read(None, consistency="stale")
        self.stop(survivor)
        self.note("recover", survivor)
        recover(self.d.root / survivor.directory, survivor.id)
        old.hosts.remove(survivor)
        survivor.side = Side(kind, old.ids, [survivor], (old.inherited | old.written) & set(applied))
        return survivor.side

    # -- episodes ------------------------------------------------------------------------------------------------------

    def outage(self):
        """Links are cut and return."""
        self.site.is_busy = self.maybe("busy", 0.8)
        for _ in range(self.random.choice((1, 2))):
            self.lose(self.some(self.serving.hosts))
            self.pause(0.2, 2, 6)
            self.maybe_flush()
            self.maybe_restart(self.serving)
            self.bring_back(self.serving.hosts)
            self.pause(0, 0.5, 3)

    def slip(self):
        """Some nodes are restarted with a wrong option, and then with the right one."""
        side = self.serving
        slips = [{"prefix": "raftpulg"}, {"url": self.d.elsewhere("other")["url"]}]
        if self.site.name:  # A cluster without a name would take the wrong one for good.
            slips.append({"cluster": "prdo"})
        slip = self.random.choice(slips)
        self.acts.append(f"wrong-{next(iter(slip))}")
        self.site.is_busy = self.maybe("busy", 0.4)
        side.written_elsewhere.clear()
        hosts = self.some(side.hosts)
        self.deploy(hosts, **slip)
        self.pause(0.5, 4, 7)
        self.maybe_flush(0.2)
        if self.maybe("outage", 0.2):
            self.cut(self.random.choice(side.hosts))
        self.deploy(self.shuffled(hosts))
        self.bring_back(side.hosts)
        self.d.sleep(RENEWAL_S)
        self.site.collect()
        if side.written_elsewhere and side.refused():
            self.verdicts["a slip with writes needed a remedy"] += 1
            self.follow_remedies(side)
            side.past_refusals.clear()

    def deploy(self, hosts, **options):
        """Restart nodes, together or one at a time."""
        is_together = self.maybe("together", 0.3)
        for host in hosts if is_together else ():
            self.stop(host)
        for host in hosts:
            if not is_together:
                self.stop(host)
            self.start(host, **options)
            self.pause(0, 1.5)

    def drill(self):
        """A copy is made of a cluster that works, and starts under its prefix by mistake."""
        original = self.serving
        self.site.is_busy = self.maybe("busy")
        if self.maybe("needless-recovery", 0.3):
            survivor = self.random.choice(original.hosts)
            copy = self.recover(survivor, "copy")
            self.site.write(original.hosts)  # The other two go on, if need be after an election.
        else:
            copy, backup = self.back_up("copy")
            self.restore(copy, backup)
        self.pause(RENEWAL_S)
        if self.maybe("elsewhere-first"):
            for host in copy.hosts:
                self.start(host, prefix="drill")
            self.pause(3)
            if self.maybe("production-gets-its-prefix", 0.3):
                host = self.random.choice(original.hosts)
                self.start(host, prefix="drill")
                self.pause(0, 4)
                self.start(host)
                assert copy.running() == copy.hosts, (
                    f"stopped: an isolated drill must keep running, but: {copy.refused()[0].refusal()}"
                )
            for host in copy.hosts:
                self.stop(host)
        is_hidden = False
        if self.maybe("during-an-outage"):
            self.lose(self.some(original.hosts))
            self.maybe_flush()
            is_hidden = not self.is_visible(original)
        for host in copy.hosts:
            self.start(host)
        self.pause(0.5, 4)
        self.bring_back(original.hosts)
        self.let_them_meet(original, copy)
        is_in_doubt = bool(copy.written - copy.written_elsewhere)
        assert is_hidden or not is_in_doubt, (
            "split: a copy that can see its original must acknowledge no writes, but this one has"
        )
        if not is_in_doubt:
            self.must_not_have_stopped(original)
        elif original.refused():
            self.take_over(original, copy)
        self.choose(original, copy)  # The operator gives up what was written to the copy.

    def recovery(self):
        """Two nodes are lost, the third is recovered, and the two return."""
        self.site.is_busy = self.maybe("busy", 0.7)
        survivor, *others = self.shuffled(self.serving.hosts)
        self.pause(0, 1)
        self.lose(others)
        self.pause(3, 6)
        self.replace(self.serving, self.recover(survivor, "recovered"))

    def restoration(self):
        """All nodes are lost, a backup is restored on other hosts, and the old nodes return."""
        self.site.is_busy = self.maybe("busy", 0.7)
        new, backup = self.back_up("restored")
        self.pause(0, 1)
        self.lose(self.serving.hosts)
        self.pause(3, 6)
        self.restore(new, backup)
        self.replace(self.serving, new)

    def replace(self, old, new):
        """The new side starts in the place of the old one, which returns sooner or later."""
        self.site.collect()
        given_up = set(old.written)  # Knowingly, as far as the new side lacks them.
        self.maybe_slip(new)
        self.maybe_flush(0.5)
        is_too_early = self.maybe("too-early", 0.15)
        if is_too_early:
            self.bring_back(old.hosts)
            self.pause(0, 4)
        self.bring_back(new.hosts)
        if self.maybe("write", 0.7):
            self.site.write(new.hosts)
        if len(new.hosts) < len(new.ids) and not is_too_early and self.maybe("grow", 0.25):
            self.add_missing_hosts(new)
        self.pause(0, 1, 4)
        self.maybe_restart(new)
        if not is_too_early:
            self.maybe_slip(new)
        if self.maybe("second-outage", 0.15):
            self.lose(new.hosts)
        self.maybe_flush(0.1)
        self.site.collect()
        has_taken_the_place = bool(new.written) and old.written == given_up
        is_seen = not is_too_early and self.is_visible(new)
        self.bring_back(old.hosts)
        self.pause(0, 3)
        self.bring_back(new.hosts)
        self.let_them_meet(old, new)

        late_writes = old.written - given_up
        if has_taken_the_place or (new.written and not late_writes):
            self.must_not_have_stopped(new)
        elif late_writes and not new.written:
            self.must_not_have_stopped(old)
        if late_writes and new.written:
            assert not is_seen, (
                "split: the old side must acknowledge no writes once it can see the new side, but it has"
            )
            self.verdicts["both had writes, since they could not see each other"] += 1
        winner, loser = (old, new) if old.running() else (new, old)
        if self.maybe("overrule", 0.25):
            self.take_over(loser, winner)
            winner, loser = loser, winner
        self.choose(winner, loser)

    def reboot(self):
        """The hosts of a side that gave way start on their old directories, as a service manager does."""
        self.site.is_busy = self.maybe("busy")
        if self.maybe("during-an-outage"):
            self.lose(self.some(self.serving.hosts))
            self.maybe_flush()
        for host in self.retired:
            self.start(host)
        self.pause(0.5, 4)
        self.bring_back(self.serving.hosts)
        self.d.sleep(RENEWAL_S)
        for host in self.retired:
            assert host.refusal(), (
                f"split: a node that has yielded must refuse to restart, but {host.id} of the {host.side.kind} side "
                "runs again"
            )

    # -- remedies ------------------------------------------------------------------------------------------------------

    def choose(self, wanted, other):
        """The operator wants one side to serve, and follows the refusals of both."""
        self.verdicts[f"the {wanted.kind} side serves, and not the {other.kind} one"] += 1
        self.serving = wanted
        self.follow_remedies(wanted)
        if other.running():
            self.let_them_meet(wanted, other)
        assert not other.running(), (
            f"remedy: the advised remedy must stop the {other.kind} side, but it still runs; {wanted.refusals()}"
        )
        self.retired = list(other.hosts)
        self.follow_remedies(other)
        wanted.past_refusals.clear()

    def follow_remedies(self, side):
        for host in side.refused():
            text = str(host.refusal())
            if side is self.serving and TAKE_OVER in text:
                self.note("take-over", host)
                self.site.start(host, take_over=True)
                assert host.is_running(), (
                    f"take_over: a node must run after a takeover, but {host.id} does not: "
                    f"{host.start_error or host.node.failure}"
                )
            else:
                # The directory leaves this prefix, and `settle` starts an empty one if the serving side needs it.
                remedies = [START_EMPTY] if side is self.serving else [START_EMPTY, GO_BACK, TAKE_OVER, STOP_TWIN]
                leaves = any(remedy in text for remedy in remedies)
                assert leaves, (
                    f"remedy: a refusal must name a remedy that lets the node's side serve, but that of {host.id} is: "
                    f"{text}"
                )
                self.note("retire", host)
                self.site.stop(host)
                side.hosts.remove(host)

    def take_over(self, side, other):
        """Start a side's nodes with the option, and do nothing else."""
        for host in self.shuffled(side.hosts):
            self.note("take-over", host)
            self.site.start(host, take_over=True)
        side.past_refusals.clear()
        self.let_them_meet(side, other)
        assert not side.refusals(), f"take_over: no node may refuse to run after a takeover, but: {side.refusals()}"

    def add_missing_hosts(self, side):
        present = {host.id for host in side.hosts}
        for id in side.ids:
            if id not in present:
                self.start(self.site.add_host(side, id))

    # -- the oracle ----------------------------------------------------------------------------------------------------

    def is_visible(self, side):
        """Whether a running node of the side has a record in Redis."""
        return any(each.is_announced() for host in side.running() for each in host.link.connections)

    def let_them_meet(self, one, other):
        """Wait until one of two sides has stopped, and then long enough to notice if the other one stops too."""
        end = self.d.clock.monotonic() + 2 * NOTICE_S
        while one.running() and other.running():
            assert self.d.clock.monotonic() < end, (
                f"split: one of two conflicting sides must stop within {2 * NOTICE_S} s, but the {one.kind} and the "
                f"{other.kind} side both run"
            )
            self.d.sleep(0.5)
        self.d.sleep(RENEWAL_S)
        self.site.collect()
        assert not (one.refused() and other.refused()), (
            f"both: only one of two conflicting sides may stop, but both did: {one.refusals()[-1]} /// "
            f"{other.refusals()[-1]}"
        )

    def must_not_have_stopped(self, side):
        assert not side.refusals(), f"stopped: the {side.kind} side must keep running, but: {side.refusals()[0]}"

    def settle(self):
        """All nodes of the serving side acknowledge writes and vote, and a new client reads every write."""
        side = self.serving
        self.site.is_busy = False
        self.add_missing_hosts(side)
        end = self.d.clock.monotonic() + SOON_S
        while not self.is_whole(side):
            self.must_not_have_stopped(side)
            assert self.d.clock.monotonic() < end, (
                f"stuck: all nodes of the {side.kind} side must vote and acknowledge writes within {SOON_S} s, but "
                f"report {[self.problems(host) for host in side.hosts]}"
            )
            self.bring_back(side.hosts)
            self.d.sleep(0.5)
        self.must_not_have_stopped(side)
        owed = side.inherited | side.written
        with self.site.client() as client:
            missing = owed.difference(client.read(None, timeout=10))
        assert not missing, (
            f"lost: acknowledged writes must be kept, but the {side.kind} side serves without {sorted(missing)}"
        )

    def is_whole(self, side):
        with contextlib.suppress(RaftplugError):
            if self.site.write(side.hosts):
                rows = [host.node.status() for host in side.hosts]
                # A node on an empty directory shows its `peers` as voters, before it has joined any cluster.
                have_joined = all(row["commit"] > 0 for row in rows)
                return have_joined and all(len(row["voters"]) == len(side.ids) and not row["learners"] for row in rows)
        return False

    def problems(self, host):
        return host.node.status()["problems"] if host.is_running() else host.start_error


if __name__ == "__main__":
    from operator_mistakes import search

    seeded.main(lambda seed, root: search(seed, root, "links"), __doc__)
