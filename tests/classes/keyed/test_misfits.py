"""Tests for code changes that make some keyed objects unloadable, and for code changes during a migration sweep."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass, make_dataclass
from typing import NamedTuple

import pytest

import raftplug
from raftplug import errors, logged
from raftplug.classes import calls
from raftplug.classes.evolution.migration_steps import EMPTY, MigrationSteps
from raftplug.classes.keyed.edit_check import EditCheck
from raftplug.classes.store.store import FILE
from raftplug.machine.adapters import MigrationFailed
from support.carts import Driven


class FrozenLine(NamedTuple):
    name: str


@dataclass
class MutableLine:
    name: str


def basket(line_type, **more):
    """Return a class that stores `line_type` under the name Line."""

    class Basket(raftplug.Replicated):
        types = raftplug.Types(Line=line_type)
        code_version = line_type.__name__

        def __init__(self):
            self.lines = []
            self.rings = 0

        @raftplug.replicated
        def add(self, name):
            self.lines.append(line_type(name))

        @raftplug.replicated
        def ring(self):
            self.rings += 1

        @raftplug.replicated
        def ring_in(self, seconds):
            logged.call_later(seconds, self.ring)

        @raftplug.replicated
        def ring_on_the_clock(self):
            logged.call_at(logged.now(), self.ring)

        def summary(self):
            return [[line.name for line in self.lines], self.rings]

    return type("Basket", (Basket,), more)


def problems(driven):
    return [problem for problem in driven.machine.state_problems() if problem.code == "migration_failed"]


def body(driven, key):
    driven.snapshot()
    return driven.machine._table.get(key).body


@pytest.fixture(params=[1, 100], ids=["small cache", "large cache"])
def baskets(tmp_path, request, monkeypatch):
    """Return three baskets, of which only bob's holds a line.  The startup check of all objects is disabled."""
    monkeypatch.setattr(EditCheck, "needs_objects", lambda *_: False)
    driven = Driven(basket(FrozenLine), tmp_path, cache_objects=request.param)
    for key in ("alice", "bob", "carol"):
        driven.call(key, "ring")
    driven.call("bob", "add", "tea")
    return driven


@pytest.mark.slow_cases
def test_only_the_object_that_edited_code_cannot_load_fails_until_a_rollback(baskets):
    before = body(baskets, "bob")
    baskets.restart(basket(MutableLine))
    first = baskets.outcome("call", "bob", "ring")
    assert first[0] == "MigrationFailed" and "must stay frozen" in first[1]
    for key in ("alice", "carol"):  # These loads create the fast decoder, which the failure must not break.
        baskets.call(key, "ring")
        assert baskets.outcome("read", "bob", "summary") == baskets.outcome("call", "bob", "ring") == first
    assert [baskets.read(key, "summary") for key in ("alice", "carol")] == [[[], 2], [[], 2]]
    assert ["'bob'" in problem for problem in problems(baskets)] == [True]
    assert body(baskets, "bob") == before
    baskets.restart(basket(FrozenLine))
    assert (baskets.read("bob", "summary"), problems(baskets)) == ([["tea"], 1], [])


@pytest.mark.slow
def test_transaction_that_includes_an_unloadable_object_changes_nothing(baskets):
    baskets.restart(basket(MutableLine))
    request = {calls.ATOMICALLY: [{"key": key, "call": ["ring"]} for key in ("alice", "bob")]}
    assert baskets.outcome("apply", request)[0] == "MigrationFailed"
    assert baskets.read("alice", "summary") == [[], 1]


@pytest.mark.slow_cases
def test_unloadable_object_can_be_deleted(baskets):
    baskets.call("bob", "ring_in", 1)
    baskets.restart(basket(MutableLine))
    baskets.sleep(2)
    assert problems(baskets) and baskets.apply({calls.DELETE: "bob"})
    baskets.sleep(10)
    assert (baskets.read("bob", "summary"), problems(baskets), baskets.machine.due()) == ([[], 0], [], None)


@pytest.mark.slow
@pytest.mark.parametrize("timer", [("ring_in", 1), ("ring_on_the_clock",)], ids=["timer", "alarm"])
def test_timers_of_an_unloadable_object_wait_for_a_rollback(baskets, timer):
    def pass_time(seconds):
        baskets.sleep(seconds)
        baskets.at.wall_us += 10**6
        baskets.machine.tick(baskets.at)

    for key in ("alice", "bob"):
        baskets.call(key, *timer)
    baskets.restart(basket(MutableLine))
    pass_time(2)
    assert (baskets.read("alice", "summary"), baskets.machine.alarm()) == ([[], 2], None)
    pass_time(100)
    baskets.restart()
    assert ["'bob'" in problem for problem in problems(baskets)] == [True]
    baskets.restart(basket(FrozenLine))
    pass_time(10)
    assert (baskets.read("bob", "summary"), problems(baskets), baskets.machine.due()) == ([["tea"], 2], [], None)


@pytest.mark.slow
def test_background_migration_skips_an_unloadable_object_and_finishes_after_a_rollback(baskets):
    before = body(baskets, "bob")
    baskets.restart(basket(MutableLine, tags=[]))
    baskets.sleep(1)
    assert problems(baskets) and body(baskets, "bob") == before
    baskets.restart(basket(FrozenLine, tags=[]))
    baskets.sleep(10)
    assert (baskets.read("bob", "summary"), problems(baskets), baskets.machine.due()) == ([["tea"], 1], [], None)


@pytest.mark.slow
def test_upgrade_that_fails_on_an_unloadable_object_can_be_rolled_back(baskets):
    baskets.restart(basket(MutableLine, version=2))
    with pytest.raises(MigrationFailed, match="does not fit"):
        baskets.upgrade()
    baskets.restart(basket(FrozenLine))
    assert baskets.read("bob", "summary") == [["tea"], 1]


@pytest.mark.slow_cases
@pytest.mark.parametrize("column", ["body", "tag"])
def test_corrupted_row_raises_local_failure_instead_of_migration_failed(baskets, tmp_path, column):
    baskets.restart()
    with closing(sqlite3.connect(tmp_path / FILE)) as db, db:
        db.execute(f"UPDATE objects SET {column} = 7")
    with pytest.raises(errors.LocalFailure, match="a row is damaged"):
        baskets.outcome("call", "bob", "ring")


@pytest.mark.slow_cases
@pytest.mark.parametrize(("protocol", "is_refused"), [(4, False), (5, True)])
def test_object_with_an_incompatible_timer_fails_on_load_from_protocol_5_on(baskets, protocol, is_refused):
    baskets.call("carol", "ring_in", 60)
    baskets.restart(basket(FrozenLine, ring=lambda self, times: None, code_version="edited"))
    baskets.machine.effects_for(True, 4)
    assert baskets.read("carol", "summary") == [[], 1]
    baskets.machine.effects_for(True, protocol)
    for key in ("alice", "bob"):
        baskets.read(key, "summary")
    assert (baskets.outcome("read", "carol", "summary")[0] == "MigrationFailed") is is_refused


@pytest.mark.slow
def test_startup_checks_all_objects_after_a_class_is_unfrozen_but_not_after_an_added_attribute(tmp_path, monkeypatch):
    baskets = Driven(basket(FrozenLine), tmp_path)
    baskets.call("alice", "ring")
    baskets.call("bob", "add", "tea")
    baskets.sleep(1)
    pieces = baskets.snapshot()
    with pytest.raises(errors.InvalidArgument, match=r"object 'bob'.*must stay frozen"):
        baskets.restart(basket(MutableLine), pieces)
    monkeypatch.setattr(EditCheck, "check_objects", None)
    baskets.restart(basket(FrozenLine, tags=[], code_version="edited"), pieces)
    assert baskets.read("bob", "summary") == [["tea"], 0]


class Wallet1(raftplug.Replicated):
    def __init__(self):
        self.euros = 0

    @raftplug.replicated
    def deposit(self, euros):
        self.euros += euros


class Wallet2(Wallet1):
    version = 2

    def __init__(self):
        super().__init__()
        self.cents = 0

    def migrate(self, old_version):
        self.cents = self._converted()

    def _converted(self):
        return 100 * self.euros

    def balance(self):
        return self.cents


class AddsStep(Wallet2):
    version = 3

    def migrate(self, old):
        """Each version has its branch."""
        if old == 1:
            self.cents = self._converted()
        elif old == 2:
            self.cents += 1


class MatchesStep(Wallet2):
    version = 3

    def migrate(self, old_version):
        match old_version:
            case 1:
                self.cents = self._converted()
                return
        self.cents += 1


class DropsStep(Wallet2):
    version = 3

    def migrate(self, old_version):
        if old_version == 2:
            self.cents += 1


class ReplacesStep(Wallet2):
    version = 3

    def migrate(self, old_version):
        self.cents += 1


class ChangesHelper(AddsStep):
    def _converted(self):
        return 0


class HidesAttribute(AddsStep):
    def __init__(self):
        self.cents = 0

    @property
    def euros(self):
        return self.cents // 100


class EmptiesStep(Wallet2):
    def migrate(self, old_version):
        pass


class CorrectsStep(Wallet2):
    def migrate(self, old_version):
        self.cents = self.euros * 10


@pytest.fixture
def wallets(tmp_path):
    """The sweep of version 2 has converted the first 50 of 60 wallets."""
    driven = Driven(Wallet1, tmp_path)
    for number in range(60):
        driven.call(f"{number:02}", "deposit", 5)
    driven.restart(Wallet2)
    driven.upgrade()
    driven.sleep(0.1)
    return driven


@pytest.mark.slow
@pytest.mark.parametrize("edit", [DropsStep, ReplacesStep, ChangesHelper, HidesAttribute, EmptiesStep])
def test_changing_a_migrate_step_is_rejected_until_all_objects_are_migrated(wallets, edit):
    pieces = wallets.snapshot()
    with pytest.raises(errors.InvalidArgument, match=r"not migrated yet.*from version 1"):
        wallets.restart(edit, pieces)
    wallets.restart(Wallet2, pieces)
    wallets.sleep(1)
    assert {gauge.name: gauge.value for gauge in wallets.machine.state_gauges()}["objects_migrating"] == 0
    wallets.restart(edit)
    assert wallets.read("59", "balance") == 500


@pytest.mark.slow
@pytest.mark.parametrize("edit", [AddsStep, MatchesStep])
def test_later_version_that_keeps_the_migrate_step_is_accepted_while_objects_are_unmigrated(wallets, edit):
    wallets.restart(edit)
    wallets.upgrade()
    assert [wallets.read(key, "balance") for key in ("00", "59")] == [501, 501]


@pytest.mark.slow
def test_fixing_migrate_without_a_new_version_affects_only_unmigrated_objects_and_warns(wallets, caplog):
    wallets.restart(CorrectsStep)
    assert [wallets.read(key, "balance") for key in ("00", "59")] == [500, 50]
    assert "are not migrated again" in caplog.text


def test_migration_step_fingerprint_is_empty_without_a_step_and_none_without_source():
    assert MigrationSteps(Wallet1).fingerprint(1) == MigrationSteps(DropsStep).fingerprint(1) == EMPTY
    assert MigrationSteps(type("Wallet", (Wallet2,), {"migrate": lambda self, old: None})).fingerprint(1) is None


class Wallet3(raftplug.Replicated):
    """The last part of the manual's recipe for a rename, deployed before the sweep has ended."""

    version = 3

    def __init__(self):
        self.cents = 0

    def migrate(self, old_version):
        if old_version == 1:
            self.cents = self._converted()

    def _converted(self):
        return 100 * self.euros

    def balance(self):
        return self.cents


@pytest.mark.slow
def test_pending_migrate_step_can_read_an_attribute_that_a_later_version_dropped(wallets):
    wallets.restart(Wallet3)
    assert [wallets.read(key, "balance") for key in ("00", "58")] == [500, 500]
    wallets.upgrade()
    assert wallets.read("59", "balance") == 500
    wallets.sleep(1)
    wallets.restart()
    assert {wallets.read(key, "balance") for key in wallets.machine.keys()} == {500}  # noqa: SIM118


def shop(number, *fields):
    """Return the version of a class whose record has these fields."""
    price_type = make_dataclass("Price", [(name, int, 0) for name in fields], slots=True)

    class Shop(raftplug.Replicated):
        version = number
        types = raftplug.Types(price_type)
        code_version = repr((number, fields))

        def __init__(self):
            self.price = price_type()

        @raftplug.replicated
        def set_price(self, euros):
            self.price.euros = euros

        def migrate(self, old_version):
            if old_version == 1:
                self.price.cents = 100 * self.price.euros

        def cents(self):
            return self.price.cents

    if number == 1:
        del Shop.migrate
    return Shop


@pytest.mark.slow
def test_dropping_a_field_that_migrate_uses_is_rejected_until_all_objects_are_migrated(tmp_path):
    shops = Driven(shop(1, "euros"), tmp_path)
    shops.call("a", "set_price", 5)
    shops.restart(shop(2, "euros", "cents"))
    shops.upgrade()
    pieces = shops.snapshot()
    with pytest.raises(errors.InvalidArgument, match=r"not migrated yet.*Price\.euros"):
        shops.restart(shop(3, "cents"), pieces)
    shops.restart(shop(2, "euros", "cents"), pieces)
    shops.sleep(1)
    shops.restart(shop(3, "cents"))
    shops.upgrade()
    assert shops.read("a", "cents") == 500
