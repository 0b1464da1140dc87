"""Stored values survive a snapshot with their identity, and loading them does not rerun their classes' hooks."""

import ast
import enum
import gc
import os
import subprocess
import sys
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from functools import partial
from random import Random

import pydantic
import pytest

import raftplug
from raftplug import errors
from raftplug.classes.definition import definition_of
from raftplug.classes.names import frozen_constants
from raftplug.classes.tracking.sharing import containers_in
from raftplug.machine.adapters import driven
from support.plain_classes import restored, snapshot_of
from support.statements import VALUES, Tracked, played, state, statement

ODD = [
    *("list.append(s.items, VALUE)", "dict.__setitem__(s.table, 'raw', (VALUE, {0: 1}))", "s.value = s.items[-1]"),
    *("object.__setattr__(s.item, 'parts', VALUE)", "s.model.__dict__['parts'] = [VALUE]", "del s.item.price"),
    *("deque.append(s.queue, Point(1, VALUE))", "s.items[-1].append(VALUE)", "s.other = s.value = Point(2, VALUE)"),
    *("r = isinstance(s.value, Point) and s.value is s.other", "s.large[(frozenset('abcd'),)] = 1"),
    "s.value = [list(key[0]) for key in s.large if key == (frozenset('abcd'),)]",
]
REPLAY = """
import ast, sys
from support.statements import played
print(ascii([played(*each) for each in ast.literal_eval(sys.stdin.read())]))
"""


@pytest.mark.slow
def test_new_process_restored_from_a_snapshot_gives_the_same_results_as_the_original():
    cases, expected = [], []
    for random in map(Random, range(40)):
        odd = [random.choice(ODD).replace("VALUE", random.choice(VALUES)) for _ in range(20)]
        codes = [code for each in odd for code in (each, statement(random))]
        cases.append((codes[20:], played(codes[:20])[1]))
        shown, snapshot = played(codes)
        expected.append((shown[20:], snapshot))
    environment = {**os.environ, "PYTHONHASHSEED": "7", "PYTHONPATH": os.pathsep.join(sys.path)}
    output = subprocess.check_output([sys.executable, "-c", REPLAY], input=ascii(cases), text=True, env=environment)
    for seed, found in enumerate(ast.literal_eval(output)):
        assert found == expected[seed], seed


@pytest.mark.parametrize("value", ["object()", "print", "bytearray(1)", "{Plain([]): 1}", "defaultdict(lambda: 1)"])
def test_snapshot_fails_on_an_unstorable_value_inserted_by_heapq(value):
    subject = Tracked()
    subject.run(f"heapq.heappush(s.heap, (1, {value}))")
    with pytest.raises(errors.InvalidTransition):
        snapshot_of(subject)


def test_snapshot_in_progress_fails_instead_of_including_later_changes_to_heapq_items(caplog):
    subject = Tracked()
    parts = driven(subject).stream_snapshot(1, 1)
    subject.run("heapq.heappush(s.heap, {'tries': 0})")
    assert restored(Tracked, b"".join(parts)).heap == []
    parts = driven(subject).stream_snapshot(1, 1)
    subject.run("s.heap[0]['tries'] += 1")
    with pytest.raises(errors.InvalidTransition, match="may have changed"):
        list(parts)
    parts = driven(subject).stream_snapshot(1, 1)
    subject.run("s.heap[0]['tries'] += 1")
    assert restored(Tracked, b"".join(parts)).heap == [{"tries": 1}] and "raftplug.heaps" in caplog.text


def holder(make, *kinds):
    class Holder(raftplug.Replicated):
        types = raftplug.Types(*kinds)

        def __init__(self):
            self.value = self.other = None

        @raftplug.replicated
        @raftplug.unchecked
        def store(self):
            self.value = make(self)

        @raftplug.replicated
        def share(self):
            self.other = [self.value]

    return Holder()


def reloaded(subject):
    return restored(type(subject), snapshot_of(subject))


@pytest.mark.parametrize("wrap", [lambda each: each, lambda each: [{"a": (each,)}]])
def test_storing_an_undeclared_replicated_object_is_rejected(wrap):
    subject = holder(lambda _: wrap(Tracked()))
    with pytest.raises(errors.InvalidTransition, match="Tracked is Replicated"):
        subject.store()
    assert subject.value is None


@dataclass(frozen=True, eq=False)
class Token:
    parts: object = ()


NOBODY, TOKENS = Token(), {"all": Token()}


@pytest.mark.parametrize("parts", [(), [], frozenset("a"), (Token([]),)], ids=repr)
def test_frozen_object_keeps_its_identity_across_calls_and_snapshots(parts):
    subject = holder(lambda _: Token(parts), Token)
    subject.store()
    subject.share()
    assert all(each.other[0] is each.value for each in (subject, reloaded(subject)))


def test_stored_frozen_module_constant_keeps_its_identity_after_a_snapshot():
    subject = holder(lambda _: [NOBODY, TOKENS["all"], Token()], Token)
    subject.store()
    for each in (subject, reloaded(subject)):
        assert each.value[:2] == [NOBODY, TOKENS["all"]] and len(set(each.value)) == 3


def test_enum_member_created_by_the_missing_hook_survives_a_snapshot():
    class Code(enum.Enum):
        OK = 0

        @classmethod
        def _missing_(cls, value):
            member = object.__new__(cls)
            member._name_, member._value_ = f"CODE_{value}", value
            return cls._value2member_map_.setdefault(value, member)

    subject = holder(lambda _: Code(7), Code)
    subject.store()
    assert reloaded(subject).value is Code(7)


def test_each_defaultdict_is_loaded_with_its_own_factory():
    counter = make_dataclass("Counter", [])

    class Limits(raftplug.Replicated):
        def __init__(self):
            self.low, self.high = (defaultdict(lambda limit=limit: limit) for limit in (1, 2))
            self.bound, self.own = defaultdict({"a": 3}.copy), defaultdict(counter)
            self.partial = defaultdict(partial(lambda number: number, 4))

    loaded = reloaded(reloaded(Limits()))
    assert [each["x"] for each in vars(loaded).values()] == [1, 2, {"a": 3}, counter(), 4]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["eq", "slots", "frozen", "model"])
def test_storing_and_loading_an_object_runs_none_of_its_hooks(form):
    ran = []

    @raftplug.unchecked
    def note(what):
        ran.append(what)

    class Hooks:
        __slots__ = ()

        def __init_subclass__(cls):
            note("subclass")

        def __new__(cls):
            note("new")
            return super().__new__(cls)

        def __post_init__(self, *context):
            note("init")

        def __setattr__(self, name, value):
            note("set")
            super().__setattr__(name, value)

        def __del__(self):
            note("del")

    if form == "model":

        class Hooked(Hooks, pydantic.BaseModel):
            parts: list = []
            model_post_init = Hooks.__post_init__

        kind = Hooked
    else:
        kind = make_dataclass("Hooked", [("parts", list, field(default_factory=list))], bases=(Hooks,), **{form: True})
    subject = holder(lambda _: (kind(), ran.clear())[0], kind)
    subject.store()
    subject.share()
    loaded = reloaded(subject)
    gc.collect()
    assert ran == [] and loaded.value.parts == []


def test_a_descriptor_that_writes_to_the_dict_of_a_stored_object_is_tracked():
    class Doubled:
        def __set__(self, instance, value):
            instance.__dict__["size"] = 2 * value

    class Box:
        size = Doubled()

        def __init__(self):
            self.size = 1

    def grow(subject):
        box = subject.value or Box()
        box.size += 1
        assert box.size < 20
        return box

    subject = holder(grow, Box)
    subject.store()
    subject.store()
    with pytest.raises(AssertionError):
        subject.store()
    assert subject.value.size == reloaded(subject).value.size == 14


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("one", "other", "effects"),
    [
        ("s.items.insert(0, 1); s.items.insert(0, 2)", "s.items.insert(0, 2); s.items.insert(0, 1)", 2643029434),
        ("s.queue.popleft()", "s.queue.popleft(); s.queue.popleft()", 365829369),
        ("s.value = [1]", "s.value = {1}", 3263519863),
        ("s.value = deque([], 1)", "s.value = deque([], 2)", 2087671927),
        ("s.value = Plain(1)", "s.value = {'parts': 1}", 3720237114),
        ("s.heap[0].append(1)", "s.heap[1].append(1)", 599596932),
        ("s.sorted[0]['a'] = 1", "s.sorted[1]['a'] = 1", 2728754326),
        ("s.value = s.heap[0]", "s.value = s.heap[1]", 1056306251),
        ("s.value = s.heap[0], s.heap[1]", "s.value = s.heap[1], s.heap[0]", 1780871094),
    ],
)
def test_change_checksum_distinguishes_writes_that_collide_under_the_older_checksum(one, other, effects):
    first = Tracked()
    driven(first).effects_for(True)
    first.run("s.heap.insert(0, []); s.sorted.insert(0, {}); s.sorted.insert(0, {})")
    first.run("s.heap.insert(0, [])")
    driven(first).take_effects(), driven(first).take_changes()
    subjects = first, reloaded(first), reloaded(first)
    for subject, code in zip(subjects, (one, one, other), strict=True):
        driven(subject).effects_for(True)
        if subject is not first:
            subject.run(""), subject.run("")  # Advance to the same log index.
        subject.run(code)
    changes = [driven(each).take_changes() for each in subjects]
    assert state(subjects[0]) != state(subjects[2]) and changes[0] == changes[1] != changes[2]
    assert [driven(each).take_effects() for each in subjects] == [effects] * 3


def test_a_mutable_object_in_the_class_body_is_refused_unless_it_is_a_constant():
    row = make_dataclass("Row", [])
    with pytest.raises(errors.InvalidArgument, match=r"Shop\.totals is not part of the state"):
        type("Shop", (raftplug.Replicated,), {"types": raftplug.Types(row), "EMPTY": row(), "totals": row()})()


def test_concurrent_first_use_of_a_class_and_its_types_is_thread_safe():
    def use(kind, types):
        barrier.wait()
        return list(definition_of(kind).writes), list(types.known())

    barrier, interval = threading.Barrier(6), sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(6) as pool:
            for _ in range(20):
                kind = type("Cart", (raftplug.Replicated,), {"add": raftplug.replicated(lambda self: None)})
                types = raftplug.Types(make_dataclass("Row", [("token", Token)]))
                assert list(pool.map(use, [kind] * 6, [types] * 6)) == [(["add"], ["Row", "Token"])] * 6
    finally:
        sys.setswitchinterval(interval)


def test_list_of_known_types_is_complete_while_another_thread_resolves_classes():
    class Interrupted(dict):
        def copy(self):
            if others:
                others.pop()()
            return dict(self)

    types = raftplug.Types(make_dataclass("Row", [("token", Token)]))
    types._classes = Interrupted(types._classes)
    others = [types.classes]
    assert list(types.known()) == ["Row", "Token"] and not others


@pytest.mark.parametrize("factory", [lambda start: partial(dict, a=[start]), lambda start: [start].copy])
def test_defaultdict_factory_can_be_snapshotted_only_if_it_equals_the_factory_from_init(factory):
    class Counts(raftplug.Replicated):
        def __init__(self):
            self.reset(int)

        def reset(self, start):
            inner = factory(start)
            self.counts = defaultdict(lambda: inner())

        @raftplug.replicated
        def change(self, is_same):
            self.reset(int if is_same else str)

    (counts := Counts()).change(True)
    assert restored(Counts, snapshot_of(counts)).counts.default_factory() == factory(int)()
    counts.change(False)
    with pytest.raises(errors.InvalidTransition, match="an equal factory"):
        snapshot_of(counts)


@pytest.mark.parametrize("edited", [Decimal("1.0"), Decimal("1.00"), 1, 2], ids=repr)
def test_stored_constant_keeps_its_value_when_the_constant_is_edited_in_the_code(edited):
    def shop(amount):
        price = make_dataclass("Price", ["amount"], frozen=True)

        class Shop(raftplug.Replicated):
            types, PRICES = raftplug.Types(price), {"a": price(amount)}

            def __init__(self):
                self.price = self.PRICES["a"]

        return Shop

    made = restored(shop(edited), snapshot_of(shop(Decimal("1.0"))()))
    assert str(made.price.amount) == "1.0" and (made.price is made.PRICES["a"]) == (str(edited) == "1.0")


@pytest.mark.skipif(not hasattr(pydantic.Field(), "default_factory_takes_validated_data"), reason="an earlier pydantic")
def test_a_model_may_compute_a_default_from_its_other_fields():
    class User(pydantic.BaseModel):
        email: str
        name: str = pydantic.Field(default_factory=lambda data: data["email"])

    class Users(raftplug.Replicated):
        @raftplug.replicated
        def add(self, email):
            self.last = User(email=email)

    (users := Users()).add("a")
    assert restored(Users, snapshot_of(users)).last.name == "a"


def test_deleted_field_stays_deleted_after_a_rolled_back_assignment_and_a_snapshot():
    (subject := Tracked()).run("del s.slotted.count, s.item.parts")
    with pytest.raises(ZeroDivisionError):
        subject.run("s.slotted.count = s.item.parts = 1; 1 / 0")
    made = restored(Tracked, snapshot_of(subject))
    assert not hasattr(made.slotted, "count") and not hasattr(made.item, "parts")


def test_search_for_containers_visits_a_shared_container_only_once():
    data = []
    for _ in range(100):
        data = [data, data]
    assert len(containers_in(data)) == 101


@pytest.mark.parametrize(("items", "is_found"), [(1_000, True), (1_001, False)])
def test_search_for_frozen_constants_skips_containers_of_over_1000_items(items, is_found):
    kind = make_dataclass("Unit", [], frozen=True)
    machine = type("Machine", (), {"UNITS": [kind(), *range(items - 1)]})
    assert ("Machine.UNITS[0]" in frozen_constants(machine, raftplug.Types(kind))) == is_found


def test_defaultdict_factories_that_share_a_code_object_stay_distinct_after_a_snapshot():
    def constant(value):
        return lambda: value

    class Tables(raftplug.Replicated):
        def __init__(self):
            self.one, self.two = defaultdict(constant(1)), defaultdict(constant(2))

        @raftplug.replicated
        def add(self):
            self.lists = defaultdict(list)

    (tables := Tables()).add()
    copy = restored(Tables, snapshot_of(tables))
    assert (copy.one[0], copy.two[0], copy.lists[0]) == (1, 2, [])
