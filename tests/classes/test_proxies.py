"""Tests for calling a `Replicated` class on three nodes through `proxy` and `async_proxy`."""

import asyncio
import copy
import inspect
import logging
import pickle
from dataclasses import dataclass
from decimal import Decimal
from functools import wraps

import pytest
from starlette.exceptions import HTTPException

import raftplug
from raftplug import errors
from raftplug.base import constants
from raftplug.machine import failures
from raftplug.testing import ThreeNodes, VirtualCluster
from raftplug.testing.kits.machine import checks
from support.plain_classes import Color, Item


@dataclass(frozen=True)
class OutOfStock(Exception):
    name: str
    left: Decimal


class Closed(PermissionError):
    def __init__(self, reason):
        super().__init__(f"closed for {reason}")
        self.reason, self.lock = reason, object()


def counted(method):
    @wraps(method)
    def call(self, *args):
        self.calls += 1
        return method(self, *args)

    return call


class Store(raftplug.Replicated):
    colors = {}  # noqa: RUF012

    def __init__(self):
        self.items, self.calls = {}, 0

    @raftplug.replicated
    def add(self, item: Item, *, color: Color = Color.RED) -> tuple[int, Item]:
        """Add an item."""
        self.items[item.name], self.colors[item.name] = item, color
        return len(self.items), item

    @counted
    @raftplug.replicated
    def take(self, name: str) -> Item:
        if name not in self.items:
            raise OutOfStock(name, Decimal(0))
        return self.items.pop(name)

    @raftplug.replicated
    def close(self, how: int):
        self.items["closed"] = Item("closed")
        if how == 0:
            raise Closed("lunch")
        if how == -1:
            raise HTTPException(404, "no such door")
        if how == 1:
            raise ValueError("not now")
        return {2: object(), 3: b"x" * (how == 3) * constants.LARGEST_RESULT}[how]

    def query(self, name: str) -> Item | None:
        return self.items.get(name)

    def digest(self):
        return sorted(self.items)

    def forget(self, name: str):
        self.items.pop(name, None)
        self.calls = 0

    def sneak(self):
        return self.take("tea")


@pytest.fixture(scope="module")
def three():
    with ThreeNodes(Store) as three:
        yield three


@pytest.fixture(params=["client", "node"])
def store(request, three):
    return raftplug.proxy(Store, three.client if request.param == "client" else three.nodes["n2"], 60)


class OpenStore(Store):
    close = None


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.filterwarnings("ignore:method (forget|sneak)")  # They lack `@replicated` on purpose.
@pytest.mark.parametrize("check", checks(OpenStore), ids=str)
def test_replicated_class_passes_the_machine_contract_checks_without_examples(check):
    check()


@pytest.mark.slow_cases
def test_proxy_round_trips_typed_arguments_and_results(store):
    tea = Item("tea", Decimal("1.50"), [(1, 2)])
    assert store.add(tea, color=Color.BLUE)[1] == store.query("tea") == tea
    assert "tea" in store.digest() and store.take("tea") == tea and store.query("tea") is None
    assert store.add.__doc__ == "Add an item." and list(inspect.signature(store.add).parameters) == ["item", "color"]


def test_a_declared_exception_arrives_as_its_class_with_its_fields(store):
    with pytest.raises(OutOfStock) as raised:
        store.take("gold")
    for error in (raised.value, copy.copy(raised.value), pickle.loads(pickle.dumps(raised.value))):  # noqa: S301
        assert isinstance(error, errors.TransitionFailed) and isinstance(error, OutOfStock)
        assert (error.name, error.left, error.kind, error.place) == ("gold", Decimal(0), "OutOfStock", None)
    with pytest.raises(Closed, match=r"^closed for lunch$") as raised:
        store.close(0)
    assert raised.value.reason == "lunch" and isinstance(raised.value, errors.TransitionFailed)
    with pytest.raises(HTTPException) as raised:
        store.close(-1)
    assert (raised.value.status_code, raised.value.detail) == (404, "no such door")
    with pytest.raises(ValueError, match=r"^not now$"):
        store.close(1)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("how", "kind"), [(1, "ValueError"), (2, "InvalidTransition"), (3, "TooLarge"), (4, "KeyError")]
)
def test_a_failed_call_changes_nothing(store, how, kind):
    with pytest.raises(errors.TransitionFailed) as raised:
        store.close(how)
    assert raised.value.kind == kind and store.query("closed") is None


def test_unexpected_exception_reports_its_source_line_and_is_logged_once_per_node(store, caplog):
    failures._logged.clear()
    for _ in range(2):
        with pytest.raises(errors.TransitionFailed, match=r"^KeyError: 9 \(at test_proxies\.py:\d+ in close\)$") as bug:
            store.close(9)
    assert bug.value.message == "9"
    logs = [each for each in caplog.records if each.levelno == logging.ERROR]
    assert 1 <= len(logs) <= 3 and bug.value.place in logs[0].getMessage() and "Traceback" in caplog.text


def test_only_a_replicated_call_changes_the_state(store, three):
    store.add(Item("tea"))
    with pytest.raises(
        errors.QueryFailed, match=r"mark it with @raftplug\.replicated \(at test_proxies\.py:\d+ in forget"
    ):
        store.forget("tea")
    with pytest.raises(errors.QueryFailed, match=r"call it through raftplug\.proxy"):
        store.sneak()
    subject = three.nodes["n1"].read(lambda subject: subject, timeout=60)
    for change in (lambda: subject.take("tea"), subject.items.clear, lambda: setattr(subject.items["tea"], "name", 1)):
        with pytest.raises(errors.ReadOnlyState):
            change()
    with pytest.raises(AttributeError, match="cannot assign to 'limit' through a proxy"):
        store.limit = 50
    with pytest.raises(AttributeError, match="Store has no method 'items'"):
        _ = store.items
    assert store.query("tea") == Item("tea") and Store.colors == {}


def test_wait_and_watch_follow_the_result_of_a_read_method(store):
    assert store.query("milk") is None  # Waits for the first election, which `timeout=0` would not.
    assert raftplug.wait(store.query, "milk", timeout=0) is None
    changes = raftplug.watch(store.query, "milk", timeout=60)
    assert next(changes) is None
    store.add(Item("milk"))
    assert next(changes) == raftplug.wait(store.query, "milk") == Item("milk")
    store.take("milk")
    assert next(changes) is None and list(raftplug.watch(store.query, "milk", timeout=0)) == [None]
    with pytest.raises(errors.InvalidArgument, match="that only reads"):
        raftplug.wait(store.take, "milk")


def test_the_asyncio_proxy_calls_waits_and_watches(three):
    async def main():
        store = raftplug.async_proxy(Store, three.client, 60)
        waiting = asyncio.ensure_future(raftplug.wait(store.query, "rice", timeout=60))
        changes = raftplug.watch(store.query, "rice")
        assert await anext(changes) is None
        await store(Store.add, Item("rice"))
        assert await waiting == await anext(changes) == await store.take("rice") == Item("rice")
        with pytest.raises(OutOfStock):
            await store.take("rice")

    asyncio.run(main())


def test_an_invalid_class_is_refused_with_the_reason():
    with pytest.raises(errors.InvalidArgument, match="without async or yield"):

        class Waits(raftplug.Replicated):
            @raftplug.replicated
            async def add(self):
                pass

    class Logs(raftplug.Replicated):
        def __init__(self):
            self.count, self.log = 0, logging.getLogger()

    with pytest.raises(errors.InvalidArgument, match=r"Logs\.log cannot be replicated"):
        Logs()


@pytest.mark.slow
def test_replicated_method_named_close_is_not_called_at_node_shutdown(caplog):
    class Limited(raftplug.Replicated):
        def __init__(self, options):
            self.limit = options["limit"]

        @raftplug.replicated
        def close(self):
            raise AssertionError

        def get(self):
            return self.limit

    with ThreeNodes(Limited, options={"limit": 5}) as three:
        assert raftplug.proxy(Limited, three.client, 60).get() == 5
    assert "closing the state machine failed" not in caplog.text  # A node only logs an exception from `close`.


@dataclass
class Rejected(Exception):
    message: dict


@pytest.mark.slow
def test_declared_exception_keeps_a_non_string_field_named_message():
    class Strict(raftplug.Replicated):
        @raftplug.replicated
        def check(self):
            raise Rejected({"code": 7})

    with ThreeNodes(Strict) as three, pytest.raises(Rejected) as caught:
        raftplug.proxy(Strict, three.client).check()
    assert caught.value.message == {"code": 7}


class Shelf(raftplug.Replicated):
    def __init__(self):
        self.data = {}

    @raftplug.replicated
    def __setitem__(self, key, value):
        self.data[key] = value

    @raftplug.replicated
    def __delitem__(self, key):
        del self.data[key]

    def __getitem__(self, key):
        return self.data[key]

    def __contains__(self, key):
        return key in self.data

    def __len__(self):
        return len(self.data)

    def __iter__(self):
        return iter(self.data)

    def items(self):
        return self.data.items()

    def endless(self):
        return iter(int, 1)


@pytest.mark.slow
def test_proxy_supports_only_the_container_operators_that_its_class_defines(three):
    with ThreeNodes(Shelf) as nodes:
        shelf = raftplug.proxy(Shelf, nodes.client, 60)
        assert shelf and len(shelf) == 0
        shelf[1], raftplug.idempotent(shelf, "key")[2, 3] = "a", "b"
        del shelf[1]
        assert (len(shelf), 1 in shelf, shelf[2, 3], list(shelf)) == (1, False, "b", [(2, 3)])
        assert shelf.items() == [((2, 3), "b")] and raftplug.wait(shelf.__len__) == 1
        assert asyncio.run(raftplug.async_proxy(Shelf, nodes.client, 60)[2, 3]) == "b"
        with pytest.raises(errors.QueryFailed, match="in pages"):
            shelf.endless()
    assert not hasattr(raftplug.proxy(Store, three.client), "__len__")


def test_invalid_argument_or_ttl_of_an_idempotent_call_is_named_in_the_error(store):
    with pytest.raises(errors.InvalidTransition, match=r"^argument 1 of take: at \[0\]: "):
        raftplug.idempotent(store, "key").take(["\ud800"])
    with pytest.raises(errors.InvalidArgument, match="at most 1,000,000,000"):
        raftplug.idempotent(store, "key", ttl=1e30)


class Account(raftplug.Replicated):
    @raftplug.replicated
    def put(self, amount):
        self.amount = amount


def test_using_objects_on_a_single_instance_group_fails_and_recommends_proxy():
    with VirtualCluster(Account) as cluster:
        objects = raftplug.objects(Account, cluster.client)
        call = raftplug.Call("a", Account.put, "1")
        requests = [objects.keys, objects.count, lambda: objects.delete("a"), lambda: objects.atomically(call)]
        for request in [*requests, lambda: objects["a"].put("1")]:
            with pytest.raises(errors.RaftplugError, match=r"use raftplug\.proxy") as raised:
                request()
            assert raised.value.message.startswith("a list is wanted")
