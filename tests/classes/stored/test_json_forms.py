"""Stored values become JSON without their classes, and lose nothing that a reader needs."""

import enum
import json
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import raftplug
from raftplug import logged
from raftplug.classes.stored.json_forms import HIDDEN, plain_to_json
from raftplug.classes.stored_groups.contents import Contents
from support.carts import Driven


class Color(enum.Enum):
    RED = "r"


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Name(str):
    pass


class Point(NamedTuple):
    x: int
    y: Decimal


@dataclass
class Link:
    next: Any = None


class Login(pydantic.BaseModel, extra="allow"):
    password: pydantic.SecretStr
    since: datetime | None = None
    _tries: int = 3


class Box(raftplug.Replicated):
    types = raftplug.Types(
        Color, Access, Name, Point, Link, Login, raftplug.StoredAs(PurePosixPath, str, PurePosixPath, secret=True)
    )

    def __init__(self):
        self.value = None

    @raftplug.replicated
    def later(self, value):
        logged.call_later(60, self.ring, value, again=value)

    def ring(self, value, again):
        pass


def stored(driven):
    (found,) = Contents(iter(driven.snapshot())).objects()
    return found


def shown(value, secrets=False):
    """Return the JSON data of a value, after a snapshot and a strict JSON text."""
    driven = Driven(Box)
    driven.machine.state.assign({"value": value}, {})
    return json.loads(json.dumps(stored(driven).state(secrets), allow_nan=False))


FORMS = [
    ([None, True, "grün", 0.1, -(2**63), 2**63 - 1], [None, True, "grün", 0.1, -(2**63), 2**63 - 1]),
    ([2**63, -(2**70), 10**5000], [str(2**63), str(-(2**70)), "1" + "0" * 5000]),
    ([float("nan"), float("inf"), float("-inf")], ["NaN", "Infinity", "-Infinity"]),
    (Decimal("12345678901234567890.123456789012345670"), "12345678901234567890.123456789012345670"),
    (b"\0\xff", {"base64": "AP8="}),
    (UUID(int=7), "00000000-0000-0000-0000-000000000007"),
    ([date(2024, 2, 29), time(1, 2, 3)], ["2024-02-29", "01:02:03"]),
    (datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")), "2024-10-27T02:30:00+01:00"),
    ([timedelta(seconds=-1.5), timedelta.max], [-1.5, "86399999999999.999999"]),
    ([(1, 2), {3}, frozenset({4}), deque([5], 2)], [[1, 2], [3], [4], [5]]),
    ([Counter("aa"), OrderedDict(b=1), defaultdict(list, c=[])], [{"a": 2}, {"b": 1}, {"c": []}]),
    ({1: 1, Color.RED: 2, (1, "a"): 3, None: 4}, {"1": 1, "RED": 2, '[1, "a"]': 3, "null": 4}),
    ({1: "number", "1": "text"}, [[1, "number"], ["1", "text"]]),
    ({"~decimal": "only a dict"}, {"~decimal": "only a dict"}),
    ([Color.RED, Access.READ | Access.WRITE], ["RED", 3]),
    ([Name("ann"), Fraction(1, 3), IPv4Address("192.0.2.1")], ["ann", [1, 3], "192.0.2.1"]),
    ([Point(1, Decimal("2.0")), Link(Link())], [{"x": 1, "y": "2.0"}, {"next": {"next": None}}]),
    (
        Login(password="p", since="2024-01-01T00:00:00Z", note="n"),
        {"password": HIDDEN, "since": "2024-01-01T00:00:00+00:00", "note": "n", "_tries": 3},
    ),
]


@pytest.mark.parametrize(("value", "form"), FORMS, ids=range(len(FORMS)))
def test_value_has_the_same_json_form_in_a_snapshot_and_in_a_message(value, form):
    assert shown(value) == {"value": form}
    assert plain_to_json(Box.types.encode(value)) == form


@pytest.mark.slow
@settings(max_examples=25, derandomize=True, deadline=None)
@given(
    st.recursive(
        st.none() | st.text("aü~$\n") | st.integers(-99, 99),
        lambda v: st.lists(v) | st.dictionaries(st.text("aü~$\n"), v),
    )
)
def test_value_that_is_already_json_is_unchanged(value):
    assert shown(value) == {"value": value}


def test_secrets_are_masked_everywhere_unless_requested():
    first, second = pydantic.SecretStr("hush1"), pydantic.SecretStr("hush2")
    value = [Login(password="hush3"), (Link(first),), {first: 1}, {first: 1, second: 2}, PurePosixPath("hush4")]
    assert "hush" not in json.dumps(shown(value))
    assert shown(value)["value"][3] == [[HIDDEN, 1], [HIDDEN, 2]]
    assert all(f"hush{number}" in json.dumps(shown(value, secrets=True)) for number in (1, 2, 3, 4))

    driven = Driven(Box)
    driven.apply({"raftplug.typed": ["later", [Box.types.encode(first)], {}]})
    (timer,) = stored(driven).timers(False, clock_offset_us=0)
    assert (timer["args"], timer["kwargs"]) == ([HIDDEN], {"again": HIDDEN})
    assert timer["due"] == datetime(1970, 1, 1, 0, 1, tzinfo=UTC).isoformat()
    assert stored(driven).timers(True)[0]["args"] == ["hush1"]


def test_a_shared_object_is_written_at_each_place_and_a_cycle_as_a_reference():
    shared, cycle = Link(5), Link()
    cycle.next = [cycle]
    assert shown({"a": shared, "b": shared, "c/d": cycle})["value"] == {
        "a": {"next": 5},
        "b": {"next": 5},
        "c/d": {"next": [{"$ref": "#/value/c~1d"}]},
    }


def followed(root, value):
    """Return the place that a reference names; any other value as it is."""
    if not (isinstance(value, dict) and "$ref" in value):
        return value
    for step in value["$ref"].split("/")[1:]:
        root = root[int(step)] if isinstance(root, list) else root[step.replace("~0", "~")]
    return root


def test_json_stays_small_for_lists_that_share_items_at_every_nesting_level():
    value = ["x" * 64_000]
    for _ in range(60):
        value = [value, value]
    root = shown(value)
    assert len(json.dumps(root)) < 100_000
    value = root["value"]
    for _ in range(60):
        value = followed(root, value[1])
    assert value == ["x" * 64_000]


def test_objects_nested_deeper_than_the_recursion_limit_are_fully_converted_to_json():
    chain = "end"
    for _ in range(2_000):
        chain = Link(chain)
    root = shown(chain)
    value = root["value"]
    for _ in range(2_000):
        value = followed(root, value)["next"]
    assert value == "end"
