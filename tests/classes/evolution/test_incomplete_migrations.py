"""A `migrate` that leaves a stored object without a new field fails, whatever kind of class the object has."""

from dataclasses import make_dataclass

import attrs
import pydantic
import pytest

import raftplug
from raftplug import logged
from raftplug.machine.adapters import MigrationFailed
from support.carts import Driven


def with_init(bases, names):
    lines = "".join(f"\n    self.{name} = {name}" for name in names)
    exec(f"def __init__(self, {', '.join(names)}):{lines}", members := {"__name__": __name__})  # noqa: S102
    return type("Hold", bases, {"__init__": members["__init__"], "__module__": __name__})


def model(names):
    return pydantic.create_model("Hold", **dict.fromkeys(names, (int, ...)))


KINDS = {
    "dataclass": lambda names: make_dataclass("Hold", names),
    "slots": lambda names: make_dataclass("Hold", names, slots=True),
    "model": model,
    "attrs": lambda names: attrs.make_class("Hold", names),
    "attrs with slots": lambda names: attrs.make_class("Hold", names, slots=True),
    "plain": lambda names: with_init((), names),
    "nested": lambda names: with_init((raftplug.Replicated,), names),
}


def upgraded(make, converts, directory=None, protocol=9, has_timer=False):
    """Store two holds, and upgrade to a version whose `migrate` replaces the first `converts` of them."""
    old_hold, new_hold = make(["id"]), make(["id", "price"])

    class Old(raftplug.Replicated):
        types = raftplug.Types(old_hold)

        @raftplug.replicated
        def fill(self):
            self.holds = [old_hold(id=1), old_hold(id=2)]
            if has_timer:
                logged.call_later(10, self._release, self.holds[0])

        def _release(self, hold):
            pass

    class New(raftplug.Replicated):
        version = 2
        types = raftplug.Types(new_hold)

        def migrate(self, old_version):
            for number, hold in enumerate(self.holds[:converts]):
                self.holds[number] = new_hold(id=hold.id, price=0)
                self.holds[number].price = 3

        def prices(self):
            return [hold.price for hold in self.holds]

        def _release(self, hold):
            pass

    stock = Driven(Old, directory)
    stock.call("a", "fill")
    stock.restart(New)
    stock.machine.effects_for(True, protocol)
    stock.upgrade()
    return stock


@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_migration_that_misses_an_object_fails(make, is_keyed, tmp_path):
    with pytest.raises(MigrationFailed, match=r"stored objects lack Hold\.price"):
        upgraded(make, 1, tmp_path if is_keyed else None)


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_migration_that_replaces_every_object_succeeds(make):
    assert upgraded(make, 2).read("a", "prices") == [3, 3]


def test_migration_need_not_complete_an_object_that_only_a_timer_holds():
    assert upgraded(KINDS["dataclass"], 2, has_timer=True).read("a", "prices") == [3, 3]


def test_migration_before_protocol_9_may_still_miss_an_object():
    try:
        driven = upgraded(KINDS["dataclass"], 1, protocol=8)
    except MigrationFailed as error:
        pytest.fail(f"the logged migration has changed its outcome: {error}")
    assert driven.outcome("read", "a", "prices")[0] == "AttributeError"


def test_keyed_object_that_has_missed_two_versions_is_not_asked_for_the_later_field_early(tmp_path):
    def edition(number):
        hold = make_dataclass("Hold", ["id", "price", "tax"][:number])

        class Stock(raftplug.Replicated):
            version = number
            types = raftplug.Types(hold)

            @raftplug.replicated
            def fill(self):
                self.hold = hold(1)

            def total(self):
                return self.hold.price + self.hold.tax

            if number > 1:

                def migrate(self, old_version):
                    if old_version == 1:
                        self.hold.price = 3
                    if old_version == 2:
                        self.hold.tax = 1

        return Stock

    stock = Driven(edition(1), tmp_path)
    stock.call("a", "fill")
    for number in (2, 3):  # No time passes, so the sweep converts nothing.
        stock.restart(edition(number))
        stock.upgrade()
    assert stock.read("a", "total") == 4
