"""A seeded search: among crashes and partitions, the state machines of two of three groups break or run out of space.

    python tests/proof/group_failures.py --start 0 --seeds 100

Real nodes run on data directories and a virtual clock.  No node may stop, the third group must take writes whenever its
nodes have a quorum, and no read may see a half-changed state or an older one than its node has served.  At the end
every replica has each acknowledged write once.  A failure prints its seed and acts.
"""

from __future__ import annotations

import contextlib
import random
import sys
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from raftplug import Settings
from raftplug.errors import RaftplugError
from support import seeded
from support.deployment import IDS, Deployment, Ledger
from support.fragile import HALF, Fragile, machine_of

ACTS = 20
GROUPS = {"a": Fragile, "b": Fragile, "sound": Ledger}


class Search:
    def __init__(self, deployment: Deployment, seed: int) -> None:
        self.d, self.random = deployment, random.Random(seed)
        self.acknowledged: dict[str, list[int]] = {group: [] for group in GROUPS}
        self.served: dict[tuple[str, str], list[int]] = {}
        self.acts: list[str] = []
        self.seen: Counter[str] = Counter()
        self.count = 0

    def run(self) -> None:
        d = self.d.start()
        for group in GROUPS:
            assert self.write(group, 20), f"the new group {group} must accept a write: {d.describe()}"
        for _ in range(ACTS):
            act, id = self.random.choice(("break", "fill", "fill", "free", "crash", "cut", "heal")), self.pick(IDS)
            self.acts.append(f"{act}:{id}")
            getattr(self, f"do_{act}")(id)
            for group in "abab":
                self.write(group, 0.3)
            d.sleep(self.pick((0, 0.05, 0.6, 2)))
            self.check()
        d.cut.clear()
        for id in IDS:
            self.do_free(id)
            if id not in d.nodes or any(self.is_broken(id, group) for group in "ab"):
                d.restart(id)
        for group, written in self.acknowledged.items():
            assert self.write(group, 120), f"{group} must accept writes after the faults: {d.describe()}"
            states = [d.until(lambda id=id, group=group: d.nodes[id].read(None, group=group), 120) for id in IDS]
            assert all(state == states[0] for state in states), (
                f"the replicas of {group} must be equal, but are {states}"
            )
            assert [each for each in states[0] if each in written] == written, (
                f"acknowledged writes must be kept in order, but {group} has {states[0]}, and {written} were "
                "acknowledged"
            )
            assert len(set(states[0])) == len(states[0]) and HALF not in states[0], (
                f"no write may be repeated or half applied, but {group} has {states[0]}"
            )
        self.check()
        self.seen["resumed"] += sum(machine_of(node, group).resets for node in d.nodes.values() for group in "ab")

    def pick(self, choices):
        return self.random.choice(choices)

    def is_broken(self, id, group):
        return machine_of(self.d.nodes[id], group).fault == "broken"

    def write(self, group, timeout):
        self.count += 1
        with contextlib.suppress(RaftplugError):
            self.d.client(group).propose(self.count, timeout)
            self.acknowledged[group].append(self.count)
            return True
        return False

    def check(self):
        if len(self.d.nodes.keys() - self.d.cut) >= 2:
            assert self.write("sound", 20), (
                f"a failed group must not affect others, but `sound` accepts no writes: {self.d.describe()}"
            )
        for id, node in self.d.nodes.items():
            assert node.failure is None, f"a failed group must not stop its node, but {id} stopped: {node.failure}"
            for group in "ab":
                has_failed = "group_failed" in self.d.codes(id, group)
                self.seen["failed"] += has_failed
                with contextlib.suppress(RaftplugError):
                    state = node.read(None, group=group, consistency="stale", timeout=0.05)
                    before = self.served.get((id, group), [])
                    assert HALF not in state, (
                        f"a half-changed state must never be served, but {id} served {state} of {group}"
                    )
                    assert state[: len(before)] == before, (
                        f"reads must never go back, but {id} served {state} of {group} after {before}"
                    )
                    self.served[id, group] = state
                    self.seen["read while failed"] += has_failed

    def plant(self, id, fault):
        if id in self.d.nodes and (machine := machine_of(self.d.nodes[id], self.pick("ab"))).fault is None:
            machine.fault, machine.at = fault, self.pick((("apply",), ("load", "save"), ("apply", "load", "save")))

    def do_break(self, id):
        self.plant(id, "broken")

    def do_fill(self, id):
        self.plant(id, "full")

    def do_free(self, _):
        for node in self.d.nodes.values():
            for group in "ab":
                if machine_of(node, group).fault == "full":
                    machine_of(node, group).fault = None

    def do_crash(self, id):
        if id in self.d.nodes:
            self.pick((self.d.kill, self.d.stop))(id)
        if self.random.random() < 0.7:
            self.d.start(id)

    def do_cut(self, id):
        self.d.cut = {id}

    def do_heal(self, _):
        self.d.cut.clear()
        for id in IDS:
            if id not in self.d.nodes:
                self.d.start(id)


def search(seed: int, root: Path) -> Counter[str]:
    """Run one seed; returns how often it met each kind of event."""
    settings = Settings(snapshot_entries=random.Random(seed).choice((4, 9, 1000)), keep_entries=2)
    with Deployment(root, GROUPS, settings=settings, seed=seed) as deployment:
        run = Search(deployment, seed)
        try:
            run.run()
        except BaseException as error:
            error.add_note(f"seed {seed}: {' '.join(run.acts)}")
            raise
    return run.seen


if __name__ == "__main__":
    seeded.main(search, __doc__)
