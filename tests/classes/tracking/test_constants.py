"""Whether a call may change an object outside the state depends on the log alone, and not on a replica's history."""

import re
from collections import defaultdict
from dataclasses import dataclass, field

import pytest

import raftplug
from raftplug.errors import ReadOnlyState
from support.carts import Driven


@dataclass
class Tariff:
    daily: int = 100
    surcharges: dict = field(default_factory=lambda: defaultdict(int))
    pattern: object = None
    _total: int | None = None
    _memo: dict = field(default_factory=dict)

    @raftplug.unchecked  # The scan would see these changes, unlike those through an alias.
    def use(self, how):
        if how == "defaultdict":
            return self.surcharges["DE"]
        if how == "regex":
            self.pattern = self.pattern or re.compile("a")
        elif how == "private":
            self._total = self._total or 30 * self.daily
        elif how == "memo":
            self._memo.setdefault("DE", 1)
        elif how == "change":
            self.daily = 5_000
        return self.daily


def new_shop(directory=None):
    """Return a replica with a constant of its own, as in a new process."""
    tariff = Tariff()

    class Shop(raftplug.Replicated):
        def quote(self, how):
            return tariff.use(how)

        @raftplug.replicated
        def order(self, how):
            return tariff.use(how)

    return Driven(Shop, directory)


@pytest.mark.parametrize("cache", ["defaultdict", "regex", "private", "memo"])
def test_call_may_fill_a_cache_in_a_dataclass_constant(cache):
    cold, warm = new_shop(), new_shop()
    expected = warm.read("", "quote", cache)
    assert [shop.outcome("call", "", "order", cache) for shop in (cold, warm)] == [expected] * 2


@pytest.mark.parametrize("is_keyed", [False, True])
def test_change_of_a_dataclass_constant_fails_even_if_a_read_has_made_it_before(is_keyed, tmp_path):
    shop = new_shop(tmp_path if is_keyed else None)
    assert shop.read("a", "quote", "change") == 5_000
    assert shop.outcome("call", "a", "order", "change") == new_shop().outcome("call", "", "order", "change")
    assert shop.call("a", "order", "nothing") == 100


def test_change_of_a_dataclass_constant_fails_even_if_an_entry_before_protocol_9_has_made_it():
    shop = new_shop()
    shop.machine.effects_for(True, 8)
    assert [shop.outcome("call", "", "order", how) for how in ("change", "nothing")] == [5_000] * 2
    shop.machine.effects_for(True, 9)
    assert shop.outcome("call", "", "order", "change")[0] == "ReadOnlyState"
    assert shop.call("", "order", "nothing") == 100


@dataclass
class Plan:
    price: int = 0


def catalog(plans):
    """Return an object whose code changes `plans`, but does not name their class."""

    class Catalog(raftplug.Replicated):
        @raftplug.replicated
        def raise_prices(self):
            for plan in plans.values() if isinstance(plans, dict) else plans:
                plan.price += 1

    return Catalog()


@pytest.mark.parametrize("container", [list, tuple, lambda plans: dict(enumerate(plans))])
def test_change_of_an_undeclared_dataclass_in_a_constant_fails_and_is_undone(container):
    plan = Plan()
    with pytest.raises(ReadOnlyState, match="plans"):
        catalog(container([plan])).raise_prices()
    assert plan == Plan()


def test_fields_count_against_the_size_limit_of_watched_constants():
    with pytest.raises(ReadOnlyState):
        catalog([Plan() for _ in range(60)]).raise_prices()
    plans = [Plan() for _ in range(70)]
    catalog(plans).raise_prices()
    assert plans == [Plan(1)] * 70
