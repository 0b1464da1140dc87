"""A `Replicated` object inside another is stored as a record; entries of earlier releases keep their outcomes."""

from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, field, make_dataclass

import pytest

import raftplug
from raftplug import errors, logged, testing
from raftplug.classes import local
from raftplug.testing import VirtualCluster
from support.carts import Driven
from support.existing_groups import founded_earlier


@dataclass
class Note:
    text: str


class Counter(raftplug.Replicated):
    value = 0
    notes = []  # noqa: RUF012

    @raftplug.replicated
    def add(self, count=1):
        self.value += count
        self.notes.append(Note("added"))
        return self.value

    @raftplug.replicated
    def later(self, seconds):
        logged.call_later(seconds, self.add, count=100)
        self.id = logged.uuid4()
        logged.emit(logged.key())

    def owner(self):
        return logged.key()


class Shelf(raftplug.Replicated):
    def __init__(self):
        self.counter, self.opened = Counter(), logged.now()


class Shop(raftplug.Replicated):
    def __init__(self):
        self.orders = Counter()
        self.by_name = {"all": (self.orders,)}

    @raftplug.replicated
    def order(self, name="all", fails=False):
        count = self.by_name.setdefault(name, (Counter(),))[0].add()
        if fails:
            raise ValueError(count)
        return count

    @raftplug.replicated
    def furnish(self):
        self.shelves = [Shelf()]
        self.shelves[0].counter.later(5)

    @raftplug.replicated
    def take(self) -> Counter:
        return self.orders

    def values(self):
        counters = [each[0] for each in self.by_name.values()] + [each.counter for each in getattr(self, "shelves", ())]
        return [self.orders.value, *(each.value for each in counters)], len(self.orders.notes)

    def owner(self):
        return self.orders.owner()

    def cheat(self):
        return self.orders.add()


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_keyed", [False, True])
def test_nested_replicated_objects_behave_the_same_with_and_without_restarts(tmp_path, is_keyed):
    shops = [Driven(Shop, tmp_path / name if is_keyed else None) for name in "12"]
    steps = [
        (("order",), 1),
        (("order", "all", True), ("ValueError", "2")),
        (("order", "tea", True), ("ValueError", "1")),
        (("order", "tea"), 1),
        (("furnish",), None),
        (("order", "tea"), 2),
        (("order",), 2),
    ]
    for call, expected in steps:
        assert [each.outcome("call", "a", *call) for each in shops] == [expected] * 2
        shops[0].restart()
    for each in shops:
        each.sleep(5)
        assert each.read("a", "values") == ([2, 2, 2, 100], 2)
        assert each.outcome("read", "a", "cheat")[0] == "ReadOnlyState"
        assert [body for _, body in each.machine.ledger.backlog.bodies()] == [each.read("a", "owner")]
    assert len({(each.machine.digest(), each.machine.state_sizes()["state"]) for each in shops}) == 1


@pytest.mark.slow
def test_nested_objects_behave_the_same_in_a_unit_test_and_in_a_cluster():
    def played(shop):
        with pytest.raises(ValueError, match="1"):
            shop.order(fails=True)
        return shop.order(), shop.order("tea"), shop.take().value, shop.take().add(), shop.values()

    with VirtualCluster(Shop) as cluster:
        assert played(raftplug.proxy(Shop, cluster.client)) == played(Shop()) == (1, 1, 1, 2, ([1, 1, 1], 1))
    assert testing.with_key(Shop(), "alice").owner() == "alice"


def test_nested_replicated_objects_become_atomic_and_storable_only_after_a_protocol_upgrade(caplog):
    shop = Driven(Shop, logs_schemas=False)
    shop.machine.effects_for(False)
    assert shop.machine.digest() == b"1 3853012886"  # As release 0.3.0 has it.
    assert [shop.outcome("call", "", "order", *each) for each in (["all", True], [], ["tea"])][1:] == [2, 1]
    assert shop.machine.digest() == b"1 337700994276"
    shop.machine.effects_for(True, 3)
    assert shop.outcome("call", "", "order", "milk") == (
        "InvalidTransition",
        "Counter is Replicated, and cannot be stored in another such object: make it a dataclass, whose methods need "
        "no mark",
    )
    assert (shop.outcome("call", "", "take")[0], shop.outcome("snapshot")[0]) == ("InvalidTransition",) * 2
    shop.machine.effects_for(True)
    assert [shop.outcome("call", "", "order", *each) for each in (["all", True], [], ["milk"])][1:] == [3, 1]
    shop.restart()
    assert (shop.read("", "values"), caplog.text) == (([3, 3, 1, 1], 3), "")


class Clock(raftplug.Replicated):
    def __init__(self):
        self.rung = 0
        logged.call_later(5, self._ring)

    def _ring(self):
        self.rung += 1


class House(raftplug.Replicated):
    rooms: list["House"]

    def __init__(self):
        self.clock, self.rooms = Clock(), []

    @raftplug.replicated
    def extend(self):
        self.rooms.append(House())

    def rung(self):
        return [each.clock.rung for each in (self, *self.rooms)]


def test_timer_set_in_the_init_of_a_nested_object_runs_in_a_new_group():
    house = Driven(House)
    for rules in ((False,), (True, 3), (True,)):
        house.machine.effects_for(*rules)
    house.sleep(2)
    house.call("", "extend")
    house.restart()
    house.sleep(4)
    assert house.read("", "rung") == [1, 0]


class Tally(raftplug.Replicated):
    def __init__(self):
        self.counts = defaultdict(lambda: 10)

    @raftplug.replicated
    def add(self):
        self.counts["a"] += 1
        return self.counts["a"]


class Given(raftplug.Replicated):
    def __init__(self, inner):
        self.inner = inner

    @raftplug.replicated
    def add(self):
        return self.inner.add()


class Named(Given):
    def __init__(self):
        self.inner = Tally()


@pytest.mark.parametrize("make", [lambda: Given(Tally()), Named])
def test_existing_group_with_unstorable_nested_objects_runs_and_warns_that_it_gets_no_snapshots(make, caplog):
    machine = make()._raftplug_machine
    for rules in ((False,), (True,)):
        machine.effects_for(*rules)
    assert [local.apply(machine, ["add"]) for _ in range(2)] == [11, 12]
    assert caplog.text.count("it gets no snapshots") == 1


@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.parametrize("base", [list, dict, set, deque, OrderedDict])
def test_dataclass_that_subclasses_a_built_in_container_is_rejected_with_advice(base, frozen):
    kind = make_dataclass("Items", [("name", str, field(default=""))], bases=(base,), frozen=frozen)

    class Holder(raftplug.Replicated):
        types = raftplug.Types(kind)

        def __init__(self, is_early=False):
            self.value = kind() if is_early else None

        @raftplug.replicated
        def store(self):
            self.value = [kind()]

    with pytest.raises(errors.InvalidArgument, match=r"Holder\.value cannot be replicated: Items cannot be stored"):
        Holder(True)
    with pytest.raises(errors.InvalidTransition, match="keep its items in a field"):
        Holder().store()
    if not frozen:
        (earlier := Driven(Holder)).machine.effects_for(True, 3)
        assert earlier.outcome("call", "", "store")[0] == "TypeError"


@pytest.mark.slow
@founded_earlier()
def test_existing_group_with_unstorable_nested_objects_survives_node_restarts():
    with VirtualCluster(Named) as cluster:
        named = raftplug.proxy(Named, cluster.client)
        assert named.add() == 11
        for id in ("n1", "n2", "n3"):
            cluster.restart(id)
        cluster.sleep(10)
        assert named.add() == 12
