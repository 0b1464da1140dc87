"""An index of an attribute that `migrate` keeps answers throughout a migration, and the others follow the sweep."""

from typing import NamedTuple

import pytest

import raftplug
from raftplug.classes import calls
from raftplug.classes.indexes import indexer
from raftplug.classes.indexes.search import IndexNotReady
from raftplug.errors import InvalidArgument
from raftplug.machine.adapters import MigrationFailed
from support.accounts import found, settle
from support.carts import Driven

KEYS = [f"k{number:03}" for number in range(120)]


@raftplug.indexed("plan", "value")
class Account(raftplug.Replicated):
    def __init__(self):
        self.plan = "free"
        self.value = 0

    @raftplug.replicated
    def set(self, plan, value):
        self.plan, self.value = plan, value


class Cents(Account):
    version = 2
    migrate_keeps = ("plan",)

    def migrate(self, old_version):
        self.value *= 100


class Wrong(Cents):
    migrate_keeps = ("plan", "value")


class Skipping(Account):
    version = 3
    migrate_keeps = ("plan",)

    def migrate(self, old_version):
        if old_version == 1:
            self.plan = self.plan.upper()


@pytest.fixture
def accounts(tmp_path, monkeypatch):
    monkeypatch.setattr(indexer, "_STEP_S", 0)
    accounts = Driven(Account, tmp_path)
    for number, key in enumerate(KEYS):
        accounts.call(key, "set", "pro" if number > 117 else "free", number)
    settle(accounts)
    yield accounts
    accounts.machine.close()


def deploy(accounts, kind):
    pieces = accounts.snapshot()
    accounts.machine.close()
    accounts.restart(kind, pieces)
    accounts.machine.guard_migrations()


def test_kept_index_answers_before_during_and_after_the_migration(accounts):
    deploy(accounts, Cents)
    for step in (lambda: None, accounts.upgrade, lambda: accounts.sleep(0.1), lambda: accounts.sleep(9)):
        step()
        assert found(accounts, "plan", equals="pro") == KEYS[118:]
        with pytest.raises(IndexNotReady):
            found(accounts, "value")
    settle(accounts)
    assert found(accounts, "value", equals=11_900) == ["k119"]


def test_kept_index_follows_writes_while_another_is_built(accounts):
    deploy(accounts, Cents)
    accounts.upgrade()
    accounts.machine.indexer.step()
    accounts.apply({calls.DELETE: "k119"})
    accounts.call("k100", "set", "pro", 1)
    assert found(accounts, "plan", equals="pro") == ["k100", "k118"]


def test_rollback_rebuilds_the_index_that_the_new_code_could_not_keep_current(accounts):
    accounts.call("k000", "set", "pro", -1)
    deploy(accounts, Cents)
    settle(accounts)
    deploy(accounts, Account)
    assert found(accounts, "plan", equals="pro") == ["k000", *KEYS[118:]]
    settle(accounts)
    assert found(accounts, "value", below=1) == ["k000"]


def test_wrong_declaration_fails_the_trial_and_changes_nothing(accounts):
    deploy(accounts, Wrong)
    with pytest.raises(MigrationFailed, match=r"Wrong\.value has changed: remove it from migrate_keeps"):
        accounts.upgrade()
    assert found(accounts, "value", equals=1) == ["k001"]


def test_declaration_does_not_cover_the_steps_of_earlier_versions(accounts):
    deploy(accounts, Skipping)
    accounts.upgrade()
    settle(accounts)
    assert found(accounts, "plan", equals="PRO") == KEYS[118:]


@pytest.mark.parametrize("names", ["plan", ("plans",), ("double",), (1,), None])
def test_declaration_must_name_indexed_attributes(tmp_path, names):
    @raftplug.indexed("double")
    class Declared(Cents):
        migrate_keeps = names

        @property
        def double(self):
            return 2 * self.value

    with pytest.raises(InvalidArgument, match=r"Declared\.migrate_keeps"):
        Driven(Declared, tmp_path)


def test_indexes_can_be_added_and_removed_around_one_that_keeps_answering(accounts, tmp_path):
    @raftplug.indexed("age", "value")
    class Aged(raftplug.Replicated):
        def __init__(self):
            self.plan, self.value, self.age = "free", 0, 7

        def describe(self):
            return self.plan, self.value

    deploy(accounts, Aged)
    assert found(accounts, "value", equals=119) == ["k119"]
    settle(accounts)
    assert found(accounts, "age", equals=7, count=True) == len(KEYS)
    assert accounts.machine.indexer._entries.first(b"\0", b"\1") is None  # The entries of `plan`.


def test_index_is_built_again_if_an_edit_may_load_its_values_differently(tmp_path):
    def with_fields(*fields):
        place = NamedTuple("Place", [(name, int) for name in fields])

        @raftplug.indexed("place")
        class Placed(Account):
            stable_transitions = True

            def __init__(self):
                super().__init__()
                self.place = place(x=1, y=2)

        return Placed

    accounts = Driven(with_fields("x", "y"), tmp_path)
    accounts.call("a", "set", "pro", 1)
    settle(accounts)
    deploy(accounts, with_fields("y", "x"))
    settle(accounts)
    assert found(accounts, "place", equals=accounts.machine.types.encode((2, 1))) == ["a"]
    accounts.machine.close()


def test_build_waits_for_the_sweep_and_so_migrates_no_object_twice(accounts, monkeypatch):
    deploy(accounts, Cents)
    accounts.upgrade()
    machine, migrated = accounts.machine, []
    upgrade = machine._upgrade
    monkeypatch.setattr(machine, "_upgrade", lambda *arguments: migrated.append(upgrade(*arguments)))
    accounts.at._allowance = 7
    while (due := machine.due()) is not None:
        accounts.at.time_us = due
        machine.tick(accounts.at)
        settle(accounts)
    assert (len(migrated), found(accounts, "value", count=True)) == (len(KEYS), len(KEYS))


def test_kept_index_does_not_answer_for_a_class_that_skips_a_version(accounts):
    deploy(accounts, Skipping)
    settle(accounts)
    with pytest.raises(IndexNotReady, match="waits for a migration"):
        found(accounts, "plan")


def test_index_is_built_again_if_an_edit_during_the_sweep_may_migrate_its_values_differently(accounts):
    class Fixed(Cents):
        def migrate(self, old_version):
            self.value *= 1_000

    deploy(accounts, Cents)
    accounts.upgrade()
    settle(accounts)
    deploy(accounts, Fixed)
    assert found(accounts, "plan", equals="pro") == KEYS[118:]
    settle(accounts)
    assert found(accounts, "value", equals=119_000) == ["k119"]


def test_build_rests_when_the_sweeps_last_object_has_been_deleted(accounts):
    deploy(accounts, Cents)
    accounts.upgrade()
    accounts.at._allowance, accounts.at.time_us = 3, accounts.machine.due()
    accounts.machine.tick(accounts.at)
    accounts.apply({calls.DELETE: "k002"})
    for _ in range(10):
        accounts.machine.indexer.step()
    assert (accounts.machine.indexer.has_work(), accounts.machine.indexer.is_building()) == (False, True)
