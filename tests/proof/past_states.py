"""A seeded search: a restore to a random index has the state that the cluster had there.

    python tests/proof/past_states.py --start 0 --seeds 100 --keep-going

Each seed runs kv, SQL, the queue and keyed objects as four groups of three real nodes, on a virtual clock.  The nodes
share an archive or have one each, and go through kills, snapshots, backups and the replacement of a host.  After each
write the search records its index and reads the state.  In the end it restores each group to a random index, and all
groups to a random time, starts a node on each result, and reads the state again.

It also keeps the archives as the loss of all nodes would leave them, while a follower lags and a group is archived
early.  Each write follows the previous one, so a restore of all groups must have all writes up to some point, and no
others.  After a graceful stop, it must have every write.
"""

from __future__ import annotations

import functools
import random
import shutil
import sys
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from bad_disk_loads import Keyed, Kv, Load, Note, Sql
from raftplug import Settings, keyed
from raftplug.base.constants import SESSION_TRANSITION
from raftplug.offline.points import shown_time
from raftplug.storage.archive.reader import ArchiveReader
from support import seeded
from support.deployment import IDS, Deployment
from support.replays import back_up, restore, started

KEYS = ["a", "b", "c"]
notes = keyed(Note)


class Queue(Load):
    """A key is a tube.  Each job gets a higher priority than the last, so the first one shows the last write."""

    machine = "queue"
    priority = 10**6

    def append(self, key, text):
        self.priority -= 1
        return {"op": "put", "tube": key, "body": text.encode(), "priority": self.priority}

    def state(self, read, keys):
        firsts = [read({"op": "first", "tube": key, "state": "ready"}) for key in keys]
        return [read({"op": "totals"}), *firsts]


class Operator:
    """Writes to all groups among faults, and remembers each state."""

    def __init__(self, deployment: Deployment, loads: dict[str, Load], seed: int) -> None:
        self.d = deployment
        self.loads = loads
        self.random = random.Random(seed)
        is_shared = self.random.random() < 0.5
        self.archives = {id: deployment.root / ("archive" if is_shared else f"archive-{id}") for id in IDS}
        self.settings = {
            "snapshot_entries": self.random.choice((15, 10_000)),
            "digest_entries": self.random.choice((7, 4_096)),
            "strict_outcomes": self.random.random() < 0.2,
            "keep_entries": 2,
            "min_free_disk_bytes": 0,
        }
        self.states = {group: {} for group in loads}  # By the text of the write that led to each.
        self.history = []  # The states of all groups after each write.
        self.moments = []  # Each a time, and the states of all groups then.
        self.backups = []  # Each a file, and the index of each group in it.
        self.acts = []
        self.count = 0

    def run(self) -> None:
        for id in IDS:
            self.start(id)
        for group, load in self.loads.items():
            self.d.client(group).propose_many(load.setup)
            self.write(group)
        self.do_backup()
        acts = [name for name in vars(Operator) if name.startswith("do_")]
        for name in self.random.sample(acts, len(acts)):
            self.acts.append(name)
            getattr(self, name)()
            self.note_moment()
            for group in self.random.choices(list(self.loads), k=6):
                self.write(group)
        disaster = self.lose_all_nodes()
        self.d.forget_clients()
        self.d.stop()
        for group in self.loads:
            self.check_index(group)
        self.check_time()
        self.check_disaster(*disaster)
        self.check_latest("the stopped cluster", self.archives.values(), self.history[-1:])

    def start(self, id):
        self.d.start(id, settings=self.settings_of(id))

    def settings_of(self, id):
        return Settings(archive_dir=str(self.archives[id]), **self.settings)

    def write(self, group):
        self.count += 1
        text = f"<write {self.count}>"
        load, client = self.loads[group], self.d.client(group)
        client.propose(load.append(self.random.choice(KEYS), text), 30)
        self.states[group][text] = load.state(client.read, KEYS)
        self.history.append({group: list(states.values())[-1] for group, states in self.states.items() if states})

    def note_moment(self):
        self.d.sleep(0.005)
        self.moments.append((1000 * self.d.clock.wall_ms(), self.history[-1]))
        self.d.sleep(0.005)

    def lose_all_nodes(self):
        """Copy the archives during some writes.  Return the copies, and the states that a restore may have."""
        self.d.sleep(11)
        archived = len(self.history)
        leaders = {group: self.random.choice(IDS[:2]) for group in self.loads}
        for group, id in leaders.items():
            self.d.client(group).transfer_leadership(id)
        # The third node lags in the groups that one of the others leads, and keeps up in the rest.
        link, drop = {IDS[2], self.random.choice(list(leaders.values()))}, self.d.hub.drop
        self.d.hub.drop = lambda source, target, message: {source, target} == link
        for _ in range(2):
            groups = self.random.choices(list(self.loads), k=8)
            for group in groups:
                self.write(group)
                self.d.sleep(self.random.choice((0, 0.01, 1.5)))
            for id in self.random.sample(IDS, self.random.randint(1, 3)):
                self.d.client(groups[-1]).snapshot(id)  # This archives the group early.
        self.d.sleep(self.random.choice((0, 0.2)))
        paths = dict.fromkeys(self.archives.values())
        copies = [shutil.copytree(path, path.with_name(f"left-{path.name}")) for path in paths]
        self.d.hub.drop = drop
        self.wait_for(IDS[2])
        return copies, self.history[archived - 1 :]

    # -- checks --------------------------------------------------------------------------------------------------------

    def check_index(self, group):
        reader = ArchiveReader(self.archives.values())
        (cluster,) = reader.clusters()
        unseen, states, state = dict(self.states[group]), {}, None
        for entry in reader.entries(cluster, group):
            if entry.kind == SESSION_TRANSITION:
                for text in [text for text in unseen if text.encode() in entry.payload]:
                    state = unseen.pop(text)  # A repeated request changes nothing.
            states[entry.index] = state
        assert not unseen, f"every state must be restorable, but the archive of {group} lacks {list(unseen)}"
        index = self.random.randint(self.backups[0][1][group], max(states))
        backup = self.random.choice([file for file, indexes in self.backups if indexes[group] <= index])
        self.check(group, backup, index + 1, {group: states[index]})

    def check_time(self):
        time_us, states = self.random.choice(self.moments)
        self.check("all", self.backups[0][0], shown_time(time_us), states)

    def check_disaster(self, archives, allowed):
        self.check_latest("the lost cluster", archives, allowed)
        if len(archives) > 1:
            some = self.random.sample(archives, self.random.randint(1, 2))
            self.check_latest("some archives", some, self.history, may_refuse=True)

    def check_latest(self, what, archives, allowed, may_refuse=False):
        name = what.replace(" ", "-")
        result = self.restore(name, self.backups[-1][0], self.loads, archives)
        if may_refuse and any(text in result.output for text in ("shows no consistent cut", "has a gap")):
            assert result.exit_code and not (self.d.root / name).exists()
            self.acts.append(f"{what} are refused")
            return
        assert result.exit_code == 0, f"a restore must succeed, but that of {what} printed: {result.output}"
        found = self.read(name, self.loads)
        assert found in allowed, (
            f"a restore must have the archived writes up to one point, but that of {what} has {found}: {result.output}"
        )
        self.acts.append(f"restore of {what}" + " leaves out writes" * ("leaves out" in result.output))

    def restore(self, name, backup, groups, archives, *options):
        named = [f"--group={group}={__name__}:notes" if group == "keyed" else f"--group={group}" for group in groups]
        return restore(self.d, name, backup, *(f"--archive={path}" for path in archives), *named, *options)

    def read(self, name, groups):
        with started(self.d, name, {group: self.loads[group].machine for group in groups}) as node:
            return {group: self.loads[group].state(functools.partial(node.read, group=group), KEYS) for group in groups}

    def check(self, name, backup, before, expected):
        result = self.restore(name, backup, expected, self.archives.values(), "--before", before)
        if name == "all" and "without its exact time" in result.output:
            self.acts.append("a time is refused, since all nodes that knew it were killed")
            return
        assert result.exit_code == 0, (
            f"a restore must succeed, but that of {name} before {before} printed: {result.output}"
        )
        for group, found in self.read(name, expected).items():
            state = expected[group]
            assert found == state, (
                f"a restore must reproduce the past state, but {group} before {before} is {found}, not {state}"
            )
        self.acts.append(f"restore of {name}")

    # -- acts ----------------------------------------------------------------------------------------------------------

    def do_backup(self):
        file = self.d.root / f"{len(self.backups)}.backup"
        self.backups.append((file, back_up(self.d, file, self.loads)))

    def do_snapshot(self):
        for group in self.loads:
            self.d.client(group).snapshot(self.random.choice(IDS))

    def do_kill(self):
        id = self.random.choice(IDS)
        self.d.kill(id)
        for group in self.loads:
            self.write(group)
        self.start(id)
        self.wait_for(id)

    def do_restart(self):
        id = self.random.choice(IDS)
        self.random.choice((self.d.stop, self.d.kill))(id)
        self.start(id)
        self.wait_for(id)

    def do_replace(self):
        id = self.random.choice(IDS)
        self.d.replace_volume(id, settings=self.settings_of(id))
        self.wait_for(id)

    def wait_for(self, id):
        self.d.until(lambda: all(self.d.has_caught_up(id, group) for group in self.loads), 120)


def search(seed: int, root: Path) -> Counter[str]:
    """Run one seed; returns its acts."""
    loads = {"kv": Kv(), "sql": Sql(), "queue": Queue(), "keyed": Keyed()}
    with Deployment(root, {group: load.machine for group, load in loads.items()}, seed=seed) as deployment:
        operator = Operator(deployment, loads, seed)
        try:
            operator.run()
        except BaseException as error:
            error.add_note(f"seed {seed}: {' '.join(operator.acts)}")
            raise
    return Counter(operator.acts)


if __name__ == "__main__":
    seeded.main(search, __doc__)
