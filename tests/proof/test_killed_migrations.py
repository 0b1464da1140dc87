"""Runs some seeds of killed_migrations.py, and tests `restore --archive` and `rehearse` with a wrong `migrate`.

The `rollout` fixture is a cluster that runs the old code and has one deposit, with a backup in "first.backup".
"""

import json

import pytest

import raftplug
from killed_migrations import ACCEPT, Cents, Euros, Rollout, search
from support.processes import invoke
from support.replays import back_up, restore

pytestmark = pytest.mark.sim


@pytest.mark.slow_cases
@pytest.mark.parametrize("seed", [*range(8), 68])  # In seed 68, a killed node leaves a download behind.
def test_migration_rollout_with_kills_needs_no_old_code_and_never_exposes_refused_writes(tmp_path, seed):
    assert search(seed, tmp_path)["restore"] == 1


class Wallet(Cents):
    code_version = "wrong"

    def migrate(self, old_version):
        self.balance *= 10

    @raftplug.replicated
    def deposit(self, receipt):
        if raftplug.logged.version() > 1:
            self.balance += 100
        self.journal.append(receipt)


KeyedWallet = raftplug.keyed(Wallet)


@pytest.fixture(params=[0, 1], ids=["single", "keyed"])
def rollout(tmp_path, request):
    with Rollout(tmp_path, request.param) as rollout:
        rollout.deploy("Old")
        rollout.deposit().result()
        rollout.sleep(1)
        back_up(rollout, tmp_path / "first.backup")
        yield rollout


def test_archive_replay_corrects_a_wrong_migrate_after_the_old_code_has_replayed_up_to_it(rollout, tmp_path):
    def replay(release, env):
        words = [tmp_path / "first.backup", "--archive", tmp_path / "archive", "--save", tmp_path / "right.backup"]
        return restore(rollout, "past", *words, "--machine", f"{Euros.__module__}:{rollout.name(release)}", env=env)

    rollout.deposit().result()
    rollout.roll(groups={"a": (lambda: KeyedWallet) if rollout.is_keyed else Wallet})
    rollout.deposit().result()
    rollout.stop()
    assert "would run before their migrate" in replay("New", ACCEPT).stderr
    assert "use a corrected version" in replay("Old", None).stderr
    corrected = replay("New", ACCEPT)
    assert corrected.exit_code == 0, corrected.stderr
    assert rollout.statement_in(tmp_path / "right.backup") == [3, [0, 1, 2]]


def test_archive_replay_with_only_the_old_code_skips_the_migration_and_warns(rollout, tmp_path):
    rollout.roll(groups={"a": (lambda: KeyedWallet) if rollout.is_keyed else Wallet})
    rollout.deposit().result()
    rollout.stop()
    words = [tmp_path / "first.backup", "--archive", tmp_path / "archive", "--save", tmp_path / "old.backup"]
    done = restore(rollout, "past", *words, "--machine", f"{Euros.__module__}:{rollout.name('Old')}", env=ACCEPT)
    assert "may differ from what callers were told" in done.stderr
    assert rollout.statement_in(tmp_path / "old.backup") == [2, [0, 1]]


def test_rehearse_reports_renamed_parameters_and_suggests_serves_versions(rollout, tmp_path):
    words = ["rehearse", str(tmp_path / "first.backup"), "--machine"]
    done = invoke(*words, f"{__name__}:{rollout.name('Wallet')}")
    assert "deposit(number) -> deposit(receipt)" in done.stdout
    assert "serves_versions = (1,)" in done.stderr
    (plain,) = json.loads(invoke(*words, f"{Euros.__module__}:{rollout.name('New')}", "--json").stdout)["groups"]
    assert (plain["renamed_parameters"], plain["advice"]) == ({}, None)
