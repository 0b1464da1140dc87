"""A seeded search: voters are killed during the rollout of a `migrate`, and the archive is replayed across it.

    python tests/proof/killed_migrations.py --start 0 --seeds 200 --keep-going

Three real nodes on a virtual clock go from euros to cents, while callers deposit.  Each deposit enters a journal.  The
last old voter saves its state before it seals, and is often cut off between the two, so that the others refuse those
calls.  No read, copy or backup may then show them: each journal that anybody sees is a prefix of the final one.
The rollout must end without the old code, and a restore must arrive at the final state.
"""

from __future__ import annotations

import io
import random
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import raftplug
from raftplug import Settings
from raftplug.errors import RaftplugError
from support import seeded
from support.deployment import IDS, Deployment
from support.replays import back_up, restore


class Euros(raftplug.Replicated):
    def __init__(self):
        self.balance = 0
        self.journal = []

    @raftplug.replicated
    def deposit(self, number):
        self.balance += 1
        self.journal.append(number)

    def statement(self):
        return [self.balance, self.journal]


class Cents(Euros):
    version = 2

    def migrate(self, old_version):
        self.balance *= 100

    @raftplug.replicated
    def deposit(self, number):
        self.balance += 100
        self.journal.append(number)

    def statement(self):
        return [self.balance / 100, self.journal]


Old, New = (type("Wallet", (kind,), {"code_version": kind.__name__}) for kind in (Euros, Cents))
KeyedOld, KeyedNew = raftplug.keyed(Old), raftplug.keyed(New)
ACCEPT = {"RAFTPLUG_ACCEPT_CHANGED_OUTCOMES": "true"}


class Rollout(Deployment):
    def __init__(self, root, seed):
        self.random = random.Random(seed)
        self.is_keyed = seed % 2 == 1
        often = self.random.choice([{}, {"snapshot_entries": 3, "keep_entries": 1}])
        settings = Settings(archive_dir=root / "archive", migration_wait_ms=1_500, **often)
        super().__init__(root, seed=seed, settings=settings)
        self.calls = []
        self.seen = []
        self.acts = Counter()
        self.isolated = None  # A node that is cut off from its peers, but not from clients.
        self.hub.drop = self.drops

    def drops(self, source, target, _):
        ends = {source, target}
        return bool(ends & self.cut) or (self.isolated in ends and ends <= set(IDS))

    def name(self, release):
        return "Keyed" * self.is_keyed + release

    def deploy(self, release, *ids):
        machine = globals()[self.name(release)]
        self.start(*ids, groups={"a": (lambda: machine) if self.is_keyed else machine})

    def request(self, *call):
        return {"key": "alice", "call": [*call]} if self.is_keyed else [*call]

    def deposit(self):
        self.calls.append(self.client().propose_async(self.request("deposit", len(self.calls)), 30))
        return self.calls[-1]

    def load(self):
        for _ in range(self.random.randrange(1, 5)):
            self.deposit()
            self.sleep(self.random.choice([0, 0.001, 0.01, 0.2]))

    def statement_in(self, file):
        opened = raftplug.open_backup(KeyedNew if self.is_keyed else New, file)
        if not self.is_keyed:
            return opened.statement()
        with opened:
            return opened["alice"].statement()

    def observe(self, id):
        """Record the state that a node exposes without a quorum, through a stale read and a stale backup."""
        with suppress(RaftplugError):
            self.seen.append(self.nodes[id].read(self.request("statement"), consistency="stale", timeout=0.2))
        stream = io.BytesIO()
        try:
            self.client().backup(stream, id=id, stale=True, timeout=0.5)
        except RaftplugError:
            return
        (self.root / "seen.backup").write_bytes(stream.getvalue())
        self.seen.append(self.statement_in(self.root / "seen.backup"))
        self.acts["backup"] += 1

    def lose_a_seal(self, id):
        """Isolate the leader once it has saved a state whose seal it has not sent yet."""
        driver = self.nodes[id]._runtime.loop.drivers["a"]

        def drops(*frame):
            if driver.compaction.saved_index() > driver.agreement.verifier.proven():
                self.isolated = id
            return self.drops(*frame)

        self.sleep(self.random.choice([0, 1, 1]))  # With the pause, the others have copied all that is sealed.
        self.hub.drop = drops
        self.until(lambda: self.isolated or not self.deposit())
        self.hub.drop = self.drops
        self.observe(id)
        self.sleep(self.random.choice([0, 4, 4]))  # With the pause, they migrate without it.
        self.acts["cut off before a seal"] += 1

    def run(self):
        self.deploy("Old", *IDS)
        self.deposit().result()
        self.sleep(1)
        back_up(self, self.root / "first.backup")
        order = self.random.sample(IDS, 3)
        for id in order:
            self.load()
            if id == order[-1] and self.random.random() < 0.6:
                self.lose_a_seal(id)
            (self.kill if id == order[-1] or self.random.random() < 0.5 else self.stop)(id)
            self.load()
            self.deploy("New", id)
            self.observe(id)
            self.isolated = None
            self.observe(self.random.choice(IDS))
            self.until(lambda id=id: self.nodes[id].status()["ready"])
        self.until(lambda: self.deposit().exception() is None)
        self.check_restore(self.check_journals())

    def check_journals(self):
        acknowledged = {number for number, call in enumerate(self.calls) if call.exception() is None}
        final = self.client().read(self.request("statement"))
        journal = final[1]
        assert acknowledged <= set(journal), (
            f"acknowledged deposits must be kept, but the journal lacks {sorted(acknowledged - set(journal))}"
        )
        assert len(journal) == len(set(journal)), f"no deposit may run twice, but the journal is {journal}"
        self.acts["refused call"] += len(self.calls) - len(journal)
        self.replace_volume(id := self.random.choice(IDS), groups={"a": (lambda: KeyedNew) if self.is_keyed else New})
        self.until(lambda: self.has_caught_up(id))  # So it has copied the log or a snapshot.
        for id in IDS:
            assert self.nodes[id].read(self.request("statement")) == final, (
                f"all replicas must end with {final}, but {id} does not"
            )
            self.observe(id)
        for euros, seen in [*self.seen, final]:
            assert list(seen) == journal[: len(seen)], (
                f"a read must show a prefix of the journal, but one showed {seen}, and the journal is {journal}"
            )
            assert euros == len(seen), (
                f"`migrate` must convert each deposit once, but {len(seen)} deposits of 1 add up to {euros}"
            )
        return final

    def check_restore(self, final):
        self.forget_clients()
        self.stop()
        saved = self.root / "past.backup"
        words = [self.root / "first.backup", "--archive", self.root / "archive", "--save", saved, "--machine"]
        # The errors ask for each code version in turn.  New code may have led briefly, refusing calls, at each restart.
        for release, env in [("New", ACCEPT), *[("Old", None), ("New", None)] * len(IDS)]:
            result = restore(self, "past", *words, f"{__name__}:{self.name(release)}", env=env)
            if result.exit_code == 0:
                break
        assert result.exit_code == 0, result.output
        assert self.statement_in(saved) == final, (
            f"a restore must reproduce {final}, but has {self.statement_in(saved)}"
        )
        self.acts["restore"] += 1


def search(seed: int, root: Path) -> Counter[str]:
    """Run one seed; returns its acts."""
    with Rollout(root, seed) as rollout:
        rollout.run()
    return rollout.acts


if __name__ == "__main__":
    seeded.main(search, __doc__)
