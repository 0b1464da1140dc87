"""A timer set in `__init__` keeps its identity across code changes: it runs once, and its id cancels no other timer."""

from random import Random

import pytest

from raftplug import Replicated, logged, replicated
from support.carts import Driven


def edition(*timers, kept=()):
    class Bank(Replicated):
        def __init__(self):
            self.booked = []
            for what, delay in timers:
                id = logged.call_later(delay, self._book, what)
                if what in kept:
                    setattr(self, what, id)

        def _book(self, what):
            self.booked.append(what)

        @replicated
        def open(self):
            self.booked = []

        @replicated
        def schedule(self, what):
            logged.call_later(100, self._book, what)

        @replicated
        def waive(self, what):
            return logged.cancel(getattr(self, what))

        def get(self):
            return sorted(self.booked)

    return Bank


@pytest.fixture(params=["single", "keyed"])
def bank(request, tmp_path):
    driven = Driven(edition(("fee", 10)), tmp_path / "objects" if request.param == "keyed" else None)
    driven.call("a", "open")
    yield driven
    driven.machine.store.close()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_each_init_timer_runs_once_despite_random_edits_of_the_timers(bank, seed):
    chance, names, had = Random(seed), ["fee"], {"fee"}
    for _ in range(6):
        names = sorted({*names, *chance.sample("abcdefg", 2)}) if chance.random() < 0.6 else names[1:]
        chance.shuffle(names)
        had.update(names)
        bank.restart(edition(*((name, chance.randint(1, 20)) for name in names)))
        bank.sleep(chance.randrange(10))
    bank.sleep(30)
    assert bank.read("a", "get") == sorted(had)


@pytest.mark.slow_cases
def test_added_init_timer_with_identical_arguments_is_started(bank):
    bank.restart(edition(("fee", 20), ("fee", 10)))
    bank.restart(edition(("fee", 30), ("fee", 20), ("fee", 10)))
    bank.sleep(40)
    assert bank.read("a", "get") == ["fee"] * 3


@pytest.mark.slow_cases
def test_id_of_a_replacement_init_timer_does_not_cancel_the_timer_that_it_replaced(bank, caplog):
    bank.restart(edition(("tax", 10), kept=["tax"]))
    assert bank.call("a", "waive", "tax") is False
    bank.sleep(20)
    assert bank.read("a", "get") == ["fee"] and "cannot tell which timer Bank._book" in caplog.text


@pytest.mark.slow_cases
@pytest.mark.parametrize("passed", [0, 15])
@pytest.mark.parametrize("name", ["fee", "tax"])
def test_stored_id_of_an_init_timer_never_cancels_an_identical_timer_set_by_a_call(bank, name, passed):
    bank.restart(edition(("tax", 10), ("fee", 10)))
    bank.call("a", "schedule", name)
    bank.sleep(passed)
    bank.restart(edition(("rent", 1), ("fee", 11), ("tax", 12), kept=[name]))
    assert bank.call("a", "waive", name) is (not passed)
    bank.sleep(20)
    assert bank.read("a", "get").count(name) == bool(passed)
    bank.sleep(100)
    assert bank.read("a", "get").count(name) == 1 + bool(passed)
