"""The acts of `operator_mistakes.py` that change a cluster's shape, and their oracle.  It uses only public behavior.

Writes go through each node itself, since a client would choose one side.  A failure begins with its kind:

    split     two sides that can see each other both acknowledge
    lost      an acknowledged write is gone, and neither a recovery nor "What cannot be detected" allows it
    refused   a rightful member does not start, or stops
    stuck     a member runs beside a quorum, but does not serve
    status    the status of a healthy cluster is wrong
"""

from __future__ import annotations

import contextlib
import random
import shutil
from collections import Counter

from raftplug import Client, Settings
from raftplug.errors import RaftplugError
from raftplug.offline.recovery import recover
from support.deployment import Deployment, Ledger

IDS = ("n1", "n2", "n3", "n4", "n5", "n6")
SETTINGS = Settings(heartbeat_ms=300, election_timeout_ms=1000)
NOTICE_S = 10
"""How long a running node may overlook a rival's record.  A node that starts beside the record gets no such time."""
BY_HAND = {"join": True, "bootstrap": False, "auto_join": False}

THEMES = {
    "growth": ("grow", "full_stop", "any"),
    "recovery": ("any", "recover", "any"),
    "groups": ("move_group", "add_group", "any"),
    "removal": ("any", "remove_group", "grow"),
    "roles": ("change_role", "change_role", "any"),
    "mixed": ("any", "any", "any"),
}


class Life:
    """One cluster, from its bootstrap on.  Each act begins and ends with all members serving."""

    def __init__(self, deployment: Deployment, seed: int, theme: str) -> None:
        self.d, self.random, self.theme = deployment, random.Random(seed), theme
        self.peers = IDS[: self.random.choice((1, 1, 1, 2) if theme == "growth" else (1, 3, 3))]
        self.members = {group: list(self.peers) for group in "ab"}
        self.acknowledged: dict[str, set[int]] = {group: set() for group in self.members}
        self.witness: str | None = None
        self.leftovers: list[str] = []  # Removed groups that are still in the file.
        self.refusals: dict[str, RaftplugError] = {}
        self.names = iter(self.random.sample("01cd", 4))  # They sort before and after the first groups.
        self.acts = [f"peers={len(self.peers)}"]
        self.verdicts: Counter[str] = Counter()
        self.count = 0

    def run(self) -> None:
        self.d.file.update(peers=self.peers, settings=SETTINGS, cluster=self.random.choice(("prod", None)))
        self.start(*self.shuffled(self.peers))
        self.settle()
        self.grow_to(3)
        acts = [name.removeprefix("do_") for name in vars(Life) if name.startswith("do_")]
        for step in THEMES[self.theme]:
            for name in self.shuffled(acts) if step == "any" else [step]:
                self.acts.append(f"| {name}")
                if getattr(self, f"do_{name}")() is not False:  # False: it does not apply to this cluster.
                    self.verdicts[name] += 1
                    break
                self.acts.pop()
            self.settle()
        self.check_status()

    # -- the operator's tools ------------------------------------------------------------------------------------------

    def shuffled(self, items):
        return self.random.sample(list(items), len(items))

    def maybe(self, what, chance=0.5):
        is_chosen = self.random.random() < chance
        self.acts += [what] * is_chosen
        return is_chosen

    def ids(self):
        return [id for id in IDS if self.groups_of(id)]

    def groups_of(self, id):
        return [group for group, members in self.members.items() if id in members]

    def in_all_groups(self):
        return [id for id in self.ids() if self.groups_of(id) == list(self.members) and id != self.witness]

    def failure(self, id):
        return self.d.nodes[id].failure if id in self.d.nodes else self.refusals.get(id)

    def start(self, *ids, **changes):
        for id in ids:
            self.acts.append(f"+{id}")
            self.refusals.pop(id, None)
            try:
                self.d.start(id, groups=dict.fromkeys(sorted(self.groups_of(id) + self.leftovers), Ledger), **changes)
            except RaftplugError as error:
                self.refusals[id] = error

    def start_again(self):
        """Retry the starts that failed with a transient error, as `raftplug node` does."""
        self.start(*[id for id, error in self.refusals.items() if getattr(error, "may_pass", False)])

    def down(self, ids, kills=0.0):
        """Stop nodes, and return those that were killed."""
        killed = []
        for id in self.shuffled([id for id in ids if id in self.d.nodes]):
            killed += [id] * self.maybe(f"kill:{id}", kills)
            (self.d.kill if id in killed else self.d.stop)(id)
        return killed

    def wipe(self, *ids):
        self.down(ids)
        for id in ids:
            self.acts.append(f"wipe:{id}")
            self.refusals.pop(id, None)
            shutil.rmtree(self.d.root / id, ignore_errors=True)

    def maybe_flush(self):
        if is_flushed := self.maybe("flush", 0.4):
            self.d.hub.records.clear()
        return is_flushed

    def deploy(self):
        """Restart the nodes with their present groups, together or one at a time."""
        if self.maybe("together"):
            self.down(IDS)
        for id in self.shuffled(IDS):
            is_rolling = id in self.d.nodes
            self.down([id])
            if self.groups_of(id):
                self.start(id)
                self.d.sleep(1.5 if is_rolling else 0)
            elif (self.d.root / id).exists():
                self.wipe(id)

    def client(self, group):
        return Client(self.d.url, group, settings=SETTINGS)

    def change(self, group, action, *ids):
        with self.client(group) as client:
            try:
                client.change_members(action, *ids, timeout=30)
                if action != "remove":
                    client.wait_for_voter(ids[-1], 30)
            except RaftplugError:
                self.check_running(ids[-1:])
                raise

    def grow_to(self, size):
        groups = self.groups_of(self.random.choice(self.ids()))
        for id in [id for id in IDS if id not in self.ids()][: max(0, size - len(self.ids()))]:
            for group in groups:
                self.members[group].append(id)
            # An id that was removed joins only by hand.
            if f"wipe:{id}" in self.acts or self.maybe("by-hand", 0.2):
                self.start(id, **BY_HAND)
                for group in groups:
                    self.change(group, "add", id)
            else:
                self.start(id)
        self.settle()

    # -- the oracle ----------------------------------------------------------------------------------------------------

    def write(self, doubtful=(), timeout=2.5):
        """Write through each running node to each of its groups; returns the (node, group) that acknowledged.

        The writes must last, except those through the `doubtful` nodes.
        """
        futures, done = {}, {}
        for id, node in self.d.nodes.items():
            for group in self.groups_of(id) if id != self.witness else ():
                self.count += 1
                with contextlib.suppress(RaftplugError):
                    futures[id, group] = self.count, node.propose(self.count, group=group, timeout=timeout)
        for (id, group), (value, future) in futures.items():
            if future.exception() is None and id not in doubtful:
                done[id, group] = value
                self.acknowledged[group].add(value)
        for id, group in done:
            with contextlib.suppress(RaftplugError):
                missing = self.acknowledged[group].difference(self.d.nodes[id].read(None, group=group))
                rivals = [other for (other, _), value in done.items() if value in missing]
                assert not rivals, (
                    f"split: a group must have one log, but {id} and {rivals} acknowledge writes to different logs of "
                    f"{group}"
                )
                assert not missing, (
                    f"lost: acknowledged writes must be kept, but {id} serves {group} without {sorted(missing)}"
                )
        return set(done)

    def check_running(self, ids):
        for id in ids:
            assert self.failure(id) is None, f"refused: {id} must keep running, but failed with {self.failure(id)!r}"

    def settle(self, ids=None):
        """Wait until the nodes, by default all members, acknowledge writes to each of their groups and vote."""
        ids, end = ids or self.ids(), self.d.clock.monotonic() + 45
        wanted = {(id, group) for id in ids for group in self.groups_of(id) if id != self.witness}
        while True:
            idle = wanted - self.write()
            self.check_running(ids)
            idle = idle or {each for each in wanted if each[0] not in self.d.nodes[each[0]].status(each[1])["voters"]}
            if not idle:
                break
            id, group = min(idle)
            assert self.d.clock.monotonic() < end, (
                f"stuck: every member must vote and acknowledge writes, but {sorted(idle)} do not; {id} reports "
                f"{self.d.nodes[id].status(group)['problems']}; {self.d.describe()}"
            )
            self.d.sleep(1)
        self.d.sleep(0.5)  # Every member has every entry now.

    def check_status(self):
        for group in self.members:
            with self.client(group) as client:
                status, listed = client.status(), client.groups()
            assert not status.get("conflicts"), (
                f"status: a settled cluster must report no conflicts, but has {status['conflicts']}"
            )
            exist = {each["name"] for each in listed if each["state"] not in ("removed", "waiting")}
            assert exist == set(self.members), (
                f"status: each existing group must be listed, but {group} lists {listed}, and the groups are "
                f"{self.members}"
            )

    # -- acts ----------------------------------------------------------------------------------------------------------

    def do_grow(self):
        if len(self.ids()) == len(IDS):
            return self.do_lose_volume()
        return self.grow_to(len(self.ids()) + self.random.choice((1, 1, 2, 3)))

    def do_lose_volume(self):
        id = self.random.choice(self.ids())
        self.down([id], kills=0.5)
        self.wipe(id)
        self.start(id)
        self.d.sleep(8 if id == self.witness else 0)  # No write shows when it has joined.

    def do_full_stop(self):
        """All nodes stop, a minority loses its volumes, and they start in any order."""
        lost, is_worst = [], self.maybe("first-peers-first", 0.9 if self.theme == "growth" else 0.3)
        for id in self.ids() if is_worst else self.shuffled(self.ids()):
            is_minority = all(2 * len({id, *lost} & set(each)) < len(each) for each in self.members.values())
            lost += [id] * (is_minority and id != self.witness and (is_worst or self.random.random() < 0.7))
        kept = [id for id in self.ids() if id not in lost]
        # The witness goes first: entries that only it and a lost volume had need a recovery, since it never leads.
        kills = self.random.choice((0, 0, 0, 0.5, 1))
        killed = self.down([self.witness], kills) + self.down(IDS, kills)
        self.wipe(*lost)
        is_traceless = self.maybe_flush() or not set(killed) & set(kept)
        doubtful = lost if is_traceless and set(self.peers) <= set(lost) else []  # "What cannot be detected"
        is_idle = self.maybe("idle")
        for id in self.shuffled(lost) + self.shuffled(kept) if is_worst else self.shuffled(self.ids()):
            self.start(id)
            self.d.sleep(self.random.choice((3, 6) if is_worst and id in lost else (0, 0.2, 3)))
            if is_worst and id in lost:
                self.start_again()  # Other empty nodes may join a second founding.
            if not is_idle:
                self.write(doubtful, timeout=1)
        self.start_again()
        self.outlast(kept, doubtful)

    def outlast(self, kept, doubtful):
        """Check that the nodes with the data serve, even if the `doubtful` ones have bootstrapped a new cluster."""
        self.d.sleep(NOTICE_S if doubtful else 0)
        self.check_running(kept)
        self.settle(kept)
        for id in doubtful:
            if self.failure(id):  # It bootstrapped a second cluster, and then yielded.
                self.verdicts["a second founding gave way"] += 1
                self.wipe(id)
                self.start(id)

    def do_flush_and_lose_first(self):
        """The sole first voter starts on a new volume before the running nodes have announced themselves again."""
        if len(self.peers) > 1 or "n1" not in self.in_all_groups():
            return False
        self.down(["n1"], kills=0.5)
        self.wipe("n1")
        self.d.hub.records.clear()
        self.start("n1")
        self.write(doubtful=["n1"])
        return self.outlast(self.ids()[1:], ["n1"])

    def do_start_removed(self):
        """A node is removed while it is down, and its old directory starts with the others after a full stop."""
        id = self.random.choice([id for id in self.ids() if id != self.witness])
        self.down([id], kills=0.5)
        for group in self.groups_of(id):
            self.change(group, "remove", id)
        self.down(IDS, kills=self.random.choice((0, 1)))
        self.maybe_flush()
        self.start(*self.shuffled(self.ids()))
        self.settle([other for other in self.ids() if other != id])
        self.wipe(id)
        self.start(id, **BY_HAND)
        for group in self.groups_of(id):
            self.change(group, "add", id)

    def do_recover_two(self):
        """Two nodes are recovered by mistake.  Either may give way, and the other must serve afterwards."""
        if len(self.in_all_groups()) < 2:
            return False
        both = self.random.sample(self.in_all_groups(), 2)
        self.down(IDS, kills=self.random.choice((0, 1)))
        self.maybe_flush()
        for id in both:
            recover(self.d.root / id, id)
            self.start(id)
        self.d.sleep(NOTICE_S)
        survivor = min(self.write(), default=both)[0]
        old, self.witness = [id for id in self.ids() if id != survivor], None
        self.wipe(*old)
        self.settle([survivor])
        return self.start(*self.shuffled(old))

    def do_recover(self):
        """One node is recovered.  The others come back on their old directories, or were only cut off."""
        if not self.in_all_groups():
            return False
        survivor = self.random.choice(self.in_all_groups())
        old = [id for id in self.ids() if id != survivor]
        self.down([survivor] if self.maybe("others-run", 0.25) else IDS, kills=self.random.choice((0, 0.5, 1)))
        for _ in range(1 + self.maybe("twice", 0.2)):
            self.acts.append(f"recover:{survivor}")
            recover(self.d.root / survivor, survivor)
        self.maybe_flush()
        if self.maybe("cut", 0.3):
            self.d.cut.add(survivor)  # Only the records tell.
        stopped = self.shuffled([id for id in old if id not in self.d.nodes])
        first = self.random.choice((0, self.random.randint(0, len(stopped))))
        self.start(*stopped[:first])
        self.write(doubtful=old)
        went_on = any(any(node.leaders().values()) for node in self.d.nodes.values())
        self.start(survivor)
        self.d.sleep(NOTICE_S * went_on)  # After a flush it starts unaware, and gives way later.
        if went_on and self.failure(survivor):
            self.verdicts["a recovery beside a quorum needed take_over"] += 1
            self.down([survivor])
            self.start(survivor, take_over=True)
        self.d.sleep(NOTICE_S if set(old) & set(self.d.nodes) else 0)
        self.settle([survivor])
        self.start(*stopped[first:])
        self.write(timeout=5)
        self.d.cut.clear()
        self.settle([survivor])
        self.witness = None
        self.wipe(*old)
        return self.start(*self.shuffled(old))

    def do_move_group(self):
        group = self.random.choice(sorted(self.members))
        spare = [id for id in IDS if id not in self.ids()][: self.random.choice((1, 2, 3, 3, 3))]
        if not spare or self.witness:
            return False
        for old, new in zip(self.shuffled(self.members[group]), spare, strict=False):
            self.acts.append(f"{group}:{old}>{new}")
            self.members[group].append(new)
            self.start(new, **BY_HAND)
            self.change(group, "replace", old, new)
            self.members[group].remove(old)
            if not self.groups_of(old):
                self.wipe(old)
        return None

    def do_add_group(self):
        group = next(self.names)
        self.acts.append(group)
        self.members[group], self.acknowledged[group] = self.ids(), set()
        self.deploy()

    def do_remove_group(self):
        if len(self.members) < 2:
            return False
        group, through = self.random.sample(sorted(self.members), 2)
        self.acts.append(f"{group}-through-{through}")
        del self.members[group]
        if not (force := self.maybe("force")):
            self.deploy()
            self.settle()
        with self.client(through) as client:
            client.remove_group(group, 30, force=force)
        self.d.sleep(2)
        self.wipe(*(id for id in self.d.nodes if not self.groups_of(id)))
        self.leftovers += [group] * self.maybe("still-in-the-file")
        return None

    def do_change_role(self):
        """A member returns as a witness, or the witness as a full member."""
        id = self.witness or self.random.choice(self.ids())
        for group in self.groups_of(id):
            self.change(group, "remove", id)
        self.wipe(id)
        self.witness = None if self.witness else id
        if self.maybe("snapshots", 0.3):  # A clean stop makes them.
            self.down(IDS)
            self.start(*(other for other in self.ids() if other != id))
        self.start(id, **BY_HAND)
        for group in self.groups_of(id):
            self.change(group, "witness" if self.witness else "add", id)
