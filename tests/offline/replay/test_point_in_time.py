"""Tests for point-in-time recovery with `raftplug restore --archive`, which replays archived entries onto a backup.

`tests/proof/past_states.py` tests it with the plugins, under random faults.
"""

import json
import os
import random
import re
import shutil
import sys
import time
from datetime import UTC, datetime
from itertools import islice
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

import raftplug
from raftplug import Settings, core
from raftplug.cli import main
from raftplug.errors import InvalidArgument, LocalFailure, MachineFailed, RaftplugError
from raftplug.machine.fingerprint import code_of
from raftplug.machine.machine_factory import for_node
from raftplug.offline.backup_origin import clusters_of
from raftplug.offline.points import microseconds, parse_point, shown_time
from raftplug.offline.recovery import recover
from raftplug.offline.replay.replayer import Replayer
from raftplug.offline.replay.span import Span
from raftplug.storage.archive.files import Contents, Source, write_file
from raftplug.storage.archive.reader import ArchiveReader
from support.deployment import IDS, Deployment, Ledger
from support.edited_wallets import class_in, migrate, wallet
from support.fragile import Fragile
from support.replays import back_up, restore, started

pytestmark = pytest.mark.sim
ACCEPT = {"RAFTPLUG_ACCEPT_CHANGED_OUTCOMES": "true"}


class Site(Deployment):
    """A deployment whose nodes share one log archive, and that has one base backup."""

    now_us = None  # The time of a restore, if that is not the virtual time.

    def __init__(self, root, groups=None, ids=("n1",), seed=0):
        self.archive, self.backup = root / "archive", root / "all.backup"
        self.settings = {"archive_dir": str(self.archive), "min_free_disk_bytes": 0}
        super().__init__(root, groups, seed=seed, peers=ids, settings=Settings(**self.settings))

    def begin(self, first):
        self.start(*self.file["peers"])
        for group in self.file["groups"]:
            self.client(group).propose(first)
        self.sleep(1)
        self.base = back_up(self, self.backup, self.file["groups"])["a"]

    def write(self, *transitions):
        for each in transitions:
            self.client().propose(each, 60)
        self.sleep(1)

    def end(self):
        self.forget_clients()
        self.stop()
        reader = ArchiveReader([self.archive])
        (self.cluster,) = reader.clusters()
        self.entries = list(reader.entries(self.cluster, "a"))

    def entry(self, text):
        return next(each for each in self.entries if text.encode() in each.payload)

    def rearchive(self, source=Source.LEADER):
        """Give each entry a file of its own, and return their paths by index."""
        shutil.rmtree(self.archive)
        paths, checksum = {}, 0
        for each in self.entries:
            contents = Contents(each.index, each.index, checksum, each.data, [(each.index, each.time_us, source)])
            paths[each.index] = write_file(self.archive, self.cluster, "a", "00", contents).path
            checksum = each.checksum
        return paths

    def restore(self, *arguments, machine="Ledger", name="past", **more):
        machine = machine if ":" in machine else f"{__name__}:{machine}"
        words = self.backup, "--archive", self.archive, "--machine", machine, *arguments
        return restore(self, name, *words, now_us=self.now_us, **more)

    def refusal(self, *arguments, **more):
        before = sorted(self.root.rglob("*"))
        result = self.restore(*arguments, **more)
        assert result.exit_code and len(result.stderr.splitlines()) == 1, result.output
        assert sorted(self.root.rglob("*")) == before
        return result.stderr

    def state(self, result, query=None, name="past"):
        assert result.exit_code == 0, result.output
        with started(self, name, self.file["groups"]) as node:
            return node.read(query)


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        site.begin("one")
        site.write("two", "three")
        site.write("four")
        site.end()
        yield site


def test_restore_replays_up_to_the_given_index_or_time_or_to_the_archives_end(site):
    points = {
        1: ["--before", site.base + 1],
        2: ["--before", site.entry("three").index],
        3: ["--before", shown_time(site.entry("four").time_us)],
        4: [],
    }
    for count, point in points.items():
        result = site.restore(*point, name=f"p{count}")
        assert site.state(result, name=f"p{count}") == ["one", "two", "three", "four"][:count]
    assert f"up to entry {site.entries[-1].index} at {shown_time(site.entries[-1].time_us)}" in result.stdout


@pytest.mark.parametrize("is_still_ahead", [True, False])
def test_restore_refuses_to_end_at_an_entry_that_a_wrong_clock_has_dated_too_late(site, is_still_ahead):
    """The leader's clock was a year ahead while it logged "two".  Only the later entries show that after the year."""
    two, three, four = map(site.entry, ("two", "three", "four"))
    wrong_us = two.time_us + 365 * 86_400 * 10**6
    site.now_us = wrong_us + (-1 if is_still_ahead else 1)
    site.entries = [each._replace(time_us=wrong_us) if each is two else each for each in site.entries]
    site.rearchive()
    assert "--allow-incomplete" in site.refusal("--before", shown_time(four.time_us), "--save", site.root / "saved")
    result = site.restore("--before", shown_time(four.time_us), "--allow-incomplete")
    assert site.state(result) == ["one"]
    assert f"; the next entry is dated {shown_time(wrong_us)}" in result.stdout
    sign = "which is in the future" if is_still_ahead else f"although entry {three.index} is dated before your point"
    assert f"warning: group a ends before entry {two.index}, dated {shown_time(wrong_us)}, {sign}" in result.stderr
    assert site.state(site.restore("--before", four.index, name="advised"), name="advised") == ["one", "two", "three"]


def test_restore_refuses_an_archive_that_ends_before_the_backup(site):
    for index, path in site.rearchive().items():
        if index >= site.base:
            os.unlink(path)
    assert re.search("does not reach the backup.*--allow-incomplete", site.refusal())
    assert site.state(site.restore("--allow-incomplete")) == ["one"]


def test_restore_refuses_history_that_a_recovery_has_abandoned_unless_the_point_precedes_the_recovery(site):
    recover(site.root / "n1", "n1")
    site.start("n1").write("after the recovery")
    site.forget_clients()
    site.stop()
    assert re.search("abandoned history.*--allow-incomplete", site.refusal())
    assert site.state(site.restore("--allow-incomplete")) == ["one", "two", "three", "four"]
    earlier = site.restore("--before", shown_time(site.entry("three").time_us), name="earlier")
    assert site.state(earlier, name="earlier") == ["one", "two"]


def test_restore_with_an_archive_refuses_a_missing_configured_group_before_it_replays(site):
    (site.root / "raftplug.toml").write_text('[raftplug]\ngroups = {a = "kv", b = "kv"}')
    env = {"RAFTPLUG_CONFIG": str(site.root / "raftplug.toml")}
    assert "would start empty: b" in site.refusal("--save", site.root / "saved", env=env)


def test_restore_to_a_time_shows_the_time_of_the_first_excluded_entry_and_ignores_a_later_gap(site):
    two = site.entry("two")
    site.now_us = two.time_us
    point = shown_time(two.time_us)
    os.unlink(site.rearchive()[site.entry("four").index])
    result = site.restore("--before", point)
    assert f" replayed; the next entry is dated {point}\n" in result.stdout
    assert "ends before entry" not in result.stderr
    assert json.loads(site.restore("--before", point, "--json", name="json").stdout)["next_time"] == point


def test_restore_rejects_an_invalid_point_or_one_outside_the_archives_range(site):
    last = site.entries[-1]
    for point in (0, site.base, shown_time(site.entry("one").time_us)):
        assert f"{point} is before the backup" in site.refusal("--before", point, name="new/past")
    for point in (last.index + 2, shown_time(last.time_us + 1)):
        assert "beyond the archive's end" in site.refusal("--before", point)
    assert "not a time" in site.refusal("--before", "")
    assert "already exists" in site.refusal("--save", site.backup)
    assert "add --archive" in restore(site, "past", site.backup, "--before", last.index).stderr
    site.rearchive(Source.LATE)
    assert "without its exact time" in site.refusal("--before", shown_time(site.entry("four").time_us))


def test_restore_rejects_a_corrupt_or_incomplete_archive_unless_it_stops_before_the_fault(site):
    index = site.entry("four").index
    path = site.rearchive()[index]
    os.truncate(path, os.path.getsize(path) - 1)
    assert path in site.refusal()
    os.unlink(path)
    assert "newer backup" in site.refusal()
    assert "gap" in site.refusal("--save", site.root / "saved")
    assert site.state(site.restore("--before", index)) == ["one", "two", "three"]
    (site.archive / site.cluster.hex()).rename(site.archive / ("0" * 32))
    assert "another cluster" in site.refusal(name="other")


@pytest.fixture
def pair(tmp_path):
    """Return a site with two groups, of which "b" has been idle since before the last write to "a"."""
    with Site(tmp_path, {"a": Ledger, "b": Ledger}) as site:
        site.begin("one")
        site.client("b").propose("two")
        site.forget_clients()
        site.sleep(5)
        site.write("late")
        site.end()
        yield site


def test_clusters_of_infers_a_missing_cluster_id_from_other_groups_in_the_same_backup():
    def group(path, cluster):
        backup = Mock(path=path)
        backup.reader().configuration = core.Configuration(["n1"], cluster_id=cluster).plain()
        return backup

    ours = b"1" * 16
    backups = [group("all", b""), group("all", ours), group("other", b"")]
    assert list(clusters_of(backups, ArchiveReader([])).values()) == [ours, ours, b""]


@pytest.mark.slow
def test_restore_uses_only_the_archive_of_the_backups_own_cluster(pair):
    ours, theirs = pair.archive / pair.cluster.hex(), pair.archive / ("0" * 32)
    shutil.copytree(ours, theirs)
    assert pair.restore().exit_code == 0
    shutil.rmtree(ours)
    for group in "ab":
        assert "is from another cluster" in pair.refusal("--group", group, name="other")


@pytest.mark.slow
def test_restore_rejects_a_group_whose_archive_folder_is_missing_or_empty(pair):
    folder = pair.archive / pair.cluster.hex() / "group-b"
    shutil.rmtree(folder)
    assert "lacks group 'b'" in pair.refusal()
    folder.mkdir()
    assert re.search("group b does not reach the backup.*--allow-incomplete", pair.refusal())
    result = pair.restore("--allow-incomplete")
    assert result.exit_code == 0 and "group b does not reach the backup" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("hidden", ["{}.gz", "copy/{}"])
def test_restore_fails_if_needed_entries_are_in_a_compressed_or_nested_archive_file(site, hidden):
    path = site.rearchive()[site.entries[-1].index]
    os.renames(path, site.archive / hidden.format(os.path.relpath(path, site.archive)))
    result = site.restore()
    assert result.exit_code == 1 and "continues after entry" in result.stderr
    result = site.restore("--before", site.entry("three").index)
    assert "is not read" in result.stderr and site.state(result) == ["one", "two"]
    result = site.restore("--before", site.entries[-1].index, name="last")  # It needs none of the hidden entries.
    assert site.state(result, name="last")[:3] == ["one", "two", "three"]


@pytest.mark.slow
def test_idle_group_can_be_restored_to_a_time_that_only_another_group_has_reached(pair):
    *_, last = ArchiveReader([pair.archive]).entries(pair.cluster, "b")
    assert f"use --before {last.index + 1};" in pair.refusal("--group", "b", "--before", "2200-01-01")
    result = pair.restore("--group", "b", "--before", shown_time(pair.entry("late").time_us))
    assert f"up to entry {last.index} " in result.stdout and "archive is incomplete: b" in result.stderr


class Salted(Ledger):
    """Its snapshots of one state differ."""

    def create_snapshot(self, index, term):
        return raftplug.Snapshot(index, term, [random.random(), *self.items])

    def set_snapshot(self, snapshot):
        self.items = snapshot.data[1:]


@pytest.mark.slow
def test_nodes_restored_by_separate_replays_or_from_the_saved_backup_form_one_cluster(tmp_path):
    with Site(tmp_path, {"a": Salted, "idle": Salted}, IDS) as site:
        site.begin("one")
        site.write("two")
        site.write("mistake")
        site.end()
        for id in IDS:
            shutil.rmtree(tmp_path / id)
        assert "its own indexes" in site.refusal("--before", site.entry("mistake").index)
        point = "--before", shown_time(site.entry("mistake").time_us), "--json"
        peers = ",".join(IDS)
        results = [
            site.restore(*point, "--save", tmp_path / "saved", machine="Salted", name="n1", id="n1", peers=peers),
            site.restore(*point, machine="Salted", name="n2", id="n2", peers=peers),
            restore(site, "n3", tmp_path / "saved", "--json", id="n3", peers=peers),
        ]
        (cluster,) = {json.loads(each.stdout)["cluster"] for each in results}
        further = site.restore("--json", machine="Salted", id="n1", peers=peers)
        assert json.loads(further.stdout)["cluster"] != cluster
        site.start()
        site.write("three")
        assert [node.read(None) for node in site.nodes.values()] == [["one", "two", "three"]] * 3


class Tokens(raftplug.Replicated):
    @raftplug.replicated
    def take(self, note):
        return raftplug.logged.serial()


@pytest.mark.slow
def test_fencing_tokens_after_a_restore_exceed_those_issued_after_the_restore_point(tmp_path):
    with Site(tmp_path, {"a": Tokens}) as site:
        site.begin(["take", "one"])
        site.write(["take", "two"], ["take", "mistake"])
        highest = max(site.client().propose_many([["take", ""]] * 100))
        site.end()
        assert site.restore("--before", site.entry("mistake").index, machine="Tokens").exit_code == 0
        with started(site, "past", {"a": Tokens}) as node:
            assert node.propose(["take", ""]).result(10) > highest


CENTS = {"version": 2, "deposit": "self.balance += 100 * amount", "more": migrate("self.balance *= 100")}
EDITS = [
    [wallet(), wallet(deposit="self.balance += 2 * amount"), wallet()],
    [wallet(), wallet(**CENTS)],
    [wallet(), wallet(init="self.balance = 0; self.fee = 1", deposit="self.balance += amount - self.fee")],
]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_replay_across_code_changes_names_each_required_version_and_resumes_with_it(tmp_path, seed):
    draw = random.Random(seed)
    sources, is_keyed, ids = EDITS[seed % 3], seed % 2, IDS[:1] if seed % 5 == 4 else IDS
    labels = {code_of(class_in(source)()).label: source for source in sources}
    balances = []  # Pairs of a time and the balance at that time.

    def install(source):
        kind = class_in(source)
        sys.modules["edited_wallet"].machine = factory = raftplug.keyed(kind) if is_keyed else kind
        return {"a": lambda: for_node(factory)}

    def call(*words):
        return {"key": "k", "call": list(words)} if is_keyed else list(words)

    def deposit():
        site.write(call("deposit", 10))
        balance = site.client().read(call("read"), 60)
        balances.append((1000 * site.clock.wall_ms(), balance))
        site.sleep(0.01)

    def follow_the_errors(name, *point):
        needed = [draw.choice(sources)]
        while True:
            site.file["groups"] = install(needed[-1])
            result = site.restore(*point, machine="edited_wallet:machine", name=name)
            if not result.exit_code:
                assert not (tmp_path / f"{name}.replay").exists()
                return result, needed
            named = [source for label, source in labels.items() if f"needs the code {label}" in result.stderr]
            assert named and len(needed) <= 2 * len(sources) and not (tmp_path / name).exists(), result.output
            needed += named

    with Site(tmp_path, install(sources[0]), ids, seed) as site:
        site.begin(call("deposit", 1))
        deposit()
        for source in sources[1:]:
            for id in draw.sample(ids, len(ids)):
                draw.choice((site.stop, site.kill if len(ids) > 1 else site.stop))(id)
                site.start(id, groups=install(source))
                site.sleep(1)
                deposit()
        site.end()
        result, needed = follow_the_errors("past")
        assert len(needed) > 1 and site.state(result, call("read")) == balances[-1][1]
        time_us, balance = draw.choice(balances[:-1])
        result, _ = follow_the_errors("early", "--before", shown_time(time_us))
        assert site.state(result, call("read"), "early") == balance


class Shouting(Ledger):
    def apply_transition(self, transition):
        self.items.append(transition.upper())


@pytest.mark.slow
@pytest.mark.parametrize("is_sealed", [True, False])
def test_restore_rejects_different_code_if_nothing_proves_that_the_state_is_the_same(site, is_sealed):
    if not is_sealed:
        del site.entries[site.entries.index(site.entry("two")) + 1 :]
        site.rearchive()
    assert f"needs the code {code_of(Ledger()).label}" in site.refusal(machine="Shouting")
    assert site.state(site.restore())[:2] == ["one", "two"]


class Priced(Ledger):
    def apply_transition(self, transition):
        self.items.append(os.environ["PRICE"])
        return self.items[-1]


@pytest.mark.slow
def test_restore_rejects_outcomes_changed_by_the_environment_unless_they_are_accepted(tmp_path, monkeypatch):
    monkeypatch.setenv("PRICE", "old")
    with Site(tmp_path, {"a": Priced}) as site:
        site.begin("one")
        site.write("two", "mistake")
        site.end()
        monkeypatch.setenv("PRICE", "new")
        point = "--before", site.entry("mistake").index  # Its seal comes after the point.
        assert "the same code" in site.refusal(*point, machine="Priced")
        result = site.restore(*point, machine="Priced", env=ACCEPT)
        assert "may differ" in result.stderr and site.state(result) == ["old", "new"]


@pytest.mark.slow
def test_replay_mismatch_under_unchanged_code_does_not_suggest_correcting_the_code(tmp_path, monkeypatch):
    monkeypatch.setenv("PRICE", "old")
    with Site(tmp_path, {"a": Priced}) as site:
        site.begin("one")
        site.write("two")
        monkeypatch.setenv("PRICE", "new")
        site.write("three")
        site.end()
        error = site.refusal(machine="Priced", env={"PRICE": "old"})
        assert "the same code" in error and "correction" not in error


@pytest.mark.slow
def test_replay_reproduces_the_state_after_the_group_accepted_changed_outcomes(tmp_path, monkeypatch):
    monkeypatch.setenv("PRICE", "old")
    with Site(tmp_path, {"a": Priced}) as site:
        site.begin("one")
        site.write("two")
        site.kill("n1")
        monkeypatch.setenv("PRICE", "new")
        site.start("n1", settings=Settings(accept_changed_outcomes=True, strict_outcomes=True, **site.settings))
        site.write("three")
        state = site.client().read(None)
        site.end()
        assert "gave up earlier outcomes" in site.refusal(machine="Priced", env={"PRICE": "old"})
        assert site.state(site.restore(machine="Priced")) == state == ["old", "new", "new"]


class Poisoned(Fragile):
    poison = "poison"


@pytest.mark.slow
def test_replay_skips_an_entry_that_the_group_skipped(tmp_path):
    with Site(tmp_path, {"a": Poisoned}) as site:
        site.begin("one")
        site.write("two")
        index = site.nodes["n1"].status()["applied"] + 1
        with pytest.raises(RaftplugError):
            site.client().propose("poison", 1)
        site.stop()
        assert CliRunner().invoke(main, ["skip", str(tmp_path / "n1"), "--entry", str(index)]).exit_code == 0
        site.start("n1")
        site.write("three")
        site.end()
        assert site.state(site.restore(machine="Poisoned")) == ["one", "two", "three"]
        result = site.restore("--before", index + 1, machine="Poisoned", name="early")
        assert site.state(result, name="early") == ["one", "two"]


class Failing(Ledger):
    def apply_transition(self, transition):
        if os.environ.get("FAULT") == "disk":
            raise LocalFailure("the disk is gone")

    def set_snapshot(self, snapshot):
        if os.environ.get("FAULT") == "format":
            raise KeyError("items")


@pytest.mark.slow
@pytest.mark.parametrize(("original", "fault"), [(Failing, "format"), (Ledger, "format"), (Ledger, "disk")])
def test_failed_replay_asks_for_the_original_code_only_if_different_code_caused_the_failure(tmp_path, original, fault):
    with Site(tmp_path, {"a": original}) as site:
        site.begin("one")
        site.write("two")
        site.end()
        error = site.refusal(machine="Failing", env={"FAULT": fault})
        assert ("stopped at entry" if fault == "disk" else "cannot be loaded") in error and "the same code" not in error
        assert ("needs the code" in error) == ((original, fault) == (Ledger, "format"))


@pytest.mark.slow
def test_replay_resumes_only_from_a_progress_file_that_the_same_user_saved(site, monkeypatch):
    saved, progress, point = site.root / "saved", site.root / "past.replay", site.entry("four").index
    assert site.restore("--before", point, "--save", saved, name="first").exit_code == 0
    shutil.copy(site.backup, progress)
    assert "not from your earlier replay" in site.refusal()
    shutil.copy(saved, progress)
    with monkeypatch.context() as patch:
        patch.setattr("raftplug.offline.replay.point_in_time.os", Mock(wraps=os, geteuid=lambda: os.geteuid() + 1))
        assert "not from your earlier replay" in site.refusal()
    from_the_backup = site.restore("--before", site.entry("three").index)
    assert site.state(from_the_backup) == ["one", "two"] and "resumes after" not in from_the_backup.stderr
    shutil.copy(saved, site.root / "exact.replay")
    result = site.restore("--before", point, machine="Shouting", name="exact")  # Nothing is left to execute.
    assert site.state(result, name="exact") == ["one", "two", "three"]
    assert f"group a resumes after entry {point - 1}" in result.stderr
    assert f"delete {site.root / 'exact.replay'}" in result.stderr


@pytest.mark.slow
def test_restore_fails_if_the_archive_is_empty_or_is_pruned_during_the_replay(site, monkeypatch):
    whole = Span.entries
    limits = iter([None, 1])  # For the survey, and for the replay.
    monkeypatch.setattr(Span, "entries", lambda *arguments: islice(whole(*arguments), next(limits)))
    assert "during the replay" in site.refusal()
    shutil.rmtree(site.archive)
    site.archive.mkdir()
    assert "the archive is empty" in site.refusal()


class Taxed(Ledger):
    def __init__(self, options):
        super().__init__()
        self.rate = options["rate"]

    def apply_transition(self, transition):
        self.items.append(self.rate * transition)


@pytest.mark.slow
def test_restore_takes_the_machine_and_its_options_from_the_config_file(tmp_path):
    config = tmp_path / "raftplug.toml"
    config.write_text(f'[raftplug.groups]\na = {{ machine = "{__name__}:Taxed", options = {{ rate = 3 }} }}\n')
    with Site(tmp_path, {"a": lambda: Taxed({"rate": 3})}) as site:
        site.begin(1)
        site.write(2)
        site.end()
        arguments = site, "past", site.backup, "--archive", site.archive
        assert "--group a=MACHINE" in restore(*arguments).stderr
        assert site.state(restore(*arguments, "--config", config)) == [3, 6]


@pytest.fixture
def berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def test_parse_point_uses_local_time_by_default_and_rejects_ambiguous_dst_times(berlin):
    assert shown_time(microseconds(parse_point("2026-07-01 14:05"))) == "2026-07-01T14:05:00.000000+02:00"
    assert parse_point("2026-10-25T02:30+01:00") == datetime(2026, 10, 25, 1, 30, tzinfo=UTC)
    assert parse_point("2026-10-25 02:30:00 UTC") == datetime(2026, 10, 25, 2, 30, tzinfo=UTC)
    assert (parse_point("14:05").hour, parse_point("20260701")) == (14, 20260701)
    for text in ("2026-10-25T02:30", "2026-03-29T02:30"):
        with pytest.raises(InvalidArgument, match="ambiguous"):
            parse_point(text)


@pytest.mark.parametrize("zone", ["+14:00", "-12:00", " UTC"])
def test_parse_point_without_a_date_uses_todays_date_in_the_given_time_zone(berlin, zone):
    # At any moment, one of these zones has another date than Berlin.
    now = datetime.now(datetime.fromisoformat("2026-01-01T00:00" + zone.replace(" UTC", "Z")).tzinfo)
    point = parse_point(f"{now:%H:%M:%S.%f}{zone}")
    assert point == now or datetime.now(now.tzinfo).date() != now.date()


@pytest.mark.parametrize("text", ["9:05", "09:05:00,0", "0905", "8:05 utc", "08:05z", "10:05 +0200", "03:05-05"])
def test_parse_point_accepts_common_time_and_zone_formats(berlin, text):
    assert parse_point(f"2026-03-01 {text}") == datetime(2026, 3, 1, 8, 5, tzinfo=UTC)


@pytest.mark.parametrize(
    "text", ["14.05", "14,05", "14-05", "14:05.30", "14-05-30", "14:05:30:1", "2:05 pm UTC", "9:5"]
)
def test_parse_point_rejects_time_formats_that_could_be_misread(text):
    for each in (text, f"2026-03-01 {text}"):
        with pytest.raises(InvalidArgument, match="is not a time"):
            parse_point(each)


def test_second_restore_warns_that_the_first_restored_cluster_has_later_entries(site):
    first = site.restore("--before", site.entry("four").index)
    assert "run `raftplug backup`" in first.stdout
    assert "later entries" not in first.stderr
    node = site.launch("past", peers=["past"])
    node.propose("five").result()
    node.stop()
    (newer,) = set(ArchiveReader([site.archive]).clusters()) - {site.cluster}
    for name, point in ("end", []), ("beyond", ["--before", "2200-01-01"]):
        assert f"cluster {newer.hex()} has later entries" in site.restore(*point, name=name).stderr

    # A restore from a backup of the newer cluster misses no entries.
    node = site.launch("past", peers=["past"])
    site.backup = site.root / "newer.backup"
    back_up(site, site.backup)
    node.stop()
    result = site.restore(name="newer")
    assert result.stderr == ""
    assert site.state(result, name="newer") == ["one", "two", "three", "five"]


@pytest.mark.slow
@given(st.integers(0, 2**52))
def test_shown_time_round_trips_through_parse_point(time_us):
    assert microseconds(parse_point(shown_time(time_us))) == time_us


@pytest.mark.slow
@given(st.text() | st.text("0129:-+TZ. ") | st.datetimes().map(str))
def test_parse_point_returns_an_index_or_an_aware_time_or_raises_invalid_argument(text):
    try:
        point = parse_point(text)
    except InvalidArgument:
        return
    assert point >= 0 if isinstance(point, int) else point.tzinfo


def install_in_groups(source):
    kind = class_in(source)
    sys.modules["edited_wallet"].machine = kind
    return dict.fromkeys("abc", lambda: for_node(kind))


def deposit_in_groups(site, groups):
    for group in groups:
        site.client(group).propose(["deposit", 10], 60)
    site.sleep(1)


def restored_balances(site, **more):
    saved = site.root / "saved"
    result = site.restore("--save", saved, machine="edited_wallet:machine", **more)
    assert result.exit_code == 0, result.output
    return [item["state"]["balance"] for group in "abc" for item in raftplug.export_objects(saved, group=group)]


@pytest.mark.parametrize("fails_once", [False, True])
@pytest.mark.parametrize(("busy", "first_balance"), [("abc", 31), ("bc", 21)])
def test_restore_of_several_groups_needs_only_one_run_per_code_version(
    tmp_path, monkeypatch, fails_once, busy, first_balance
):
    def run(replayer, *arguments, real=Replayer.run):
        if replayer._span.backup.group == "b":
            raise MachineFailed("another fault")
        return real(replayer, *arguments)

    old, new = wallet(), wallet(deposit="self.balance += 2 * amount")
    with Site(tmp_path, install_in_groups(old)) as site:
        site.begin(["deposit", 1])
        deposit_in_groups(site, busy)
        site.restart("n1", groups=install_in_groups(new))
        deposit_in_groups(site, "ab")  # The old code finishes the last group, and that progress must be kept too.
        site.end()
        install_in_groups(old)
        if fails_once:
            with monkeypatch.context() as patch:
                patch.setattr(Replayer, "run", run)
                errors = site.restore(machine="edited_wallet:machine").stderr
            assert "another fault" in errors
            assert "group a needs the code" in errors
        assert "group a needs the code" in site.restore(machine="edited_wallet:machine").stderr
        install_in_groups(new)
        assert restored_balances(site) == [first_balance, 31, 11]


def test_restore_with_fixed_code_reexecutes_entries_that_an_attempt_with_buggy_code_replayed(tmp_path):
    good, faulty = wallet(), wallet(deposit="self.balance += 2 * amount")
    with Site(tmp_path, install_in_groups(good)) as site:
        site.begin(["deposit", 1])
        deposit_in_groups(site, "a")  # So only this group needs the earlier code.
        site.restart("n1", groups=install_in_groups(faulty))
        deposit_in_groups(site, "abc")
        site.end()
        for source in faulty, good:
            install_in_groups(source)
            assert "group a needs the code" in site.restore(machine="edited_wallet:machine").stderr
        install_in_groups(wallet(deposit="self.balance += 1 * amount"))
        assert restored_balances(site, env=ACCEPT) == [21, 11, 11]
