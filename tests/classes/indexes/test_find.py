"""The results and errors of `find` and `count`, with the unit-test form of keyed objects."""

import enum
import time
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import pytest

import raftplug
from raftplug import Call, logged, testing
from raftplug.classes import calls
from raftplug.classes.calling.searches import searching
from raftplug.errors import InvalidArgument, QueryFailed, TransitionFailed, Unavailable, UnsafeCode
from support.accounts import Account, all_pages


class Plan(enum.Enum):
    PRO = "pro"


@raftplug.indexed("plan")
class Subscription(Account):
    @property
    def plan(self):
        return Plan.PRO


def accounts_with(**values):
    accounts = testing.objects(Account)
    for key, value in values.items():
        accounts[key].set(value)
    return accounts


def machine_of(accounts):
    accounts.count("value")  # Waits for the build.
    return accounts._calls.route.target.machine


@pytest.mark.parametrize(
    ("bounds", "keys"),
    [
        ({}, "dbcae"),
        ({"equals": 2}, "bc"),
        ({"equals": "2"}, ""),
        ({"at_least": 2}, "bcae"),
        ({"above": 2}, "ae"),
        ({"at_most": 2}, "dbc"),
        ({"below": 2}, "d"),
        ({"above": -1, "below": 7}, "bca"),
        ({"above": 7, "below": 2}, ""),
    ],
)
@pytest.mark.parametrize("limit", [1, 2, 1_000])
def test_find_sorts_matching_keys_by_value_and_then_by_key(bounds, keys, limit):
    accounts = accounts_with(a=Decimal("2.5"), c=2.0, b=2, d=-1, e=7, f=None)
    assert all_pages(accounts, "value", **bounds, limit=limit) == [*keys]
    assert all_pages(accounts, "value", **bounds, limit=limit, descending=True) == [*keys][::-1]
    assert accounts.count("value", **bounds) == len(keys)


def test_last_page_has_no_next_even_if_it_is_full():
    accounts = accounts_with(a=1, b=2)
    assert accounts.find("value", limit=2).next is None
    assert accounts.count() == 2


def test_object_with_several_matching_elements_is_listed_once():
    accounts = testing.objects(Account)
    accounts["a"].tag(["eu", "eu-west", "vip", "eu", None])
    accounts["b"].tag(["eu-north"])
    assert all_pages(accounts, "tags", prefix="eu", limit=1) == ["a", "b"]
    assert (accounts.find("tags", above="eu"), accounts.count("tags")) == (["b", "a"], 2)
    accounts["a"].tag(["eu-west", "vip"])
    assert (accounts.find("tags"), accounts.find("tags", "eu")) == (["b", "a"], [])


def test_find_follows_deletions_and_ignores_failed_calls():
    accounts = accounts_with(a=1, b=2)
    assert accounts.find("double", 2) == ["a"]
    with pytest.raises(TransitionFailed, match="refused"):
        accounts.atomically(Call.delete("a"), Call("c", Account.set, 3), Call("b", Account.set, 9, True))
    assert accounts.find("double", below=9) == ["a", "b"]
    del accounts["a"]
    assert accounts.find("value") == ["b"]


def test_bound_may_be_of_a_class_that_the_objects_do_not_declare():
    assert accounts_with(a="pro", b=("pro", 1)).find("value", Plan.PRO) == ["a"]
    assert accounts_with(a=("p", 1), b=("pro", 1)).find("value", prefix=(Plan.PRO,)) == ["b"]


@pytest.mark.parametrize("bound", [{"below": 5}, {"prefix": "x"}])
def test_range_over_mixed_types_raises_but_equality_works(bound):
    accounts = accounts_with(a=1, b="x")
    with pytest.raises(InvalidArgument, match=r"value of the object '[ab]' cannot be compared"):
        accounts.find("value", **bound)
    assert accounts.find("value", 1) == ["a"]


@pytest.mark.parametrize(
    ("index", "value", "cause"),
    [
        ("value", float("nan"), "NaN"),
        ("value", {"a": 1}, "dict cannot be indexed"),
        ("value", "x" * 2_001, "2,001 bytes, and the limit is 2,000"),
        ("value", [0] * 10_001, "limit is 10,000"),
        ("double", "poison", "LookupError: no double"),
    ],
    ids=lambda each: str(each)[:10],
)
def test_search_names_an_object_that_cannot_be_indexed_unless_it_may_skip_it(index, value, cause):
    accounts = accounts_with(good=1, bad=value)
    with pytest.raises(QueryFailed, match=f"{index} of the object 'bad' cannot be indexed: .*{cause}"):
        accounts.count(index)
    assert (accounts.find(index, skip_failed=True), accounts.find("tags")) == (["good"], [])
    accounts["bad"].set(2)
    assert accounts.find(index) == ["good", "bad"]


@pytest.mark.parametrize("name", ["now", "time", "random", "uuid4"])
def test_search_fails_if_the_property_uses_the_time_or_chance(name):
    function = getattr(logged, name)

    @raftplug.indexed("changing")
    class Changing(Account):
        @property
        @raftplug.unchecked
        def changing(self):
            return str(function())

    objects = testing.objects(Changing)
    objects["a"].set(1)
    with pytest.raises(QueryFailed, match="must not depend on the time or on chance"):
        objects.find("changing")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"index": "valeu"}, "no index 'valeu', only double, tags, value"),
        ({"index": 1}, "the name of an index"),
        ({"equals": None}, "None is not indexed"),
        ({"below": float("nan")}, "NaN"),
        ({"equals": [1]}, "one element at a time"),
        ({"prefix": 1}, "a prefix is"),
        ({"above": 1, "below": "a"}, "cannot be compared with the other bound"),
        ({"limit": 0}, "limit"),
        ({"limit": 1_001}, "limit"),
        ({"after": "a"}, "after must be"),
        ({"after": 1}, "after must be"),
        ({"after": "value:00"}, "after must be"),
        ({"after": "tags:ff"}, "after must be"),
        ({"descending": "no"}, "True or False"),
    ],
)
def test_find_raises_invalid_argument(arguments, message):
    with pytest.raises(InvalidArgument, match=message):
        accounts_with(a=1).find(**{"index": "value"} | arguments)


def test_indexed_refuses_what_cannot_be_an_index():
    class Mistaken(raftplug.Replicated):
        @property
        def age(self):
            return time.time()

        def total(self):
            return 1

    with pytest.raises(InvalidArgument, match="no indexes"):
        testing.objects(Mistaken).find("age")
    for name in (Mistaken, "_private", "a b"):
        with pytest.raises(InvalidArgument, match="expected public names"):
            raftplug.indexed(name)
    with pytest.raises(InvalidArgument, match="at least one name"):
        raftplug.indexed()
    with pytest.raises(InvalidArgument, match="subclass of raftplug"):
        raftplug.indexed("a")(dict)
    with pytest.raises(InvalidArgument, match="make it a property"):
        raftplug.indexed("total")(Mistaken)
    with pytest.raises(InvalidArgument, match="the limit is 32"):
        raftplug.indexed(*(f"a{n}" for n in range(33)))(Mistaken)
    with pytest.raises(InvalidArgument, match="no attribute totl to index"):
        testing.objects(raftplug.indexed("totl")(Mistaken))
    with pytest.raises(UnsafeCode, match="time"):
        raftplug.indexed("age")(Mistaken)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("007", "007"),
        ("x" * 2_000, "x" * 2_000),
        (7, "7"),
        (0.1, "0.1"),
        (Decimal("0.1"), "0.10"),
        (True, "true"),
        (b"\1", "01"),
        (date(2030, 1, 2), "2030-01-02"),
        (datetime(2030, 1, 2, 3), "2030-01-02T03:00"),
        (timedelta(minutes=1), "60"),
        (UUID(int=1), str(UUID(int=1))),
        ([None, 7], "7"),
    ],
    ids=lambda each: str(each)[:20],
)
def test_text_from_a_command_line_is_read_as_the_type_that_the_index_holds(value, text):
    search = {calls.FIND: {"index": "value", "equals": text, "as_text": True}}
    assert machine_of(accounts_with(a=value)).query(search) == [["a"], None]


@pytest.mark.parametrize(
    ("values", "message"), [((1, 2), "unlike 'x'"), ((1, "x"), "several types"), (((1,), (2,)), "type tuple")]
)
def test_text_that_has_no_single_meaning_in_an_index_is_refused(values, message):
    machine = machine_of(accounts_with(a=values[0], b=values[1]))
    assert machine.query({calls.FIND: {"index": "value", "as_text": True}}) == [["a", "b"], None]
    with pytest.raises(InvalidArgument, match=message):
        machine.query({calls.FIND: {"index": "value", "equals": "x", "as_text": True}})


def found_by_text(objects, index="value", **conditions):
    return machine_of(objects).query({calls.FIND: {"index": index, "as_text": True, **conditions}})[0]


def test_text_finds_a_float_among_decimals_and_a_decimal_among_floats():
    accounts = accounts_with(a=0, b=0.07, c=Decimal("0.1"), d=2**53, e=2**53 + 1, f=1e30)
    texts = ("0.07", "0.1", str(2**53 + 1), "0.2")
    assert [found_by_text(accounts, equals=text) for text in texts] == [["b"], ["c"], ["e"], []]
    accounts["f"].set(2**60)
    assert found_by_text(accounts, at_most="0.07") == ["a", "b"]
    accounts["f"].set(0.1)
    with pytest.raises(InvalidArgument, match="both as a float and as a Decimal"):
        found_by_text(accounts, equals="0.1")


def test_text_must_be_the_name_or_the_value_of_an_indexed_enums_member():
    objects = testing.objects(Subscription)
    objects["a"].set(1)
    assert [found_by_text(objects, "plan", equals=text) for text in ("PRO", "pro")] == [["a"], ["a"]]
    assert found_by_text(objects, "plan", above="p") == ["a"]
    with pytest.raises(InvalidArgument, match="'Pro' is no member of Plan"):
        found_by_text(objects, "plan", equals="Pro")


def test_time_without_a_zone_is_refused_as_a_bound_or_as_text_if_the_index_has_zones():
    accounts = accounts_with(a=datetime(2030, 1, 2, tzinfo=UTC))
    message = "cannot be compared with a datetime without a time zone: it is a datetime with a time zone"
    with pytest.raises(InvalidArgument, match=message):
        accounts.find("value", below=datetime(2030, 1, 2))
    with pytest.raises(InvalidArgument, match=message):
        found_by_text(accounts, equals="2030-01-02T00:00")
    assert found_by_text(accounts, equals="2030-01-02T00:00Z") == ["a"]


def test_search_waits_for_nodes_of_an_earlier_release_and_then_names_the_cause():
    def refuse(*_):
        raise QueryFailed("ValueError", "this group has one Account per key: use raftplug.objects, or send ...")

    seconds = iter([1, 1, 0, 0])
    steps = searching({}, refuse, lambda *_: iter(["pause"]), lambda: next(seconds))
    assert next(steps) == "pause"
    with pytest.raises(Unavailable, match=r"searches work once every member runs raftplug 0\.10"):
        next(steps)
