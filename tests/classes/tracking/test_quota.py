"""The size of a Replicated object is a function of its state, and only calls that grow it are refused."""

import tempfile
from collections import deque
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any
from unittest import mock

import pydantic
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import raftplug
from raftplug import logged
from raftplug.classes.tracking import sizes
from raftplug.errors import QuotaExceeded
from support.carts import Cart, Cart2, Driven
from support.cores import in_python_core, running
from support.plain_classes import Color, Item, Point
from support.statements import Tracked


@dataclass(eq=False)
class Link:
    a: Any = None
    b: Any = None


class Model(pydantic.BaseModel):
    a: Any = None
    b: Any = None


@dataclass(frozen=True)
class Frozen:
    part: Any


class Graph(raftplug.Replicated):
    def __init__(self):
        self.slots, self.keys, self.runs = {0: [], 1: {}, 2: Link()}, set(), 0

    @raftplug.replicated
    def edit(self, steps) -> Link | Model | Frozen | None:
        for op, one, other, number in steps:
            target, value = self.slots.get(one), self.slots.get(other)
            if op == "new":
                mutable = [[value], {"a": value}, deque([value], 2), Link(value), Model(a=value)]
                self.slots[one] = [*mutable, (value, 1), Frozen(value), "é" * 90, 1 << 200, Fraction(3**200, 7)][number]
            elif op == "name":
                self.named = value
            elif op == "drop":
                self.slots.pop(one, None)
            elif op == "key":
                self.keys ^= {[1, 1.0, Fraction(1), Decimal("1.00"), (1, "x")][number % 5]}
            elif op == "later":
                logged.call_later(1 + number % 2, self.put, one, value)
            elif op == "fail":
                self.runs //= number
            elif isinstance(target, list | deque):
                target.append(value) if op == "link" else self.put(other, target.pop() if target else None)
            elif isinstance(target, dict):
                target.update(a=value) if op == "link" else self.put(other, target.pop("a", None))
            elif isinstance(target, Link | Model):
                setattr(target, "ab"[number % 2], value if op == "link" else None)

    @raftplug.replicated
    def put(self, key, value):
        self.slots[key] = value

    @raftplug.replicated
    def ring(self, key, count):
        first = last = self.slots[key] = Link()
        for _ in range(count):
            last.a = last = Link(first, last)

    @raftplug.replicated
    def child(self, key):
        self.slots[key] = Link(self.slots)

    @raftplug.replicated
    def turn(self, key):
        self.slots[key] = self.slots[key].a

    @raftplug.replicated
    def repeat(self):
        self.runs += 1
        logged.call_later(1, self.repeat)


def shown(driven):
    return driven.machine.state_sizes()["state"]


def reloaded(driven):
    other = Driven(type(driven.machine.subject), logs_schemas=False)  # The snapshot has the schema.
    other.machine.load_snapshot(driven.at.index, 1, iter(driven.snapshot()))
    other.at.index, other.at.time_us = driven.at.index, driven.at.time_us
    return other


SLOTS = st.integers(0, 2)
OPS = st.sampled_from(["new", "new", "link", "link", "link", "take", "drop", "name", "key", "later", "fail"])
STEPS = st.lists(st.tuples(OPS, SLOTS, SLOTS, st.integers(0, 9)).map(list), min_size=1, max_size=5)
CALLS = st.lists(st.tuples(STEPS, st.sampled_from([None, None, None, None, -99, 0, 60])), min_size=8, max_size=30)
GARBAGE = ("link", 0, None), ("new", 7, None), ("new", 0, -99)  # A dropped cycle, and then growth over the quota.


@pytest.mark.slow
@example([([["new", 0, 0, 0]], None)] * 5 + [([[op, 0, 0, number]], room) for op, number, room in GARBAGE], False)
@given(CALLS, st.booleans())
def test_incremental_size_and_quota_errors_match_a_fresh_measurement(calls, is_search_slow):
    one = Driven(Graph)
    with mock.patch.multiple(
        running(sizes), _MAX_STEPS=1, _MIN_STEPS=1, _STEPS_PER_CALL=1, _STEPS_PER_OBJECT=0 if is_search_slow else 4
    ):
        for steps, room in calls:
            free, digest = reloaded(one), one.machine.digest()
            before = shown(free)
            assert shown(one) >= before
            quota = one.at.max_state_bytes = 0 if room is None else before + room
            expected, outcome = (each.outcome("call", "", "edit", steps) for each in (free, one))
            if quota and shown(reloaded(free)) > max(before, quota):
                assert (outcome[0], shown(reloaded(one))) == ("QuotaExceeded", before)
                assert one.machine.digest() == digest
            else:
                assert outcome == expected
            one.sleep(0.7)
        assert one.machine.state.size.settle() == shown(reloaded(one))


@pytest.mark.slow
@settings(max_examples=30)
@given(CALLS)
def test_size_of_keyed_objects_does_not_depend_on_the_cache(calls):
    with tempfile.TemporaryDirectory() as directory:
        both = [Driven(Graph, Path(directory, str(most)), cache_objects=most) for most in (1, 9)]
        for number, (steps, room) in enumerate(calls):
            seen = []
            for each in both:
                each.at.max_state_bytes = 0 if room is None else max(1, shown(each) + room)
                seen.append((each.outcome("call", "ab"[number % 2], "edit", steps), each.sleep(0.7), shown(each)))
            assert seen[0] == seen[1]
        for each in both:
            each.machine.close()


@pytest.fixture(params=["single", "keyed"])
def graph(request, tmp_path):
    driven = Driven(Graph, tmp_path if request.param == "keyed" else None)
    yield driven
    driven.machine.store.close()


def test_state_over_its_quota_can_be_overwritten_and_shrink(graph):
    graph.call("a", "put", 0, "x" * 9_000)
    graph.at.max_state_bytes = 5_000
    with pytest.raises(QuotaExceeded):
        graph.call("b", "put", 9, "y" * 2_000)
    graph.call("a", "put", 0, "z" * 9_000)
    graph.call("a", "put", 0, None)
    graph.call("b", "put", 9, "y" * 2_000)
    assert 2_000 < shown(graph) < 3_000


@pytest.mark.slow
def test_unreachable_cycles_stop_counting_toward_the_size_even_without_a_quota(graph):
    graph.call("a", "ring", 0, 900)
    size = shown(graph)
    for _ in range(20):
        graph.call("a", "ring", 0, 900)
        assert shown(graph) <= 3 * size


def test_large_fraction_counts_toward_the_state_size(graph):
    graph.call("a", "put", 0, graph.machine.types.encode(Fraction(1 << 8_000, 3)))
    assert shown(graph) > 1_000


def walks():
    """Return how many objects are walked by turning a large ring, and by a quota error in a large collection."""
    ring, tree, found = Driven(Graph), Driven(Graph), []
    ring.call("", "ring", 0, 10_000)
    ring.call("", "turn", 0)
    ring.at.max_state_bytes = shown(ring)
    for key in range(3_000):
        tree.call("", "child", key)
    tree.at.max_state_bytes = 1
    with mock.patch.object(sizes.Size, "_values", autospec=True, side_effect=sizes.Size._values) as walked:
        for _ in range(100):
            ring.call("", "turn", 0)
        found.append(walked.call_count)
        walked.reset_mock()
        tree.call("", "put", 5, None)
        assert tree.outcome("call", "", "child", 5)[0] == "QuotaExceeded"
    return [*found, walked.call_count]


@pytest.mark.slow
def test_measuring_the_size_after_a_call_visits_only_a_bounded_part_of_a_large_state():
    by_calls, by_refusal = in_python_core(walks)
    assert by_calls < 3_000 and by_refusal < 10


def history(runs):
    """Return all that replicas compare or store after each call, for a single instance and for keyed objects."""
    found = [type(Driven(Graph).machine.state.commit).__module__]
    for calls in runs:
        with tempfile.TemporaryDirectory() as directory:
            for one in Driven(Graph), Driven(Graph, Path(directory), cache_objects=1):
                for number, (steps, room) in enumerate(calls):
                    one.at.max_state_bytes = 0 if room is None else max(1, shown(one) + room)
                    outcome = one.outcome("call", "ab"[number % 2], "edit", steps)
                    one.sleep(0.7)
                    stored = one.snapshot() if one.directory is None else [one.machine.state.dump()]
                    found.append(repr([outcome, shown(one), one.machine.digest(), one.machine.take_changes(), stored]))
                one.machine.store.close()
    return found


@pytest.mark.slow
def test_compiled_and_interpreted_code_give_equal_sizes_checksums_and_snapshots():
    if raftplug.core.compiled_classes() is None:
        pytest.skip("this process runs the Python core")
    runs = []
    settings(max_examples=40)(given(CALLS)(lambda calls: runs.append(calls)))()
    compiled, interpreted = history(runs), in_python_core(history, runs)
    assert (compiled[0], interpreted[0]) == ("raftplug._classes", "raftplug.classes.tracking.commit")
    assert compiled[1:] == interpreted[1:] and len(compiled) > 500


@pytest.mark.slow
@pytest.mark.parametrize("work", ["measure", "track", "load"])
def test_compiled_code_lets_other_threads_run_while_it_handles_a_large_state(work):
    if (compiled := raftplug.core.compiled_classes()) is None:
        pytest.skip("this process runs the Python core")
    one = Driven(Graph)
    with mock.patch.object(compiled, "give_turn") as turns:
        one.call("", "put", 0, [0] * 50_000 if work == "measure" else [[] for _ in range(40_000)])
        if work == "load":
            turns.reset_mock()
            one.machine.state.load(one.machine.state.capture())
    assert turns.call_count >= (10 if work == "measure" else 19)


def test_periodic_timer_keeps_running_while_the_state_is_over_the_quota():
    one = Driven(Graph)
    one.call("", "repeat")
    one.at.max_state_bytes = 1
    one.sleep(5)
    assert one.machine.subject.runs == 6


def test_before_the_first_seal_the_state_size_is_measured_but_the_quota_is_not_enforced():
    one = Driven(Graph)
    one.machine.effects_for(False)
    one.at.max_state_bytes = 1_000
    one.call("", "put", 0, "x" * 9_000)
    assert shown(one) == shown(reloaded(one)) > 9_000


def test_migration_may_exceed_the_quota_and_updates_the_size():
    one = Driven(Cart)
    one.call("", "add", "tea")
    one.at.max_state_bytes = 1
    one.restart(Cart2)
    one.call("", "add", "tea")
    before = shown(one)
    one.upgrade()
    assert shown(one) == shown(reloaded(one)) > before


def test_state_sizes_method_of_the_class_overrides_the_measured_size():
    class Own(Graph):
        def state_sizes(self):
            return {"state": 5, "index": 6}

    assert Driven(Own).machine.state_sizes() == {"state": 5, "index": 6, "history": 0}


class Scripted(raftplug.Replicated):
    types = raftplug.Types(Item, Point, Color)
    run = Tracked.run


def test_each_kind_of_value_adds_a_fixed_known_number_of_bytes_to_the_state_size():
    """Replicas that sized a value differently would disagree on which calls exceed the quota."""
    one = Driven(Graph)
    one.call("", "put", 0, None)
    empty = shown(one)
    for value, size in [
        *(((1 << 64) - 1, 0), (1 << 64, 16), (1, 0), ("ab", 2), ("éé", 4), ("a", 1), (b"abc", 3), (b"", 0), (1.5, 0)),
        *((date.min, 24), (Decimal(10**70), 64), (Fraction(1, 3), 0), ((1, "a"), 17), (Frozen("a"), 45)),
        *(([1], 32), ({1: "a"}, 41), ({1}, 32), (Link(), 58)),
    ]:
        one.call("", "put", 0, one.machine.types.encode(value))
        assert shown(one) - empty == size, value


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "calls",
    [
        "s.a = 'x' | s.a = 'xyz' | s.a = 'y'; s.b = Color.RED | s.a = [1]; s.a = 'abc' | del s.a",
        "s.a = {1} | s.a.add('a') | s.a.remove(1) | s.a = {1: 'a'} | s.a[2] = s.a[3] = [] | del s.a[2] | del s.a[3]",
        "s.a = [] | s.a += [[1], [2]]; s.a.pop() | s.a[0].append(s.a) | s.b = [s.a[0]]; s.a = 0 | s.b = 0",
        "s.a = Item(1) | s.a.name = 1 << 64 | s.a.name = 2 | s.a.name = s.a.price = 'ab' | s.a.new = 1 | del s.a.name",
        "s.a = [[]] | ring = [s.a[0]]; ring.append(ring); s.b = ring | s.b = 0 | s.b = 'x' * 20 | s.a = 0",
    ],
    ids=["attributes", "keys", "items", "fields", "cycles"],
)
def test_a_call_may_fill_the_quota_to_its_last_byte(calls):
    one, free = Driven(Scripted), Driven(Scripted)
    for code in calls.split(" | "):
        before = shown(free)
        free.call("", "run", code)
        free.restart()
        one.at.max_state_bytes = shown(free) - 1
        if shown(free) > before:
            assert (one.outcome("call", "", "run", code)[0], shown(one)) == ("QuotaExceeded", before), code
            one.at.max_state_bytes += 1
        one.call("", "run", code)
    assert one.machine.state.size.settle() == shown(free)


def test_new_idempotency_key_is_accepted_only_if_the_reachable_state_is_below_the_quota():
    one = Driven(Graph)
    one.call("", "ring", 0, 1_000)
    one.call("", "put", 0, None)
    one.at.max_state_bytes = shown(full := reloaded(one)) + 1
    full.at.max_state_bytes, request = shown(full), {"raftplug.once": ["k", 9, ["put", 0, None]]}
    assert (one.apply(request), full.outcome("apply", request)[0]) == (None, "QuotaExceeded")


@pytest.mark.slow
def test_call_may_fill_the_quota_exactly_by_reusing_the_space_of_a_dropped_cycle():
    free, bound = Driven(Graph), Driven(Graph)
    for each in (free, bound):
        each.call("", "ring", 0, 900)
    free.call("", "put", 0, "x" * 900_000)
    bound.at.max_state_bytes = size = shown(reloaded(free))
    bound.call("", "put", 0, "x" * 900_000)
    assert shown(reloaded(bound)) == size


@pytest.mark.slow
def test_str_subclass_has_the_same_size_as_a_plain_str(tmp_path):
    class Name(str):
        pass

    class Names(raftplug.Replicated):
        types = raftplug.Types(Name)

        @raftplug.replicated
        def keep(self, is_named):
            self.name = (Name if is_named else str)("é" * 100)

    names = Driven(Names, tmp_path)
    names.call("a", "keep", False)
    plain = names.machine.state_sizes()
    names.call("a", "keep", True)
    assert names.machine.state_sizes() == plain
