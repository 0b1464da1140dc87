"""A correction changes only what its diff shows, even in shared objects and in objects whose migration fails."""

from dataclasses import dataclass, field
from datetime import datetime
from random import Random
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, field_validator

import raftplug
from raftplug import errors, logged
from raftplug.classes import calls
from raftplug.classes.corrections.execution import ObjectChanged
from raftplug.classes.keyed import sweep
from raftplug.classes.stored.json_forms import plain_to_json
from raftplug.cli.output import as_json
from raftplug.machine.adapters import MigrationFailed
from support.carts import Cart, Cart2, Driven

BERLIN = ZoneInfo("Europe/Berlin")


@dataclass
class Order:
    id: str
    due: datetime
    count: int = 1
    note: str = ""
    tags: set[str] = field(default_factory=set)


@dataclass(frozen=True)
class Parcel:
    label: str
    orders: tuple[Order, ...]


class Owner(BaseModel):
    name: str
    age: int = 0
    town: str = ""

    @field_validator("name")
    @classmethod
    def _with_title(cls, name):
        return "Dr " + name


class Shop(raftplug.Replicated):
    def __init__(self):
        self.queue: list[Order] = []
        self.by_id: dict[str, Order] = {}
        self.parcel = None
        self.owner = Owner(name="A")

    @raftplug.replicated
    def place(self, id):
        self.by_id[id] = Order(id, datetime(2031, 3, 1, tzinfo=BERLIN))
        self.queue.append(self.by_id[id])

    @raftplug.replicated
    def pack(self, id):
        self.parcel = Parcel("old", (self.by_id[id],))
        logged.call_later(5, self._ship, self.by_id[id])

    def _ship(self, order):
        self.queue.remove(order)

    def get(self, name):
        return getattr(self, name)

    def is_shared(self):
        orders = [*self.queue, *(self.parcel.orders if self.parcel else ())]
        return all(any(order is other for other in self.by_id.values()) for order in orders)


@pytest.fixture(params=["single", "keyed"])
def shop(request, tmp_path):
    driven = Driven(Shop, tmp_path if request.param == "keyed" else None)
    for id in "abcd":
        driven.call("s", "place", id)
    return driven


def shown(shop, name):
    return plain_to_json(shop.machine.query(shop.addressed("s", ["get", name])))


def correct(shop, **attributes):
    """Make a correction, and return the paths in its diff."""
    before = shop.snapshot()
    seen = shop.machine.query(shop.addressed("s", {calls.PREVIEW: [as_json(attributes), False, False]}))
    assert shop.snapshot() == before
    shop.apply(shop.addressed("s", {calls.CORRECT: seen | {"reason": "why"}}))
    return [difference["path"] for difference in seen["differences"]]


@pytest.mark.slow_cases
def test_correcting_a_shared_object_lists_every_path_to_it_and_keeps_it_shared(shop):
    shop.call("s", "pack", "a")
    queue = shown(shop, "queue")
    queue[0]["count"] = 5
    paths = correct(shop, queue=queue, by_id=shown(shop, "by_id"))
    assert paths == ["queue[0].count", "by_id.a.count", "parcel.orders[0].count", "timer 1[0][0].count"]
    assert correct(shop, parcel=shown(shop, "parcel") | {"label": "new"}) == ["parcel.label"]
    shop.restart()
    assert shop.read("s", "is_shared") and shown(shop, "by_id")["a"]["count"] == 5


@pytest.mark.slow_cases
def test_correcting_or_reordering_items_keeps_them_shared_between_a_list_and_a_dict(shop):
    random = Random(1)
    for step in range(12):
        queue = shown(shop, "queue")
        if step % 2:
            random.shuffle(queue)
        else:
            for order in random.sample(queue, 2):
                order.update(count=step, note="n" * 50 * step, tags=[str(step)], due="2031-07-01T00:00:00+02:00")
        correct(shop, queue=queue)
        correct(shop, by_id={f"{order['id']}{step}": order for order in queue})
        assert shown(shop, "queue") == queue and shop.read("s", "is_shared")
    assert {order.due.tzinfo for order in shop.read("s", "get", "queue")} == {BERLIN}
    if not shop.directory:
        size = shop.machine.state.measured().settle()
        shop.restart()
        assert shop.machine.state.measured().settle() == size


def test_correction_keeps_dict_order_and_the_untouched_fields_of_a_pydantic_model(shop):
    by_id = dict(reversed(shown(shop, "by_id").items()))
    by_id["b"]["count"] = 2
    correct(shop, by_id=by_id)
    assert list(shown(shop, "by_id")) == list("abcd")
    assert correct(shop, owner=shown(shop, "owner") | {"age": 3}) == ["owner.age"]
    assert shop.read("s", "get", "owner").model_dump(exclude_unset=True) == {"name": "Dr A", "age": 3}


def test_ambiguous_or_conflicting_correction_of_a_shared_object_is_rejected(shop):
    first, *others = shown(shop, "queue")
    with pytest.raises(errors.InvalidArgument, match="separate corrections"):
        correct(shop, queue=[*others, first | {"count": 2}])
    with pytest.raises(errors.InvalidArgument, match="different values"):
        correct(shop, queue=[first | {"count": 2}, *others], by_id={"a": first | {"count": 3}})
    assert shown(shop, "queue") == [first, *others]


@pytest.mark.slow
def test_correction_skips_pydantic_validators_while_a_new_version_is_pending(shop):
    shop.restart(type("Shop", (Shop,), {"version": 2}))
    correct(shop, owner=shown(shop, "owner") | {"name": "B"})
    assert shown(shop, "owner")["name"] == "B"


def test_correction_under_protocol_5_replaces_the_attribute_and_breaks_sharing(shop):
    shop.machine.effects_for(True, 5)
    correct(shop, queue=shown(shop, "queue")[1:])
    assert not shop.read("s", "is_shared")


@pytest.mark.slow
def test_correction_of_an_object_whose_migration_fails_applies_to_its_unmigrated_state(tmp_path, monkeypatch):
    def entry(note):
        seen = carts.machine.query({"key": "b", calls.UNMIGRATED: {calls.PREVIEW: [as_json(note), False, False]}})
        return {"key": "b", calls.UNMIGRATED: {calls.CORRECT: seen | {"reason": "why"}}}

    monkeypatch.setattr(sweep, "OBJECTS_PER_ENTRY", 1)
    carts = Driven(Cart, tmp_path)
    for key in "ab":
        carts.call(key, "add", "milk", 2)
    carts.call("b", "annotate", "bad")
    carts.restart(Cart2)
    carts.upgrade()
    carts.sleep(1)
    with pytest.raises(MigrationFailed, match="a bad note"):
        entry({"lines": {}})
    with pytest.raises(errors.TooLarge):
        entry({"note": "x" * (1 << 20)})
    good = entry({"note": "good"})
    carts.machine.effects_for(True, 5)
    assert carts.outcome("apply", good)[0] == "ValueError"
    carts.restart()
    carts.apply(good)
    with pytest.raises(ObjectChanged):
        carts.apply(good)
    assert not list(carts.machine.state_problems())
    carts.restart()
    carts.sleep(1)
    assert (carts.read("b", "whole")["total"], carts.machine.due()) == (2, None)
