"""Tests for corrections, the edits of stored attributes that `raftplug objects set` makes.

A preview converts JSON to the attributes' types.  The logged correction then applies atomically, like a call.
"""

import enum
import json
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address
from typing import Any, Literal, NamedTuple, TypedDict
from unittest.mock import Mock
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field, HttpUrl, SecretStr

import raftplug
from raftplug import errors, logged
from raftplug.classes import calls
from raftplug.classes.corrections.execution import ObjectChanged
from raftplug.classes.stored.json_forms import HIDDEN, plain_to_json
from support.carts import Cart, Cart2, Driven


class Level(enum.Enum):
    BASIC = 1
    GOLD = 2


@dataclass
class Hold:
    amount: Decimal
    tags: set[str] = field(default_factory=set)

    def __post_init__(self):
        if self.amount < 0:
            raise ValueError("a hold cannot be negative")


@dataclass
class CardHold(Hold):
    card: str = ""


@dataclass
class CashHold(Hold):
    card: str = ""


class Point(NamedTuple):
    x: int
    y: float


class Limits(TypedDict):
    daily: Decimal


class Owner(BaseModel):
    age: int = Field(ge=0, alias="Age")
    password: SecretStr
    site: HttpUrl | None = None


class Wallet(raftplug.Replicated):
    types = raftplug.Types(Hold, Level, Point, Owner)
    holds: list[Hold]
    limits: Limits
    mode: Literal["open", "closed"]
    memo: str | Decimal | None
    anything: Any

    def __init__(self):
        self.cents = 0
        self.rate = 0.5
        self.balance = Decimal("1.50")
        self.level = Level.BASIC
        self.holds = [CardHold(Decimal(1), card="visa")]
        self.limits = {"daily": Decimal(1)}
        self.mode = "open"
        self.memo = None
        self.anything = None
        self.closed_on: date | None = None
        self.untold = None
        self.empty = []
        self.by_year = {2029: Decimal(1)}
        self.mixed = {"name": "a", "since": date(2029, 1, 1)}
        self.counts = Counter(tea=1)
        self.groups = defaultdict(list, a=[UUID(int=1)])
        self.recent = deque([1], maxlen=2)
        self.pair = ("a", Decimal(1))
        self.point = Point(1, 2.0)
        self.times = [datetime(2029, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))]
        self.grace = timedelta(days=1)
        self.blob = b"\xff"
        self.huge = 1 << 70
        self.share = Fraction(1, 3)
        self.address = IPv4Address("127.0.0.1")
        self.owner = Owner(Age=30, password="hunter2")
        self.token = SecretStr("swordfish")
        self.note = ""

    @raftplug.replicated
    def add(self, cents):
        self.cents += cents

    @raftplug.replicated
    def close(self):
        logged.delete()

    def get(self, name):
        return getattr(self, name)


@pytest.fixture(params=["single", "keyed"])
def driven(request, tmp_path):
    driven = Driven(Wallet, tmp_path if request.param == "keyed" else None, cache_objects=1)
    driven.call("a", "add", 1)
    return driven


@pytest.fixture
def single():
    return Driven(Wallet)


def preview(driven, attributes, as_is=False, secrets=False):
    text = attributes if isinstance(attributes, str) else json.dumps(attributes)
    return driven.machine.query(driven.addressed("a", {calls.PREVIEW: [text, as_is, secrets]}))


def entry(driven, seen):
    return driven.addressed("a", {calls.CORRECT: {"reason": "why", "revision": seen["revision"], "set": seen["set"]}})


def correct(driven, attributes, as_is=False):
    return driven.apply(entry(driven, preview(driven, attributes, as_is)))


def encoded(driven, name):
    return driven.machine.query(driven.addressed("a", ["get", name]))


CONVERSIONS = [
    ("cents", "5", 5),
    ("rate", "2", 2.0),
    ("balance", '"2.50"', Decimal("2.50")),
    ("balance", "0.12345678901234567890123456789010", Decimal("0.12345678901234567890123456789010")),
    ("level", '"GOLD"', Level.GOLD),
    ("holds", '[{"amount": 2, "tags": ["a"]}]', [Hold(Decimal(2), {"a"})]),
    ("holds", '[{"~object": ["CardHold", {"amount": 2, "tags": [], "card": "a"}]}]', [CardHold(Decimal(2), card="a")]),
    ("limits", '{"daily": 3}', {"daily": Decimal(3)}),
    ("mode", '"closed"', "closed"),
    ("memo", "1.5", Decimal("1.5")),
    ("anything", '{"a": [1.5]}', {"a": [1.5]}),
    ("closed_on", '"2030-01-31"', date(2030, 1, 31)),
    ("by_year", '{"2029": 2, "2030": 3}', {2029: Decimal(2), 2030: Decimal(3)}),
    ("mixed", '{"name": "2030-01-31", "since": "2030-01-31"}', {"name": "2030-01-31", "since": date(2030, 1, 31)}),
    ("counts", '{"7": 2}', Counter({"7": 2})),
    ("groups", f'{{"b": ["{UUID(int=2)}"]}}', defaultdict(list, b=[UUID(int=2)])),
    ("recent", "[2, 3]", deque([2, 3], maxlen=2)),
    ("pair", '["2", "2"]', ("2", Decimal(2))),
    ("point", '{"x": 3, "y": 4}', Point(3, 4.0)),
    ("grace", "0.000001", timedelta(microseconds=1)),
    ("blob", '{"base64": "AA=="}', b"\0"),
    ("huge", f'"{1 << 71}"', 1 << 71),
    ("share", "[2, 3]", Fraction(2, 3)),
    ("address", '"127.0.0.2"', IPv4Address("127.0.0.2")),
    ("token", '"new"', SecretStr("new")),
    ("owner", '{"age": 31, "password": "x", "site": null}', Owner(Age=31, password="x")),
]


@pytest.mark.slow_cases
def test_correction_converts_json_to_the_annotated_or_stored_type(driven):
    for name, text, expected in CONVERSIONS:
        correct(driven, f'{{"{name}": {text}}}')
        assert repr(encoded(driven, name)) == repr(driven.machine.types.encode(expected)), name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('{"cent": 1}', "no attribute 'cent'"),
        ('{"add": 1}', "no attribute 'add'"),
        ('{"cents": "1"}', "cents must be an integer"),
        ('{"cents": 1.0}', "cents must be an integer"),
        ('{"cents": true}', "cents must be an integer"),
        ('{"cents": null}', "cents must be an integer"),
        ('{"cents": 1, "cents": 2}', "given twice"),
        ('{"rate": 1e999}', "must be a float"),
        ('{"balance": "much"}', "must be a Decimal"),
        ('{"level": 2}', 'one of "BASIC", "GOLD"'),
        ('{"mode": "ajar"}', 'one of "open", "closed"'),
        ('{"memo": "1.5"}', "ambiguous"),
        ('{"untold": "2030-01-31"}', "tells the type of untold"),
        ('{"empty": [1]}', r"tells the type of empty\[0\]"),
        ('{"holds": [{"amount": -1, "tags": []}]}', "cannot be negative"),
        ('{"holds": [{"amount": 2, "tags": [], "card": "visa"}, {}]}', "fits CardHold and CashHold"),
        ('{"holds": [{"amount": 1}]}', "lacks its field tags"),
        ('{"point": {"x": 1, "y": 1, "z": 1}}', "no field 'z'"),
        ('{"by_year": {"last": 1}}', "a key of by_year"),
        ('{"recent": [1, 2, 3]}', "at most 2"),
        ('{"times": ["2030-01-31T00:00:00"]}', "with a UTC offset"),
        ('{"grace": 1e999999999}', "timedelta"),
        ('{"address": "nowhere"}', "IPv4Address"),
        ('{"owner": {"age": -1, "password": "x", "site": null}}', "owner.age: Input should be greater"),
        ('{"owner": {"age": 1, "password": "x", "site": "ftp://localhost"}}', "owner.site"),
        (f'{{"owner": {{"age": 1, "password": "{HIDDEN}", "site": null}}}}', "owner.password is a hidden secret"),
        (f'{{"token": "{HIDDEN}"}}', "hidden secret"),
        ('{"note": "\\ud800"}', "note cannot be set"),
        ("[]", "a JSON object"),
        ("{", "not valid JSON"),
        pytest.param('{"anything": ' + "[" * 50 + "]" * 50 + "}", "nested", id="deep"),
        pytest.param("[" * 100_000, "nested", id="deeper"),
    ],
)
def test_correction_preview_rejects_an_invalid_value_with_the_reason(single, text, error):
    with pytest.raises(errors.InvalidArgument, match=error):
        preview(single, text)


def test_correction_preview_does_not_blame_the_value_for_a_memory_error_in_its_constructor(single, monkeypatch):
    monkeypatch.setattr(Hold, "__post_init__", Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        preview(single, {"holds": [{"amount": "2", "tags": [], "card": "visa"}]})


def test_correction_preview_does_not_blame_the_value_for_a_wrapped_memory_error_in_its_load_function():
    def load(text):
        if text == "2j":
            raise ValueError("cannot parse") from MemoryError()
        return complex(text)

    class Signal(raftplug.Replicated):
        types = raftplug.Types(raftplug.StoredAs(complex, str, load))

        def __init__(self):
            self.phase = 1j

    with pytest.raises(ValueError, match=r"^cannot parse$") as raised:
        preview(Driven(Signal), {"phase": "2j"})
    assert type(raised.value.__cause__) is MemoryError


@pytest.mark.slow
def test_correction_with_arbitrary_json_is_rejected_by_the_preview_or_applies_cleanly(single):
    names = [name for name, *_ in CONVERSIONS]
    texts = st.sampled_from(["", "1", "NaN", "amount", "tags", "base64", "daily", "x", "y", "2030-01-31", "~set"])
    texts |= st.sampled_from(["~str", "~float", "~list", "~dict", "~object", "~enum"])
    atoms = st.none() | st.booleans() | st.integers() | st.floats() | texts
    values = st.recursive(atoms, lambda parts: st.lists(parts) | st.dictionaries(texts, parts), max_leaves=5)

    @settings(max_examples=150, derandomize=True, deadline=None, database=None)
    @given(st.sampled_from(names), values, st.booleans())
    def check(name, value, as_is):
        try:
            seen = preview(single, {name: value}, as_is)
        except errors.InvalidArgument:
            return
        single.apply(entry(single, seen))

    check()


def test_correction_with_the_json_of_the_current_state_changes_nothing(driven):
    shown = {name: plain_to_json(encoded(driven, name), secrets=True) for name in vars(Wallet())}
    assert preview(driven, shown)["set"] == {}


def test_correction_keeps_the_time_zone_of_an_unchanged_list_item(single):
    correct(single, {"times": ["2030-01-01T00:00:00+00:00", "2029-01-01T00:00:00+01:00"]})
    assert single.read("a", "get", "times")[1].tzinfo == ZoneInfo("Europe/Paris")


def test_correction_keeps_the_classes_of_list_items_with_identical_json(single):
    item = {"amount": "1", "tags": [], "card": "visa"}
    correct(single, {"holds": [item, {"~object": ["CashHold", item]}]})
    correct(single, {"holds": [{"amount": 2, "tags": []}, item, item]})
    assert [type(hold) for hold in single.read("a", "get", "holds")] == [Hold, CardHold, CashHold]
    with pytest.raises(errors.InvalidArgument, match="ambiguous"):
        preview(single, {"holds": [item]})


def test_correction_with_the_as_is_option_keeps_raw_json_only_where_the_type_is_unknown(single):
    correct(single, {"memo": {"~decimal": "1"}})
    attributes = {"balance": "25.00", "by_year": {"2030": "2"}, "memo": "2", "empty": [{"k": "v", "n": {"~float": 1}}]}
    correct(single, attributes, as_is=True)
    values = [single.read("a", "get", name) for name in attributes]
    assert repr(values) == repr([Decimal("25.00"), {2030: Decimal(2)}, Decimal(2), [{"k": "v", "n": 1.0}]])


@pytest.mark.slow
@pytest.mark.parametrize("as_is", [False, True])
@pytest.mark.parametrize(
    "attributes",
    [
        {"balance": "25,00"},
        {"balance": None},
        {"balance": "NaN"},
        {"cents": {"~int": "25"}},
        {"closed_on": {"~int": 5}},
        {"token": {"~str": HIDDEN}},
    ],
)
def test_correction_rejects_an_invalid_value_without_suggesting_the_as_is_option(single, attributes, as_is):
    with pytest.raises(errors.InvalidArgument) as refusal:
        preview(single, attributes, as_is)
    assert "as_is" not in str(refusal.value)


def test_correction_preview_lists_the_type_changes_caused_by_json_type_tags(single):
    for name, value, expected in [
        ("balance", {"~decimal": "NaN"}, []),
        ("balance", {"~str": "1.50"}, [("balance", "Decimal", "str")]),
        ("balance", {"~decimal": "1.50"}, [("balance", "str", "Decimal")]),
        ("rate", {"~int": 25}, [("rate", "float", "int")]),
        ("note", {"~none": None}, [("note", "str", "None")]),
        ("memo", {"~str": "1.5"}, [("memo", "None", "str")]),
        ("cents", {"~enum": ["Level", "GOLD"]}, [("cents", "int", "Level")]),
        ("blob", {"~object": ["Point", {"x": 1, "y": 1}]}, [("blob", "bytes", "Point")]),
        ("pair", {"~list": [{"~str": "a"}, {"~str": "1"}]}, [("pair", "tuple", "list"), ("pair[1]", "Decimal", "str")]),
        ("pair", ["b", "a", {"~int": 1}], [("pair[2]", "str", "int")]),
        ("pair", ["a"], []),
        ("mixed", {"name": "b", "since": {"~str": "2029-01-01"}}, [("mixed.since", "date", "str")]),
        ("by_year", [[{"~str": "2029"}, "1"]], [('the key of by_year["2029"]', "int", "str")]),
    ]:
        seen = preview(single, {name: value})
        assert [tuple(change.values()) for change in seen["type_changes"]] == expected, name
        single.apply(entry(single, seen))


def test_correction_diff_masks_a_changed_secret_unless_secrets_are_requested(single):
    attributes = {"owner": {"age": 31, "password": "other", "site": None}, "cents": 0}
    assert preview(single, attributes)["differences"] == [
        {"path": "owner.age", "before": "30", "after": "31"},
        {"path": "owner.password", "before": f'"{HIDDEN}"', "after": f'"{HIDDEN}"'},
    ]
    assert preview(single, attributes, secrets=True)["differences"][1]["before"] == '"hunter2"'


def test_correction_raises_object_changed_even_if_the_change_was_reverted(driven):
    seen = preview(driven, {"cents": 100})
    driven.call("a", "add", 1)
    driven.call("a", "add", -1)
    with pytest.raises(ObjectChanged):
        driven.apply(entry(driven, seen))
    assert driven.read("a", "get", "cents") == 1


def test_correction_applies_after_a_restart_and_changes_to_other_objects(tmp_path):
    driven = Driven(Wallet, tmp_path, cache_objects=1)
    driven.call("a", "add", 1)
    seen = preview(driven, {"cents": 100})
    driven.call("b", "add", 1)
    driven.restart()
    driven.apply(entry(driven, seen))
    driven.restart()
    assert driven.read("a", "get", "cents") == 100


def test_correction_of_a_missing_key_fails_and_creates_no_object(tmp_path):
    driven = Driven(Cart, tmp_path)
    driven.read("a", "count", "tea")
    revision_of_new_object = f"1-{driven.machine.state.chain:010x}"
    with pytest.raises(errors.InvalidArgument, match="no object has the key 'a'"):
        preview(driven, {"note": "x"})
    with pytest.raises(ObjectChanged, match="deleted"):
        driven.apply(entry(driven, {"revision": revision_of_new_object, "set": {"note": "x"}}))
    assert list(driven.machine.keys()) == []


def test_correction_wakes_watchers_and_contributes_to_the_change_checksum(driven):
    driven.at.take_touched()
    driven.machine.take_changes()
    assert correct(driven, {"cents": 100}) == driven.at.index
    assert driven.at.take_touched() and driven.machine.take_changes()


def test_correction_over_the_quota_fails_and_changes_nothing(driven):
    driven.at.max_state_bytes = 50_000
    digest = driven.machine.digest()
    with pytest.raises(errors.QuotaExceeded):
        correct(driven, {"cents": 100, "note": "x" * 60_000})
    assert (driven.read("a", "get", "cents"), driven.machine.digest()) == (1, digest)


@pytest.mark.parametrize("wrong", [{"other": 1}, {"level": {"~enum": ["Level", "NONE"]}}])
def test_correction_entry_with_an_unknown_attribute_or_enum_member_changes_nothing(driven, wrong):
    seen = preview(driven, {"cents": 100})
    seen["set"] |= wrong
    with pytest.raises((errors.InvalidArgument, errors.InvalidTransition)):
        driven.apply(entry(driven, seen))
    assert driven.read("a", "get", "cents") == 1


def test_correction_is_rejected_before_protocol_5(driven):
    seen = preview(driven, {"cents": 100})
    driven.machine.effects_for(True, 4)
    with pytest.raises(errors.UpgradePending):
        preview(driven, {"cents": 100})
    with pytest.raises(ValueError, match=calls.UNKNOWN):
        driven.apply(entry(driven, seen))


@pytest.mark.slow
@pytest.mark.parametrize("is_keyed", [False, True])
def test_upgrade_succeeds_after_correcting_the_value_that_made_migrate_fail(tmp_path, is_keyed):
    driven = Driven(Cart, tmp_path if is_keyed else None)
    driven.call("a", "annotate", "bad")
    driven.restart(Cart2)
    assert driven.outcome("upgrade")[0] == "MigrationFailed"
    correct(driven, {"note": "good"})
    driven.upgrade()
    assert driven.read("a", "whole")["note"] == "good"


def test_correction_of_an_object_awaiting_migration_applies_to_its_migrated_state(tmp_path):
    driven = Driven(Cart, tmp_path)
    driven.call("a", "add", "tea", 2)
    before_upgrade = preview(driven, {"note": "x"})
    driven.restart(Cart2)
    driven.upgrade()
    with pytest.raises(ObjectChanged):
        driven.apply(entry(driven, before_upgrade))
    seen = preview(driven, {"total": 3})
    assert seen["differences"] == [{"path": "total", "before": "2", "after": "3"}]
    driven.sleep(60)  # The sweep rewrites the row, which does not change the object's revision.
    driven.apply(entry(driven, seen))
    assert driven.read("a", "whole")["total"] == 3
