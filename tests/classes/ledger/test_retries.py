"""Tests for retrying a call with its idempotency key after a code change on the nodes, the callers or both."""

import sys
import types
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal

import pytest

import raftplug
from raftplug import errors
from raftplug.classes import calls
from raftplug.classes.ledger.request_fingerprints import fingerprints_of
from raftplug.testing import VirtualCluster
from support.carts import Driven

SOURCE = """
import enum, uuid
from dataclasses import dataclass, field
import pydantic, raftplug

@dataclass
class Payment:
    amount: int
    currency: str = "eur"
    # field

class Patch(pydantic.BaseModel):
    name: str | None = None
    # attribute

class Mood(enum.Enum):
    GOOD = 1

@dataclass(slots=True)
class Slip:
    count: int
    mood: Mood

class App(raftplug.Replicated):
    count = 0

    @raftplug.replicated
    def pay(self, what: list[Payment] | Patch, fee=1, note=""):
        self.count += 1
        return Slip(self.count, Mood.GOOD)

    @raftplug.replicated
    def divide(self, by):
        if by < 0:
            raise ValueError(self.count)
        return 6 // by
"""
EDITS = {
    "new field": ("# field", "memo: str = ''"),
    "new factory": ("# field", "tags: list = field(default_factory=list)"),
    "new id": ("# field", "id: uuid.UUID = field(default_factory=raftplug.logged.uuid4)"),
    "new attribute": ("# attribute", "age: int = 0"),
    "default of a field": ('"eur"', '"usd"'),
    "order of fields": ('amount: int\n    currency: str = "eur"', 'currency: str = "eur"\n    amount: int = 0'),
    "new parameter": ("fee=1", "urgent=False, fee=1"),
    "default of a parameter": ("fee=1", "fee=2"),
    "order of parameters": ('fee=1, note=""', '*, note="", fee=1'),
    "renamed parameter": ("what:", "subject:"),
}


@pytest.fixture
def edition(monkeypatch):
    def make(old="", new=""):
        module = types.ModuleType("app")
        monkeypatch.setitem(sys.modules, "app", module)
        exec(SOURCE.replace(old, new), vars(module))  # noqa: S102
        module.App()  # Its annotations are resolved now.
        return module

    return make


def payments(app, amount=5, **fields):
    return [app.Payment(amount=amount, **fields), app.Payment(amount=6, currency="chf")]


def send(node, app, key, *args, is_marked=True, **kwargs):
    group = raftplug.proxy(app.App, raftplug.Client.__new__(raftplug.Client))._calls
    request = group.request("pay", args, kwargs)
    marks = {calls.MARKS: fingerprints_of(request, group.definition)} if is_marked else {}
    outcome = node.outcome("apply", {calls.ONCE: [key, 60, request], **marks})
    return outcome[0] if type(outcome) is tuple else outcome["~object"][1]["count"]


@pytest.mark.slow_cases
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("edited", ["nodes", "callers", "both", "first caller"])
def test_after_an_edit_an_identical_retry_gets_the_first_result_and_other_calls_conflict(edition, edit, edited):
    old, new = edition(), edition(*EDITS[edit])
    first, again = {"nodes": (old, old), "first caller": (new, old)}.get(edited, (old, new))
    node = Driven(first.App)
    assert [send(node, first, "a", payments(first), note="x"), send(node, first, "b", first.Patch())] == [1, 2]
    if edited in ("nodes", "both"):
        node.restart(old.App if edit == "new id" else new.App)  # On nodes, that field needs a migration.
    assert [send(node, again, "a", payments(again), note="x"), send(node, again, "b", again.Patch())] == [1, 2]
    others = [
        send(node, again, "a", payments(again, 6), note="x"),
        send(node, again, "a", payments(again, currency="gbp"), note="x"),
        send(node, again, "a", payments(again)[::-1], note="x"),
        send(node, again, "a", payments(again), note="x", fee=3),
        send(node, again, "a", payments(again)),
        send(node, again, "b", again.Patch(name=None)),
    ]
    assert set(others) == {"IdempotencyConflict"}


@pytest.mark.slow_cases
@pytest.mark.parametrize("protocol", [3, 4])
@pytest.mark.parametrize("edit", ["new field", "new factory", "new attribute", "order of fields"])
def test_idempotent_retry_in_the_format_of_release_0_4_still_matches_after_a_class_edit(edition, edit, protocol):
    old, new = edition(), edition(*EDITS[edit])
    node = Driven(old.App)
    node.machine.effects_for(True, protocol)
    for key, what in ("a", payments(old)), ("b", old.Patch(name="x")):
        send(node, old, key, what, is_marked=False)
    node.restart(new.App)
    again = ("a", payments(new)), ("b", new.Patch(name="x")), ("a", payments(new, 7))
    assert [send(node, new, *each, is_marked=False) for each in again] == [1, 2, "IdempotencyConflict"]


def test_retry_that_sets_a_newly_added_field_raises_idempotency_conflict(edition):
    old, new, wider = edition(), edition(*EDITS["new field"]), edition('note=""', 'note="", more=0')
    node = Driven(old.App)
    send(node, old, "a", payments(old))
    assert send(node, new, "a", payments(new, memo="x")) == "IdempotencyConflict"
    assert send(node, wider, "b", [], more=1) == "TypeError"
    node.restart(wider.App)
    assert send(node, wider, "b", [], more=1) == 2


@pytest.mark.slow
def test_cached_result_is_readable_after_its_classes_are_renamed_or_edited(edition):
    old = edition()
    edits = ("Slip", "Bill"), ("GOOD", "FINE"), ("mood: Mood", "feeling: Mood"), ("    mood: Mood\n", "")
    with VirtualCluster(old.App) as cluster:
        apps = [old, *(edition(*each) for each in edits)]
        slips = [raftplug.idempotent(raftplug.proxy(each.App, cluster.client), "k").pay([]) for each in apps]
    assert [each.count for each in slips] == [1] * 5
    assert (slips[1].mood.name, slips[2].mood, slips[3].mood.name, type(slips[4])) == ("GOOD",) * 3 + (apps[4].Slip,)


@pytest.mark.slow_cases
@pytest.mark.parametrize("keep_bugs", [True, False])
def test_idempotent_with_keep_bugs_false_caches_only_deliberately_raised_exceptions(edition, keep_bugs):
    app = edition()
    with VirtualCluster(app.App) as cluster:
        proxy = raftplug.proxy(app.App, cluster.client)
        with pytest.raises(errors.TransitionFailed, match="ZeroDivisionError"):
            raftplug.idempotent(proxy, "bug", keep_bugs=keep_bugs).divide(0)
        with pytest.raises(errors.TransitionFailed) as caught:
            raftplug.idempotent(proxy, "bug", keep_bugs=keep_bugs).divide(0)
        assert (caught.value.place is None) == keep_bugs  # A cached failure has no source location.
        for _ in range(2):
            with pytest.raises(ValueError, match=r"^0$"):
                raftplug.idempotent(proxy, "refused", keep_bugs=keep_bugs).divide(-1)
            proxy.pay([])


NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)
EQUALS = [
    [10, 10.0, Decimal("10.00"), Decimal("1E+1")],
    [0, -0.0, Decimal("-0.0")],
    [0.5, Decimal("0.50")],
    [Decimal("0.1"), Decimal("0.100")],
    [0.1],
    [10**30, Decimal("1E+30")],
    [Decimal(f"1.{'0' * 40}1")],
    [1, Decimal(1)],
    [True],
    ["10"],
    [Decimal("1E+999999999")],
    [float("inf")],
    [NOON, NOON.astimezone(timezone(timedelta(hours=1)))],
    [NOON.replace(tzinfo=None)],
    [{1, 2}, frozenset({Decimal("2.0"), 1})],
]


def test_retry_matches_equal_values_of_different_types_and_conflicts_on_unequal_values(edition):
    node = Driven((app := edition()).App)
    for number, values in enumerate(EQUALS, 1):
        assert {send(node, app, str(number), payments(app, each), fee=each) for each in values} == {number}
        others = [each[-1] for each in EQUALS if each is not values]
        outcomes = {send(node, app, str(number), payments(app, each), fee=each) for each in others}
        assert outcomes == {"IdempotencyConflict"}
