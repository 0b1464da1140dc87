"""Tests for `Leases`, including a comparison with a naive model."""

from __future__ import annotations

import copy
import random
from typing import Any

import pytest

from raftplug import codec
from raftplug.errors import InvalidArgument
from raftplug.leases import LeaseExists, Leases, UnknownLease
from raftplug.machine.apply_context import ApplyContext, Tick

SECOND = 1_000_000


def at(time_us: int) -> ApplyContext:
    context = ApplyContext()
    context.set_tick(Tick(time_us, 0, bytes(8)))
    return context


class Slow:
    """The model: a dict of id -> [ttl, expiry time, keys], in grant order."""

    def __init__(self) -> None:
        self.leases: dict[Any, list[Any]] = {}

    def due(self) -> int | None:
        return min((when for _, when, _ in self.leases.values()), default=None)

    def expire(self, now: int) -> list[tuple[Any, list[Any]]]:
        late = sorted((when, place, id) for place, (id, (_, when, _)) in enumerate(self.leases.items()) if when <= now)
        return [(id, self.leases.pop(id)[2]) for _, _, id in late]


IDS = [0, 1, 2, 3, "a", "b", b"a", "1"]
STEPS = ["grant", "grant", "renew", "renew", "attach", "detach", "revoke", "pass", "pass", "restore"]


@pytest.mark.slow_cases
@pytest.mark.parametrize("seed", range(5))
def test_leases_expire_in_order_and_survive_a_snapshot(seed: int) -> None:
    generator = random.Random(seed)
    leases, slow, now = Leases(), Slow(), 0
    for _ in range(2_000):
        kind, id = generator.choice(STEPS), generator.choice(IDS)
        ttl, key = generator.randint(1, 9), generator.choice(IDS)
        if kind == "pass":
            now += generator.choice([0, 1, SECOND - 1, SECOND, 2 * SECOND])
            assert leases.expire(at(now)) == slow.expire(now)
        elif kind == "restore":
            restored = Leases()
            restored.grant("gone", 1, at(0))
            restored.restore(codec.decode(codec.encode(leases.snapshot())))
            assert restored.snapshot() == leases.snapshot()
            leases = restored
        elif kind == "detach":
            leases.detach(id, key)
            if id in slow.leases and key in slow.leases[id][2]:
                slow.leases[id][2].remove(key)
        elif (id in slow.leases) == (kind == "grant"):
            with pytest.raises(LeaseExists if kind == "grant" else UnknownLease):
                getattr(leases, kind)(id, *{"grant": (1, at(now)), "renew": (at(now),), "attach": (id,)}.get(kind, ()))
        elif kind == "grant":
            leases.grant(id, ttl, at(now))
            slow.leases[id] = [ttl, now + ttl * SECOND, []]
        elif kind == "renew":
            other = generator.choice([None, ttl])
            leases.renew(id, at(now), other)
            ttl = other or slow.leases[id][0]
            slow.leases[id][:2] = [ttl, now + ttl * SECOND]
        elif kind == "attach":
            leases.attach(id, key)
            slow.leases[id][2] += [key] if key not in slow.leases[id][2] else []
        else:
            assert leases.revoke(id) == slow.leases.pop(id)[2]
        assert leases.due() == slow.due()
        assert [(id, [leases.ttl(id), leases.expires_at(id), leases.keys(id)]) for id in leases] == list(
            slow.leases.items()
        )


def test_invalid_argument_raises_and_leaves_the_leases_unchanged() -> None:
    leases = Leases()
    leases.grant("a", 10, at(0))
    leases.attach("a", "key")
    before = copy.deepcopy(leases.snapshot())
    for ttl in (0, -1, float("nan"), float("inf"), "5", True, None, [1], 1e10):
        with pytest.raises(InvalidArgument, match="ttl must be a number of seconds"):
            leases.grant("b", ttl, at(5))  # type: ignore[arg-type]
        if ttl is not None:
            with pytest.raises(InvalidArgument, match="ttl must be a number of seconds"):
                leases.renew("a", at(5), ttl)  # type: ignore[arg-type]
    for key in (None, True, 1.0, ("a",), ["a"]):
        with pytest.raises(InvalidArgument, match="an int, a str or bytes"):
            leases.grant(key, 1, at(5))  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument, match="an int, a str or bytes"):
            leases.attach("a", key)  # type: ignore[arg-type]
    for unknown in ("b", 7, ["a"]):
        for call in (leases.revoke, leases.keys, leases.ttl, leases.expires_at):
            with pytest.raises(UnknownLease, match="there is no lease"):
                call(unknown)  # type: ignore[operator]
    with pytest.raises(ValueError, match="unpack"):
        leases.restore([["b", 1]])
    assert leases.snapshot() == before
    assert leases.due() == 10 * SECOND


def test_lease_expiry_runs_in_batches_of_a_thousand_without_splitting_the_keys_of_a_lease() -> None:
    leases = Leases()
    for id in range(1_500):
        leases.grant(id, 1, at(0))
    leases.grant("large", 1, at(0))
    for key in range(2_000):
        leases.attach("large", key)
    leases.grant("last", 1, at(0))
    sizes = []
    while leases.due() is not None:
        sizes.append([len(keys) for _, keys in leases.expire(at(SECOND))])
    assert [len(each) for each in sizes] == [1_000, 500, 1, 1]
    assert sizes[2] == [2_000]


def test_expiry_heap_stays_small_after_many_renewals_and_revocations() -> None:
    leases = Leases()
    for id in range(10):
        leases.grant(id, 10, at(0))
    for now in range(5_000):
        leases.renew(now % 10, at(now))
        leases.grant("short", 10, at(now))
        leases.revoke("short")
    assert len(leases._heap) < 100
