"""The classes of libraries, `StoredAs`, and properties."""

import asyncio
import traceback
from concurrent.futures import Future
from dataclasses import dataclass
from datetime import datetime, time
from fractions import Fraction
from functools import cached_property
from ipaddress import IPv4Network, IPv6Address, ip_address, ip_interface, ip_network
from pathlib import PurePosixPath
from random import Random
from typing import get_type_hints
from uuid import UUID, uuid4

import attrs
import pydantic
import pytest
from pydantic import HttpUrl, SecretBytes, SecretStr

import raftplug
from raftplug import StoredAs, Types, errors, logged
from raftplug._machine.adapters import attached
from raftplug.testing import ThreeNodes, emitted
from raftplug.testing.kits.calls import example_call
from raftplug.testing.kits.sources import watched
from raftplug.typed.earlier_types import earlier_types
from raftplug.typed.kinds import is_frozen_attrs
from raftplug.typed.stored import standard
from raftplug.typed.types import Undeclared
from support.carts import Driven


class Email(str):
    def __new__(cls, text):
        made = super().__new__(cls, text.lower())
        made.domain = text.split("@")[1]
        return made

    @cached_property
    def user(self):
        return self.split("@")[0]


@dataclass(frozen=True)
class Unit:
    name: str


@attrs.frozen(cache_hash=True)
class Point:
    x: int = attrs.field(converter=lambda each: each + 1)
    _unit: Unit | None = None

    @cached_property
    def double(self):
        return 2 * self.x


@attrs.frozen(slots=False)
class Route:
    stops: list[Point] = attrs.Factory(list)


class Token(SecretStr):
    pass


class Account(pydantic.BaseModel, frozen=True):
    token: Token


class Times(pydantic.BaseModel):
    at: datetime
    daily: time


@dataclass
class Box:
    value: object


class Shelf(raftplug.Replicated):
    types = Types(
        StoredAs(PurePosixPath, str, PurePosixPath),
        StoredAs(
            range, lambda each: {"ends": [each.start, each.stop]}, lambda it: range(*it["ends"]), examples=[range(2)]
        ),
    )

    def __init__(self):
        self.value, self.box, self.keys, self.members, self.fired = Fraction(1, 2), Box(0), {}, set(), []

    @raftplug.replicated
    def keep(self, value):
        self.value = self.box.value = self.keys[value] = value
        self.members |= {value, frozenset([(value,)])}
        logged.call_later(1, self._fire, value)
        return value

    def _fire(self, value):
        self.fired.append(value)
        logged.emit(value)

    @raftplug.replicated
    def make(self, number: int, use: str = "keep"):
        times = Times(at="2030-01-01T10:00:00+02:00", daily="10:00Z")
        made = [times.at, times.daily, Fraction(1, 3), ip_network("10.0.0.0/8"), HttpUrl("http://a"), SecretStr("s")]
        value = [*made, Email("a@b"), Point(1)][number]
        if use == "keep":
            self.keep(value)
        elif use == "key":
            self.keys[value] = 1
        elif use == "value":
            self.value = [value]
        return value if use == "result" else None

    @raftplug.replicated
    def extend(self, fails: bool):
        self.value = self.value if isinstance(self.value, Route) else Route()
        self.value.stops.append(Point(1))
        if fails:
            raise ValueError

    def look(
        self,
        a: Account,
        b: Email,
        c: Fraction,
        d: IPv4Network,
        e: HttpUrl,
        f: SecretBytes,
        g: range,
        h: Route,
        i: PurePosixPath,
    ):
        return [a, b, c, d, e, f, g, h, i]

    @property
    def places(self):
        return [self.value, self.box.value, *self.keys, *self.keys.values(), *self.fired]

    @property
    def share(self) -> Fraction:
        return Fraction(len(self.keys), 3)


VALUES = [
    Fraction(10**30, 7),
    *map(ip_address, ["10.0.0.1", "::ffff:1.2.3.4", "fe80::1%eth0"]),
    *map(ip_network, ["10.0.0.1/32", "2001:db8::/32"]),
    *map(ip_interface, ["10.0.0.1/8", "fe80::1%eth0/64"]),
    *(HttpUrl("https://bücher.example/a b?c#d"), pydantic.PostgresDsn("postgres://a:b@c,d/e")),
    pydantic.TypeAdapter(pydantic.AnyUrl, config={"url_preserve_empty_path": True}).validate_python("http://a"),
    *(SecretStr("s"), SecretBytes(b"s"), pydantic.Secret[int](1), Account(token="t")),
    *(Email("A@b"), Point(1, Unit("m")), PurePosixPath("/a"), range(3)),
]
TYPES = attached(Shelf()).types


def same(one, other):
    return (type(one), one, repr(one)) == (type(other), other, repr(other))


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_a_value_survives_in_every_place_and_a_restart_changes_no_checksum(value, is_keyed, tmp_path):
    steady, restarted = (Driven(Shelf, tmp_path / name if is_keyed else None) for name in "ab")
    for _ in range(2):
        for each in (steady, restarted):
            assert same(TYPES.decode(each.call("k", "keep", TYPES.encode(value))), value)
        restarted.restart()
    for each in (steady, restarted):
        each.sleep(2)
        assert [same(found, value) for found in each.read("k", "places")] == [True] * 6
        each.machine.store.close()
    assert steady.machine.digest() == restarted.machine.digest()
    shelf = Shelf()
    shelf.keep(value)
    raftplug.testing.advance(shelf, 2)
    assert emitted(shelf) == [value]


@pytest.mark.slow_cases
@pytest.mark.parametrize("number", range(8))
def test_a_value_that_a_method_makes_is_the_same_after_a_snapshot(number):
    driven = Driven(Shelf)
    driven.call("", "make", number)
    before = dict(vars(driven.machine.subject))
    driven.restart()
    assert same(dict(vars(driven.machine.subject)), before)


@pytest.mark.slow_cases
@pytest.mark.parametrize("number", range(8))
def test_a_group_without_seals_refuses_what_release_0_3_0_refused(number):
    driven = Driven(Shelf)
    driven.machine.effects_for(False)
    for use in ["key", "value", "result"][: 2 if number < 2 else 3]:
        assert driven.outcome("call", "", "make", number, use)[0] == "InvalidTransition"
    for value in VALUES:
        assert driven.outcome("call", "", "keep", TYPES.encode(value))[0] == "Undeclared"
    driven.restart()
    assert driven.read("", "places") == [Fraction(1, 2), 0]


def test_a_declared_attrs_class_is_a_plain_class_until_the_group_has_seals():
    driven = Driven(type("Shelf", (Shelf,), {"types": Types(Point)}))
    plain = {"~object": ["Point", {"~extra": {"_attrs_cached_hash": None, "_unit": None, "x": 2}}]}
    driven.machine.effects_for(False)
    assert driven.call("", "make", 7, "result") == plain
    assert "is mutable" in driven.outcome("call", "", "keep", plain)[1]
    driven.call("", "make", 7, "value")
    driven.restart()
    assert driven.read("", "places")[0] == [Point(1)]
    assert driven.call("", "keep", plain) == plain


@pytest.mark.parametrize("declared", [(), (Fraction,)])
def test_a_state_machine_takes_the_classes_only_with_a_new_declaration(declared):
    members = {"types": Types(*declared), "apply_transition": lambda self, each: each}
    machine, plain = attached(type("Echo", (raftplug.StateMachine,), members)()), TYPES.encode(Fraction(1))
    if declared:
        assert machine.apply_transition(plain) == plain
    else:
        with pytest.raises(Undeclared):
            machine.apply_transition(plain)


def test_the_containers_in_a_frozen_attrs_object_are_tracked():
    driven = Driven(Shelf)
    for fails in (False, True, False, True):
        driven.outcome("call", "", "extend", fails)
        driven.restart()
    assert driven.read("", "places")[0] == Route([Point(1)] * 2)


def test_the_form_depends_on_no_cache_hash_order_or_python_version():
    values = [Email("a@b"), Point(1), ip_network("10.0.0.0/8")]
    before = TYPES.encode(values)
    assert (values[0].user, values[1].double, hash(values[1]), values[2].hostmask) and TYPES.encode(values) == before
    assert TYPES.decode(before)[0].domain == "b"
    for make in (SecretStr, lambda each: Account(token=each)):
        assert TYPES.encode({*map(make, "abcdefgh")}) == {"~set": TYPES.encode([*map(make, "abcdefgh")])}
    assert TYPES.encode(IPv6Address("::ffff:1.2.3.4"))["~object"][1] == {"~value": "::ffff:102:304"}


@pytest.mark.slow
def test_no_error_shows_a_secret(tmp_path):
    kind = type("Vault", (Shelf,), {"types": Types(P=StoredAs(complex, str, int, secret=True))})
    driven, hidden = Driven(kind, tmp_path), "zq"
    wrong = {"~object": ["P", {"~secret": hidden}]}
    calls = [["keep", wrong], ["nothing", wrong], ["keep", {"~object": ["P", {"~secret": hidden, "more": 1}]}]]
    for request in (["keep", TYPES.encode(SecretStr(hidden))], *(driven.addressed("k", each) for each in calls)):
        with pytest.raises((ValueError, errors.InvalidTransition)) as caught:
            driven.apply(request)
        assert f"'{hidden[0]}" not in "".join(traceback.format_exception(caught.value))
    driven.machine.store.close()


@pytest.mark.parametrize(
    ("dump", "load"), [(abs, complex), (str, int), (str, str), (int, complex), (iter, complex), (complex, complex)]
)
def test_a_value_that_would_not_come_back_is_refused(dump, load):
    class Numbers(raftplug.Replicated):
        types = Types(StoredAs(complex, dump, load))

        @raftplug.replicated
        def set(self):
            self.value = 1j

    numbers = Numbers()
    with pytest.raises(errors.InvalidTransition):
        numbers.set()
    assert not vars(numbers)


@pytest.mark.parametrize("kind", [int, datetime, list, bytearray, Box, ValueError, "Box"])
def test_only_an_immutable_class_without_a_form_gets_one(kind):
    with pytest.raises(errors.InvalidArgument):
        StoredAs(kind, str, str)


@pytest.mark.slow
def test_code_that_lacks_a_stored_class_does_not_load_the_state():
    driven = Driven(Shelf)
    driven.call("", "keep", TYPES.encode(range(2)))
    with pytest.raises(Undeclared, match="range"):
        driven.restart(type("Shelf", (Shelf,), {"types": Types()}))


def test_example_calls_have_the_annotated_classes():
    machine = attached(Shelf())
    calls = [example_call(machine, Random(seed), writes=False) for seed in range(20)]
    answers = {each[0]: TYPES.decode(machine.query(each)) for each in calls}
    assert [*map(type, answers["look"])] == [*get_type_hints(Shelf.look).values()]
    assert answers["share"] == 0


@attrs.define
class Order:
    _count: int
    id: UUID = attrs.field(init=False, factory=uuid4)


class Shop(raftplug.Replicated):
    def count(self, order: Order):
        return order._count


def test_example_calls_have_attrs_objects_that_are_not_frozen():
    machine = attached(Shop())
    calls, again = ([example_call(machine, Random(seed), writes=False) for seed in range(9)] for _ in range(2))
    assert {type(machine.query(each)) for each in calls} == {int}
    assert calls == again


def test_example_calls_leave_out_attrs_objects_that_no_call_can_carry():
    @attrs.define(unsafe_hash=True, cache_hash=True)
    class Tag:
        name: str

    class Tags(raftplug.Replicated):
        def count(self, tags: set[Tag]):
            return len(tags)

    machine = attached(Tags())
    assert any(machine.query(example_call(machine, Random(seed), writes=False)) for seed in range(9))


def test_the_kit_finds_an_id_that_attrs_calls_for_the_user():
    with watched(found := []):
        attrs.converters.optional(id)(1)
    assert len(found) == 1


def test_the_kit_finds_no_hazard_in_sorting_the_values():
    with watched(found := []):
        TYPES.encode({*VALUES})
    assert not found


@pytest.mark.slow
def test_a_new_group_takes_the_values_and_proxies_read_properties():
    async def read(shelf):
        waited = await raftplug.wait(raftplug.getter(shelf, Shelf.share))
        return {await shelf.share, await shelf(Shelf.share), waited}

    with ThreeNodes(Shelf) as nodes:
        shelf = raftplug.proxy(Shelf, nodes.client)
        share = raftplug.getter(shelf, Shelf.share)
        assert same(shelf.share, Fraction(0))
        with raftplug.mirror(raftplug.getter(shelf, Shelf.places)) as mirror:
            for value in VALUES:
                assert same(shelf.keep(value), value)
                assert same(mirror.refresh().value[0], value)
        assert shelf.share == raftplug.wait(share) == next(raftplug.watch(share)) == Fraction(len(VALUES), 3)
        assert asyncio.run(read(raftplug.async_proxy(Shelf, nodes.client))) == {shelf.share}
        with pytest.raises(errors.InvalidArgument, match="getter"):
            raftplug.wait(shelf.share)
        with pytest.raises(errors.InvalidArgument):
            raftplug.getter(shelf, Shelf.keep)


@pytest.mark.slow
@pytest.mark.parametrize("is_keyed", [False, True])
def test_a_later_version_adds_a_field_and_a_stored_class(is_keyed, tmp_path):
    def version(number, *stored, **fields):
        pair = attrs.make_class("Pair", {"x": attrs.field(), **fields}, frozen=True)
        return pair, type("Shelf", (Shelf,), {"version": number, "types": Types(pair, *stored)})

    old_pair, old = version(1)
    new_pair, new = version(2, StoredAs(PurePosixPath, str, PurePosixPath), y=attrs.field(default=Fraction(1)))
    driven, path = Driven(old, tmp_path if is_keyed else None), TYPES.encode(PurePosixPath("a"))
    driven.call("k", "keep", driven.machine.types.encode(old_pair(1)))
    driven.restart(new)
    assert driven.outcome("call", "k", "keep", path)[0] == "UpgradePending"
    driven.upgrade()
    assert driven.read("k", "places") == [new_pair(1)] * 4
    assert driven.call("k", "keep", path) == path
    driven.machine.store.close()


def test_a_proxy_repeats_a_call_that_came_before_the_first_seal():
    driven = Driven(Shelf)
    driven.machine.effects_for(False)

    class Client:
        read_async = None

        def propose_async(self, request, timeout):
            outcome, future = driven.outcome("apply", request), Future()
            if type(outcome) is tuple:
                future.set_exception(errors.TransitionFailed(*outcome))
            else:
                future.set_result(outcome)
            return future

        def wait_async(self, request, timeout):
            driven.machine.effects_for(True)
            (future := Future()).set_result(driven.machine.query(request))
            return future

    assert raftplug.proxy(Shelf, Client()).keep(Fraction(1, 3)) == Fraction(1, 3)


def test_a_stored_object_is_refused_as_a_key_with_the_remedy_for_its_class():
    def index(self, name):
        self.keys[getattr(self, name)] = 1

    def __init__(self):
        self.keys, self.point, self.plain = {}, Point(1), plain()

    plain = type("Plain", (), {})
    members = {"types": Types(Point, plain), "__init__": __init__, "index": raftplug.replicated(index)}
    driven = Driven(type("Index", (raftplug.Replicated,), members))
    assert "use a copy.copy" in driven.outcome("call", "", "index", "point")[1]
    assert "is mutable" in driven.outcome("call", "", "index", "plain")[1]


def test_a_dataclass_keeps_its_fields_whatever_its_base():
    for base in (SecretStr, Route):
        kind = dataclass(type("Own", (base,), {"__annotations__": {"more": int}, "more": 1}))
        assert not standard(kind) and not is_frozen_attrs(kind)


def test_a_snapshot_takes_a_parsed_time_as_a_key_also_without_seals():
    driven = Driven(Shelf)
    driven.call("", "make", 0)
    members = set(driven.machine.subject.members)
    driven.machine.effects_for(False)
    driven.restart()
    assert driven.machine.subject.members == members


def test_a_declared_class_in_a_wrong_form_is_not_reported_as_undeclared():
    assert earlier_types(TYPES).decode({"~object": ["Box", {"value": 1, "~value": 2}]}) == Box(1)
