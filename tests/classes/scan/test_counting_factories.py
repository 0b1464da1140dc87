"""A defaultdict whose factory counts outside the state is refused.  Other factories survive a restart."""

from collections import defaultdict
from functools import partial
from itertools import count, cycle, repeat
from random import Random

import pytest

import raftplug
from raftplug.errors import UnsafeCode
from support.plain_classes import restored, snapshot_of


class Ids:
    def __init__(self):
        self.last = 0
        self.numbers = count()

    def __call__(self):
        self.last += 1
        return self.last

    def from_iterator(self):
        return next(self.numbers)

    def constant(self):
        return self.last


def with_nonlocal(self):
    last = 0

    def factory():
        nonlocal last
        last += 1
        return last

    return defaultdict(factory)


def with_closure(self):
    numbers = count()
    return defaultdict(lambda: next(numbers))


def with_own_length(self):
    table = defaultdict()
    table.default_factory = table.__len__
    return table


def with_length_in_closure(self):
    table = defaultdict(lambda: len(table))
    return table


def with_constant_in_closure(self):
    template = {"a": 1}
    return defaultdict(lambda: dict(template))


COUNTING = {
    "count": lambda self: defaultdict(count().__next__),
    "cycle": lambda self: defaultdict(cycle("abc").__next__),
    "generator": lambda self: defaultdict((f"id{number}" for number in count()).__next__),
    "partial": lambda self: defaultdict(partial(next, count())),
    "default": lambda self: defaultdict(lambda numbers=count(): next(numbers)),  # noqa: B008
    "keyword default": lambda self: defaultdict(lambda *, numbers=count(): next(numbers)),  # noqa: B008
    "closure": with_closure,
    "nonlocal": with_nonlocal,
    "own length": with_own_length,
    "length in a closure": with_length_in_closure,
    "length of an attribute": lambda self: defaultdict(self.names.__len__),
    "pool": lambda self: defaultdict([3, 2, 1].pop),
    "random": lambda self: defaultdict(Random(1).random),
    "callable object": lambda self: defaultdict(Ids()),
    "method": lambda self: defaultdict(Ids().from_iterator),
}
HARMLESS = {
    "class": lambda self: defaultdict(int),
    "constant": lambda self: defaultdict(lambda: 5),
    "repeat": lambda self: defaultdict(repeat(5).__next__),
    "partial": lambda self: defaultdict(partial(dict, a=1)),
    "copy": lambda self: defaultdict({"a": 1}.copy),
    "constant in a closure": with_constant_in_closure,
    "method that changes nothing": lambda self: defaultdict(Ids().constant),
    "length of the stored dict": lambda self: defaultdict(lambda: len(self.numbers)),
    "attribute as advised": lambda self: defaultdict(self._next),
}


def registry(make):
    class Registry(raftplug.Replicated):
        @raftplug.unchecked
        def __init__(self):
            self.last = 0
            self.names = []
            self.numbers = make(self)

        def _next(self):
            self.last += 1
            return self.last

        @raftplug.replicated
        def number(self, name):
            number = self.numbers[name]
            self.names.append(name)
            return number

    return Registry


def third_numbers(kind):
    """Return the number that a third name gets without a restart, and after one."""
    subject = kind()
    for name in "ab":
        subject.number(name)
    restarted = restored(kind, snapshot_of(subject))
    return subject.number("c"), restarted.number("c")


@pytest.mark.parametrize("make", COUNTING.values(), ids=COUNTING)
def test_factory_that_counts_outside_the_state_is_refused(make):
    with pytest.raises(UnsafeCode, match=r"factory of self\.numbers counts outside .* increments an .* in migrate"):
        registry(make)()


@pytest.mark.parametrize("make", HARMLESS.values(), ids=HARMLESS)
def test_factory_that_keeps_no_state_of_its_own_survives_a_restart(make, caplog):
    without_restart, after_restart = third_numbers(registry(make))
    assert without_restart == after_restart
    assert not caplog.messages


def test_factory_that_raises_when_it_is_inspected_still_works(caplog):
    class Guarded:
        def __call__(self):
            return 7

        def __getattribute__(self, name):
            raise (RuntimeError if name == "__dict__" else AttributeError)(name)

    assert registry(lambda self: defaultdict(Guarded()))().number("a") == 7
    assert not caplog.messages
