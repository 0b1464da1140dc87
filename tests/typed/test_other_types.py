"""Tests for library classes (fractions, ipaddress, pydantic, attrs), `StoredAs` and properties in replicated state.

`effects_for(False)` simulates a group without seals, which still uses the protocol of release 0.3.0.
"""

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
from raftplug.machine.adapters import attached
from raftplug.old_data.earlier_types import earlier_types
from raftplug.testing import ThreeNodes, emitted
from raftplug.testing.kits.calls import example_call
from raftplug.testing.kits.sources import watched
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
def test_library_value_works_as_attribute_key_timer_argument_and_event_across_restarts(value, is_keyed, tmp_path):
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
def test_library_value_created_in_a_replicated_method_survives_a_snapshot(number):
    driven = Driven(Shelf)
    driven.call("", "make", number)
    before = dict(vars(driven.machine.subject))
    driven.restart()
    assert same(dict(vars(driven.machine.subject)), before)


@pytest.mark.slow_cases
@pytest.mark.parametrize("number", range(8))
def test_group_on_the_0_3_0_protocol_rejects_the_types_that_release_rejected(number):
    driven = Driven(Shelf)
    driven.machine.effects_for(False)
    for use in ["key", "value", "result"][: 2 if number < 2 else 3]:
        assert driven.outcome("call", "", "make", number, use)[0] == "InvalidTransition"
    for value in VALUES:
        assert driven.outcome("call", "", "keep", TYPES.encode(value))[0] == "Undeclared"
    driven.restart()
    assert driven.read("", "places") == [Fraction(1, 2), 0]


def test_declared_attrs_class_is_treated_as_a_plain_class_on_the_0_3_0_protocol():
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
def test_state_machine_accepts_fraction_only_if_it_is_explicitly_declared(declared):
    members = {"types": Types(*declared), "apply_transition": lambda self, each: each}
    machine, plain = attached(type("Echo", (raftplug.StateMachine,), members)()), TYPES.encode(Fraction(1))
    if declared:
        assert machine.apply_transition(plain) == plain
    else:
        with pytest.raises(Undeclared):
            machine.apply_transition(plain)


def test_list_in_a_frozen_attrs_object_is_persisted_and_rolled_back_on_failure():
    driven = Driven(Shelf)
    for fails in (False, True, False, True):
        driven.outcome("call", "", "extend", fails)
        driven.restart()
    assert driven.read("", "places")[0] == Route([Point(1)] * 2)


def test_encoding_does_not_depend_on_caches_hash_order_or_the_python_version():
    values = [Email("a@b"), Point(1), ip_network("10.0.0.0/8")]
    before = TYPES.encode(values)
    assert (values[0].user, values[1].double, hash(values[1]), values[2].hostmask) and TYPES.encode(values) == before
    assert TYPES.decode(before)[0].domain == "b"
    for make in (SecretStr, lambda each: Account(token=each)):
        assert TYPES.encode({*map(make, "abcdefgh")}) == {"~set": TYPES.encode([*map(make, "abcdefgh")])}
    assert TYPES.encode(IPv6Address("::ffff:1.2.3.4"))["~object"][1] == {"~value": "::ffff:102:304"}


@pytest.mark.slow
def test_traceback_of_an_invalid_call_does_not_reveal_secret_values(tmp_path):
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
def test_storing_a_value_whose_stored_as_does_not_round_trip_raises_and_rolls_back(dump, load):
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
def test_stored_as_rejects_mutable_classes_exceptions_and_natively_supported_types(kind):
    with pytest.raises(errors.InvalidArgument):
        StoredAs(kind, str, str)


@pytest.mark.slow
def test_loading_a_snapshot_raises_undeclared_if_a_stored_as_was_removed():
    driven = Driven(Shelf)
    driven.call("", "keep", TYPES.encode(range(2)))
    with pytest.raises(Undeclared, match="range"):
        driven.restart(type("Shelf", (Shelf,), {"types": Types()}))


def test_example_call_generates_arguments_of_the_annotated_library_classes():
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


def test_example_call_generates_mutable_attrs_objects_deterministically():
    machine = attached(Shop())
    calls, again = ([example_call(machine, Random(seed), writes=False) for seed in range(9)] for _ in range(2))
    assert {type(machine.query(each)) for each in calls} == {int}
    assert calls == again


def test_example_call_generates_valid_calls_for_a_set_of_mutable_attrs_objects():
    @attrs.define(unsafe_hash=True, cache_hash=True)
    class Tag:
        name: str

    class Tags(raftplug.Replicated):
        def count(self, tags: set[Tag]):
            return len(tags)

    machine = attached(Tags())
    assert any(machine.query(example_call(machine, Random(seed), writes=False)) for seed in range(9))


def test_determinism_check_detects_a_call_to_id_made_through_an_attrs_converter():
    with watched(found := []):
        attrs.converters.optional(id)(1)
    assert len(found) == 1


def test_determinism_check_reports_nothing_when_a_set_of_library_values_is_encoded():
    with watched(found := []):
        TYPES.encode({*VALUES})
    assert not found


@pytest.mark.slow
def test_proxies_pass_library_values_and_read_wait_for_and_watch_properties():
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
def test_class_upgrade_can_add_an_attrs_field_and_a_stored_as_class(is_keyed, tmp_path):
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


def test_proxy_retries_a_call_that_was_rejected_before_the_groups_first_seal():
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


def test_stored_object_used_as_a_dict_key_is_rejected_with_advice_for_its_class():
    def index(self, name):
        self.keys[getattr(self, name)] = 1

    def __init__(self):
        self.keys, self.point, self.plain = {}, Point(1), plain()

    plain = type("Plain", (), {})
    members = {"types": Types(Point, plain), "__init__": __init__, "index": raftplug.replicated(index)}
    driven = Driven(type("Index", (raftplug.Replicated,), members))
    assert "use a copy.copy" in driven.outcome("call", "", "index", "point")[1]
    assert "is mutable" in driven.outcome("call", "", "index", "plain")[1]


def test_dataclass_derived_from_a_secret_or_attrs_class_is_treated_as_a_dataclass():
    for base in (SecretStr, Route):
        kind = dataclass(type("Own", (base,), {"__annotations__": {"more": int}, "more": 1}))
        assert not standard(kind) and not is_frozen_attrs(kind)


def test_snapshot_keeps_a_pydantic_parsed_datetime_in_a_set_on_the_0_3_0_protocol():
    driven = Driven(Shelf)
    driven.call("", "make", 0)
    members = set(driven.machine.subject.members)
    driven.machine.effects_for(False)
    driven.restart()
    assert driven.machine.subject.members == members


def test_earlier_types_decodes_a_declared_dataclass_despite_a_stray_value_key():
    assert earlier_types(TYPES).decode({"~object": ["Box", {"value": 1, "~value": 2}]}) == Box(1)
