"""Tests for a state machine's `due` method, which may return any real number.  It is rounded up to a microsecond."""

import math
from decimal import Decimal
from fractions import Fraction

import pytest

from raftplug.errors import MachineFailed
from support.extras import import_large
from support.profiles import Expiring
from support.world import IDS, World


def expiring_as(convert):
    return type("Expiring", (Expiring,), {"convert": staticmethod(convert)})


def check_expires_once_on_time(core, convert):
    world = World(core, machine=expiring_as(convert))
    started_us = world.result(world.propose(world.elect(), 0.2500005))
    world.run(1_000)
    for id in IDS:
        (expired_us,) = world.machines[id].expiries  # A deadline that is rounded down could cause a second tick.
        assert 250_001 <= expired_us - started_us < 260_000


@pytest.mark.parametrize("convert", [float, Fraction, Decimal])
def test_a_fractional_deadline_expires_once_and_on_time(core, convert):
    check_expires_once_on_time(core, convert)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["float64", "longdouble", "int64", "uint64"])
def test_a_numpy_deadline_expires_once_and_on_time(core, kind):
    convert = getattr(import_large("numpy"), kind)
    check_expires_once_on_time(core, lambda deadline: convert(math.ceil(deadline) if "int" in kind else deadline))


def test_fractional_deadline_from_due_is_rounded_up_to_a_whole_microsecond(core):
    world = World(core, machine=expiring_as(lambda _: 10**9 + 0.25))
    world.result(world.propose(leader := world.elect(), 1))
    assert world.driver(leader).applier.ticks.deadline[1] == 10**9 + 1


@pytest.mark.parametrize(
    ("due", "expires"),
    [(math.inf, False), (1e300, False), (10**30, False), (-math.inf, True), (-1e300, True), (-(10**30), True)],
)
def test_a_deadline_beyond_64_bits_stops_no_replica(core, due, expires):
    world = World(core, machine=expiring_as(lambda _: due))
    world.result(world.propose(leader := world.elect(), 0))
    world.run(1_000)
    world.result(world.propose(leader, 0))
    assert bool(world.machines[leader].expiries) == expires


@pytest.mark.parametrize("due", [math.nan, Decimal("NaN"), True, "5", 1j])
def test_deadline_that_is_not_a_real_number_stops_the_replica(core, due):
    world = World(core, machine=expiring_as(lambda _: due))
    world.propose(world.elect(), 1)
    with pytest.raises(MachineFailed, match="it must return microseconds or None"):
        world.run(1_000)
