"""A seeded search: among crashes and partitions, an operator picks the wrong node, machine, name, copy or group list.

    python tests/proof/operator_mistakes.py --start 0 --seeds 200 --keep-going

Real nodes run on data directories and a virtual clock.  Each act must be refused or harmless: a group that took writes
before a wrong command takes them after it, no running node stops, and at the end every node has every acknowledged
write.  A failure prints its seed and acts.

That is one of the themes, which the seeds take in turn.  In the others (`operator_lives.py`) the cluster grows from one
node to six, changes groups and roles, loses volumes during a full stop and is recovered, and nodes start in any order.
In `operator_copies.py`, clones and restore drills are started beside it.  In `operator_links.py`, links are cut and
return while applications keep writing, and options are mistyped and corrected.
"""

from __future__ import annotations

import contextlib
import random
import sys
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from operator_copies import Drills
from operator_links import Episodes
from operator_lives import THEMES, Life
from raftplug import Client
from raftplug.errors import InvalidArgument, RaftplugError, Removed, Unavailable
from raftplug.offline.recovery import recover
from support import seeded
from support.deployment import Deployment, Ledger, Shredder

ACTS = 14
TURNS = ("mistakes", *THEMES, "copies", "copies", "links", "links", "links")


class Operator:
    def __init__(self, deployment: Deployment, seed: int) -> None:
        self.d, self.random = deployment, random.Random(seed)
        self.members = ["n1", "n2", "n3"]
        self.acknowledged: dict[str, list[int]] = {"a": [], "b": []}
        self.copies: list[tuple[str, str]] = []
        self.acts: list[str] = []
        self.verdicts: Counter[str] = Counter()
        self.count = 0
        self.has_added = False

    def run(self) -> None:
        self.d.start()
        self.must_work()
        acts = [name for name in vars(Operator) if name.startswith("do_")]
        for _ in range(ACTS):
            name = self.random.choice(acts)
            self.acts.append(name)
            getattr(self, name)()
            self.d.sleep(self.random.choice((0, 0.05, 0.7)))
            self.write(timeout=0.5)
            for id, node in self.d.nodes.items():
                assert node.failure is None, f"a mistake must not stop a running node, but {id} stopped: {node.failure}"
        self.heal()
        for group, written in self.acknowledged.items():
            states = [self.d.nodes[id].read(None, group=group, timeout=20) for id in self.members]
            assert all(state == states[0] for state in states), (
                f"the replicas of {group} must be equal, but are {states}"
            )
            assert [each for each in states[0] if each in written] == written, (
                f"acknowledged writes must be kept in order, but {group} has {states[0]}, and {written} were "
                "acknowledged"
            )

    # -- helpers -------------------------------------------------------------------------------------------------------

    def write(self, timeout):
        """Write to each group; returns whether all have acknowledged it."""
        done = 0
        for group, written in self.acknowledged.items():
            self.count += 1
            with contextlib.suppress(RaftplugError):
                self.d.client(group).propose(self.count, timeout)
                written.append(self.count)
                done += 1
        return done == len(self.acknowledged)

    def must_work(self):
        assert self.write(timeout=20), f"every group must accept a write, but one does not: {self.d.describe()}"

    def heal(self):
        self.d.cut.clear()
        for id in self.members:
            if id not in self.d.nodes:
                self.d.start(id)
        for group in self.acknowledged:
            self.d.until(lambda group=group: all(self.d.has_caught_up(id, group) for id in self.members), 60)

    def down(self, id):
        if id in self.d.nodes:
            self.random.choice((self.d.kill, self.d.stop))(id)

    def must_be_refused(self, id, **changes):
        """Start a process that must not start, or must stop by itself."""
        try:
            node = self.d.launch(id, **changes)
        except RaftplugError:
            self.verdicts[f"{self.acts[-1]}: refused at the start"] += 1
        else:
            self.d.until(lambda: node.failure, 60)
            node.stop()
            self.verdicts[f"{self.acts[-1]}: stopped"] += 1

    # -- faults of machines --------------------------------------------------------------------------------------------

    def do_crash(self):
        self.down(self.random.choice(self.members))

    def do_partition(self):
        self.d.cut = {self.random.choice(self.members)}

    def do_heal(self):
        self.heal()

    def do_flush(self):
        self.d.hub.records.clear()

    def do_lose_volume(self):
        self.heal()
        self.d.replace_volume(self.random.choice(self.members))
        self.heal()

    # -- mistakes ------------------------------------------------------------------------------------------------------

    def do_wrong_node(self):
        """Remove or demote a node that works, while another one is down."""
        self.heal()
        dead, wrong = self.random.sample(self.members, 2)
        self.d.kill(dead)
        self.d.sleep(self.random.choice((0.01, 0.3, 2)))
        client = self.d.client(self.random.choice(sorted(self.acknowledged)))
        try:
            client.change_members(self.random.choice(("remove", "demote")), wrong, timeout=20)
        except InvalidArgument:
            self.verdicts["do_wrong_node: refused"] += 1
        self.must_work()

    def do_replace_member(self):
        """The right way, so that `peers` is out of date."""
        self.heal()
        old, new = self.members.pop(0), f"n{len(self.acts) + 3}"
        self.members.append(new)
        self.heal()
        for group in self.acknowledged:
            self.d.client(group).change_members("remove", old, timeout=20)
        node = self.d.nodes.pop(old)
        assert node.failure is None or isinstance(node.failure, Removed), (
            f"a removed node may stop only with Removed, but {old} raised {node.failure!r}"
        )
        node.stop()

    def do_wrong_machine(self):
        self.heal()
        id, group = self.random.choice(self.members), self.random.choice(sorted(self.acknowledged))
        self.down(id)
        self.must_be_refused(id, groups={**self.d.file["groups"], group: Shredder})

    def do_wrong_name(self):
        """A member is restarted with the file of staging, or a node of staging finds this cluster."""
        self.heal()
        self.d.sleep(3.1)  # After a flush, the records are back.
        id = self.random.choice([*self.members, "s1"])
        self.down(id)
        directory = self.random.choice((id, f"staging-{len(self.acts)}"))
        self.must_be_refused(id, directory=directory, cluster="staging", peers=[id, "s2", "s3"])

    def do_copy_volume(self):
        id = self.random.choice(self.members)
        if id in self.d.nodes:
            self.copies.append((id, self.d.copy(id)))

    def do_start_copy(self):
        if not any(id in self.d.nodes for id, _ in self.copies):
            self.do_copy_volume()
        for id, directory in self.copies:
            if id in self.d.nodes:
                if self.random.random() < 0.2:
                    with contextlib.suppress(InvalidArgument):
                        recover(self.d.root / directory, id)
                    self.d.sleep(3.1)
                self.must_be_refused(id, directory=directory)
        self.copies.clear()

    def do_misspell_group(self):
        id = self.random.choice(self.members)
        self.down(id)
        self.d.start(id, groups={**self.d.file["groups"], f"typo-{len(self.acts)}": Ledger})

    def do_add_group(self):
        if not self.has_added:
            self.has_added = True
            self.heal()
            self.d.file["groups"] = {**self.d.file["groups"], "0": Ledger}
            for id in self.members:
                self.down(id)
                self.d.start(id).sleep(self.random.choice((0, 0.15, 1)))
            self.acknowledged["0"] = []
            self.must_work()

    def do_leave_out_group(self):
        """A group is missing from the file while volumes are replaced; it must wait for its data, not begin again."""
        if len(self.acknowledged) < 2:
            return
        self.heal()
        groups, left = self.d.file["groups"], self.random.choice(sorted(self.acknowledged))
        written = self.acknowledged.pop(left)
        self.d.roll(groups={group: each for group, each in groups.items() if group != left})
        for id in self.random.sample(self.members, 2):
            self.heal()
            self.d.replace_volume(id)
        self.heal()
        self.d.roll(groups=groups)
        with Client(self.d.url, left) as client, contextlib.suppress(Unavailable):
            state = client.read(None, timeout=3)
            assert set(written) <= set(state), (
                f"a group must not be bootstrapped twice, but {left} has {state}, and {written} were acknowledged"
            )
        self.verdicts["do_leave_out_group: not founded again"] += 1
        self.d.roll(groups={group: each for group, each in groups.items() if group != left})


def search(seed: int, root: Path, theme: str | None = None) -> Counter[str]:
    """Run one seed; returns how its acts ended."""
    theme = theme or TURNS[seed % len(TURNS)]
    with Deployment(root, {"a": Ledger, "b": Ledger}, seed=seed, cluster="prod") as deployment:
        kind = {"mistakes": Operator, "copies": Drills, "links": Episodes}.get(theme)
        operator = kind(deployment, seed) if kind else Life(deployment, seed, theme)
        try:
            operator.run()
        except BaseException as error:
            error.add_note(f"seed {seed}, {theme}: {' '.join(name.removeprefix('do_') for name in operator.acts)}")
            raise
    return operator.verdicts


if __name__ == "__main__":
    seeded.main(search, __doc__)
