"""Tests that `raftplug backup` copies all groups at one consistent cut, on virtual time.

In `site`, workers relay numbered messages between the groups a and b in both directions.  Each group stores a list of
("sent", n), ("received", n) and ("acked", n).  A worker logs "received" in the other group only after "sent" was
acknowledged, and "acked" only after "received".  A backup must never contain a later step without the earlier one.
"""

import contextlib
import itertools
import json
import random

import pytest

from raftplug import Client, Settings
from raftplug.base.protocol import SUPPORTED
from raftplug.cli.commands.backup import copying
from raftplug.client import cut
from raftplug.errors import RaftplugError
from raftplug.offline.points import shown_time
from raftplug.offline.restore import restore
from raftplug.replica.snapshots import cuts
from raftplug.storage.backup_format import missing_cut, verified
from raftplug.wire.cut import LEASE_MS, Phase
from support.deployment import IDS, Deployment, Ledger
from support.processes import invoke, succeeded
from support.replays import back_up, started
from support.replays import restore as restore_command

pytestmark = pytest.mark.sim


class Site(Deployment):
    def __init__(self, root, seed=0, **settings):
        super().__init__(root, {"a": Ledger, "b": Ledger}, seed=seed, settings=Settings(**settings))
        self.numbers = itertools.count()
        self.longest_s = 0.0
        self._backups = itertools.count()

    def begin(self):
        self.start()
        for group, leader in ("a", "n1"), ("b", "n2"):
            self.client(group).transfer_leadership(leader)
            self.client(group).propose(["begin", 0])
        return self

    def relay(self, source, target):
        number = next(self.numbers)
        for group, step in (source, "sent"), (target, "received"), (source, "acked"):
            began = self.clock.monotonic()
            self.client(group).propose([step, number], 30)
            self.longest_s = max(self.longest_s, self.clock.monotonic() - began)

    @contextlib.contextmanager
    def load(self, pause_s=0.01):
        is_over = self.clock.event()

        def work(source, target):
            while not is_over.wait(pause_s):
                with contextlib.suppress(RaftplugError):
                    self.relay(source, target)

        workers = [self.clock.start("worker", work, *groups) for groups in ("ab", "ba")]
        try:
            yield
        finally:
            is_over.set()
            for worker in workers:
                worker.join()

    def back_up(self, *options):
        self.file_name = self.root / f"{next(self._backups)}.backup"
        return invoke("backup", str(self.file_name), "--url", self.url, "--timeout", "60", *options)

    def check_backup(self, *options):
        """Take a backup, restore it, check that it has the cause of every step, and return the number of steps."""
        succeeded(self.back_up(*options))
        name = self.file_name.stem
        restore(self.file_name, self.root / name, id="past", peers=["past"])
        with started(self, name, self.file["groups"]) as node:
            steps = [tuple(step) for group in "ab" for step in node.read(None, group=group)]
        sent, received, acked = ({n for step, n in steps if step == each} for each in ("sent", "received", "acked"))
        assert received - sent == set(), "messages without a cause"
        assert acked - received == set(), "messages that were acknowledged, but have never arrived"
        return len(steps)


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site.begin()


def before(monkeypatch, phase, action, times=1):
    """Call `action` before the backup command sends `phase`, the first `times` times."""
    send, calls = cut.ConsistentCut._send, itertools.count()

    def delayed(self, sent, *arguments):
        if sent is phase and next(calls) < times:
            action()
        return send(self, sent, *arguments)

    monkeypatch.setattr(cut.ConsistentCut, "_send", delayed)


def delay_phase_at(site, monkeypatch, node, phase, seconds):
    """Make the messages with `phase` reach `node` late."""
    ask_node = cut.Admin.ask_node

    def ask_late(self, target, operation, timeout):
        if (target, operation.phase) == (node, phase):
            site.sleep(seconds)
        return ask_node(self, target, operation, timeout)

    monkeypatch.setattr(cut.Admin, "ask_node", ask_late)


@pytest.mark.slow_cases
@pytest.mark.parametrize("options", [[], ["--id", "n3"], ["--group", "b", "--group", "a"]])
def test_backup_under_load_has_the_cause_of_every_message_and_delays_writes_briefly(site, monkeypatch, options):
    delay_phase_at(site, monkeypatch, "n2", Phase.PAUSE, 0.04)
    with site.load():
        site.sleep(0.1)
        assert site.check_backup(*options) > 10
    assert site.longest_s < 0.1


def test_backup_starts_over_if_a_pause_runs_out_before_the_snapshot(site, monkeypatch):
    """The command stalls between its requests to the two leaders, and a message is relayed meanwhile."""
    ask_node, stalls = cut.Admin.ask_node, [True]

    def stall(self, target, operation, timeout):
        if (target, operation.phase) == ("n2", Phase.TAKE) and stalls and stalls.pop():
            site.relay("a", "b")
        return ask_node(self, target, operation, timeout)

    monkeypatch.setattr(cut.Admin, "ask_node", stall)
    assert site.check_backup() == 5


def test_backup_starts_over_if_a_new_leader_takes_writes_during_the_pause(site, monkeypatch):
    """Group a is captured first.  Then its paused leader's log is no proof for b, whose leadership has moved."""
    monkeypatch.setattr(cut, "_FIRST_PAUSE_MS", 4_000)
    ask_node, stalls = cut.Admin.ask_node, [True]

    def move(self, target, operation, timeout):
        if (target, operation.phase) == ("n2", Phase.TAKE) and stalls and stalls.pop():
            site.client("b").transfer_leadership("n3")
            site.relay("a", "b")
            site.sleep(0.2)
        return ask_node(self, target, operation, timeout)

    monkeypatch.setattr(cut.Admin, "ask_node", move)
    assert site.check_backup() == 5


@pytest.mark.slow
def test_backup_takes_no_snapshot_from_a_deposed_leader_that_lacks_acknowledged_writes(site, monkeypatch):
    """After the command has found n1, n1 loses contact with the other nodes, and a new leader of a takes a message."""

    def depose():
        site.hub.drop = lambda source, target, message: "n1" in (source, target) and {source, target} <= {*IDS}
        site.relay("a", "b")

    before(monkeypatch, Phase.PAUSE, depose)
    assert site.check_backup() == 5


@pytest.mark.slow_cases
@pytest.mark.parametrize("phase", [Phase.TAKE, Phase.PAUSE, Phase.RESUME, None])
@pytest.mark.parametrize("victim", ["n1", "n2"])
def test_backup_is_consistent_if_a_leader_is_killed_at_any_step(site, monkeypatch, phase, victim):
    def kill():
        if victim in site.nodes:
            site.kill(victim)

    if phase is None:  # Between the cut and the download.
        monkeypatch.setattr(copying.Copying, "_connected", calling_first(kill, copying.Copying._connected))
    else:
        before(monkeypatch, phase, kill)
    with site.load(0.05):
        site.sleep(0.2)
        assert site.check_backup() > 10
    assert victim not in site.nodes


@pytest.mark.slow_cases
@pytest.mark.parametrize("phase", [Phase.CHECK, Phase.PAUSE, Phase.TAKE, Phase.RESUME])
def test_backup_finds_a_leader_that_was_down_when_it_began(site, monkeypatch, phase):
    def lead_from_n3():
        site.start("n3")
        for group in "ab":
            site.client(group).transfer_leadership("n3")
        site.kill("n2")

    site.stop("n3")
    site.relay("a", "b")
    before(monkeypatch, phase, lead_from_n3)
    assert site.check_backup() == 5
    assert "n2" not in site.nodes


def calling_first(action, function):
    def both(*arguments):
        action()
        return function(*arguments)

    return both


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_backups_under_load_stay_consistent_while_leaders_are_killed_and_messages_are_lost(tmp_path, seed):
    generator = random.Random(seed)

    def kill_leader():
        site.sleep(generator.uniform(0, 0.1))
        victim = site.client(generator.choice("ab")).status()["leader"] or "n1"
        site.kill(victim)
        site.sleep(generator.uniform(0, 2))
        site.start(victim)

    with Site(tmp_path, seed, snapshot_entries=20) as site, site.begin().load(0.05):
        site.hub.drop = lambda source, target, _: bool({source, target} & site.cut) or generator.random() < 0.01
        counts = []
        for number in range(6):
            killer = site.clock.start("killer", kill_leader if number % 2 else lambda: None)
            counts.append(site.check_backup())
            killer.join()
            site.sleep(1)
        assert counts == sorted(set(counts))


def test_writes_resume_and_snapshots_are_released_if_the_backup_command_dies(site, monkeypatch):
    def die(*_):
        raise SystemExit(137)

    monkeypatch.setattr(cut.ConsistentCut, "_end", lambda self: [])
    for phase in Phase.TAKE, Phase.RESUME:
        with monkeypatch.context() as patch:
            before(patch, phase, die)
            assert site.back_up().returncode == 137
        site.relay("a", "b")
        site.nodes["n1"].propose(["local", 0], group="a").result()
    assert 0.1 < site.longest_s < 0.3
    snapshots = site.nodes["n1"]._runtime.loop.drivers["a"].snapshots
    assert snapshots.inspect().held["reserved snapshots"] == 1
    site.sleep(LEASE_MS / 1000 + 1)
    assert not any(snapshots.inspect().held.values())


@pytest.mark.slow
def test_slow_copy_keeps_the_later_groups_snapshots_while_newer_ones_replace_them(site, monkeypatch):
    def stall():
        for _ in range(3):
            site.relay("a", "b")
            site.client("b").snapshot()
            site.sleep(LEASE_MS / 2000)

    site.relay("b", "a")
    monkeypatch.setattr(copying.Copying, "_connected", calling_first(stall, copying.Copying._connected))
    assert site.check_backup() == 5
    assert not any(site.nodes["n2"]._runtime.loop.drivers["b"].snapshots.inspect().held.values())


@pytest.mark.slow
def test_concurrent_backups_are_each_consistent(site):
    def back_up():
        with Client(site.url, "a") as client:
            client.info()
            routes = [cut.Route(id, client._admin()) for id in IDS]
            nodes = dict.fromkeys("ab", routes)
            with cut.ConsistentCut(lambda: nodes, None, site.clock, lambda *_: None, "") as other:
                results.append(other.take(30))

    results = []
    with site.load():
        others = [site.clock.start("backup", back_up) for _ in range(2)]
        site.check_backup()
        for other in others:
            other.join()
    assert len(results) == 2


@pytest.mark.parametrize(
    ("options", "reason"),
    [([], None), (["--stale"], "is stale"), (["--group", "a", "--stale"], "is stale"), ([], "0.10.0")],
)
def test_output_and_file_say_why_a_backup_has_no_consistent_cut(site, monkeypatch, options, reason):
    if reason == "0.10.0":
        monkeypatch.setattr(cut, "TAKES_CUTS", SUPPORTED + 1)
    done = succeeded(site.back_up("--json", *options))
    checked = succeeded(invoke("verify", str(site.file_name), "--json"))
    with open(site.file_name, "rb") as file:
        assert bool(missing_cut(verified(file, "file"))) == bool(reason)
    for each in done, checked:
        assert json.loads(each.stdout)["consistent_cut"] == (not reason)
        assert (reason in each.stderr and "no consistent cut" in each.stderr) if reason else not each.stderr


def test_restore_warns_if_its_groups_come_from_different_cuts(site):
    names = []
    for group in "ab":
        succeeded(site.back_up("--group", group))
        names.append(str(site.file_name))
    done = succeeded(invoke("restore", *names, "--id=n1", "--peers=n1,n2,n3", f"--data-dir={site.root / 'new'}"))
    assert "no consistent cut" in done.stderr


def test_restore_warns_of_a_missing_cut_if_it_replays_several_groups_up_to_a_time(tmp_path):
    archive = tmp_path / "archive"
    with Site(tmp_path, archive_dir=str(archive)) as site:
        back_up(site.begin(), backup := tmp_path / "all.backup", "ab")
        site.sleep(1)
        before = "--before", shown_time(site.clock.wall_us())
        site.relay("a", "b")
        site.sleep(11)  # The nodes archive the message.
        replay = backup, "--archive", archive, "--machine", "support.deployment:Ledger"
        both = restore_command(site, "both", *replay, *before)
        one = restore_command(site, "one", *replay, *before, "--group", "a")
        latest = restore_command(site, "latest", *replay)
    assert (both.exit_code, one.exit_code, latest.exit_code) == (0, 0, 0), both.output + one.output + latest.output
    assert "no consistent cut" in both.stderr
    assert "consistent cut" not in one.stderr + latest.stderr


def test_replica_keeps_a_bounded_number_of_cuts_and_never_renews_a_pause(site):
    admin = site.client("a")._admin()

    def ask(id, phase):
        return admin.ask_node("n1", cut.Cut(id, phase.value, ["a", "unknown"], 10**9), 5).result()

    first = ask(b"first", Phase.PAUSE)["a"]
    site.relay("a", "b")
    assert 3.9 < site.longest_s < 4.1
    again = ask(b"first", Phase.PAUSE)["a"]
    assert again[:2] == first[:2] and first[1] <= again[2] < site.nodes["n1"].status("a")["applied"]
    for number in range(cuts._MAX_CUTS):
        ask(bytes([number]), Phase.TAKE)
    assert ask(b"first", Phase.RESUME) == {"a": None}


def test_end_of_one_backups_pause_leaves_the_pause_of_another(site):
    admin = site.client("a")._admin()
    for id, phase in ((b"first", Phase.PAUSE), (b"second", Phase.PAUSE), (b"first", Phase.RESUME)):
        admin.ask_node("n1", cut.Cut(id, phase.value, ["a"], 2_000), 5).result()
    site.relay("a", "b")
    assert 1.9 < site.longest_s < 2.1
