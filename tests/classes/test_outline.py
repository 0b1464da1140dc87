"""A proxy writes only to a group whose class is related to its own."""

import asyncio

import pytest

import raftplug
from raftplug.classes.outline import Outline
from raftplug.core import Future
from raftplug.errors import InvalidArgument, Unavailable
from raftplug.testing import ThreeNodes
from support.carts import Cart


class Wallet(raftplug.Replicated):
    cents = 0

    @raftplug.replicated
    def add(self, cents):
        self.cents += cents
        return self.cents


class Stub(raftplug.Replicated):
    @raftplug.replicated
    def add(self, cents): ...


@pytest.mark.parametrize(
    ("names", "version", "methods", "attributes", "is_related"),
    [
        ("Wallet", 2, "other", "euros", True),
        ("Savings Wallet", 1, "add clear save", "rate", True),
        ("Purse", 1, "add clear", "cents", True),
        ("Purse", 2, "add clear", "euros", True),
        ("Purse", 1, "add empty", "cents owner", True),
        ("Stub", 1, "add", "", True),
        ("Cart Base", 1, "put clear", "items", False),
        ("Cart", 1, "add clear", "items", False),
        ("Price", 1, "set", "cents", False),
    ],
)
def test_proxy_class_matches_the_group_class_only_as_a_subclass_edited_version_or_stub(
    names, version, methods, attributes, is_related
):
    wallet = Outline(["Wallet", "Base"], 1, ["add", "clear"], ["cents"])
    other = Outline(names.split(), version, methods.split(), attributes.split())
    assert wallet.is_related_to(other) == other.is_related_to(wallet) == is_related


@pytest.mark.slow
def test_first_concurrent_writes_of_an_async_proxy_keep_their_order():
    async def add_all(wallet):
        return await asyncio.gather(*(wallet.add(1) for _ in range(200)))

    with ThreeNodes(Wallet) as three:
        assert asyncio.run(add_all(raftplug.async_proxy(Wallet, three.client, 60))) == list(range(1, 201))


class SlowReads:
    """A client whose reads stay pending until the test completes them."""

    status = None

    def __init__(self):
        self.reads = []
        self.written = []

    def read_async(self, query, **options):
        self.reads.append(Future())
        return self.reads[-1]

    def propose_async(self, call, **options):
        if call[1] == "invalid":
            raise InvalidArgument("invalid")
        self.written.append(call[1])
        done = Future()
        done.set_result(call[1])
        return done


def test_async_writes_keep_their_order_when_the_lookup_of_the_group_class_fails_for_some():
    client = SlowReads()

    async def write():
        values = ["timed out", "cancelled", 1, "invalid", 2, 3]
        tasks = [asyncio.create_task(raftplug.async_proxy(Wallet, client).add(value)) for value in values]
        await asyncio.sleep(0)
        client.reads[0].set_exception(Unavailable("no quorum"))
        tasks[1].cancel()
        await asyncio.wait(tasks[:2])
        client.reads[4].set_result(None)
        await tasks[4]
        raftplug.proxy(Wallet, client).add(4)
        for late in (2, 3, 5):
            client.reads[late].set_exception(Unavailable("lost"))
        return await asyncio.gather(*tasks, return_exceptions=True)

    outcomes = [each if type(each) is int else type(each) for each in asyncio.run(write())]
    assert outcomes == [Unavailable, asyncio.CancelledError, 1, InvalidArgument, 2, 3]
    assert client.written == [1, 2, 3, 4]


class Alarm(raftplug.Replicated):
    @raftplug.replicated
    def set(self):
        raftplug.logged.call_later(0, self._ring)

    def _ring(self):
        raise ValueError("broken")


@pytest.mark.slow
def test_discard_timer_works_even_if_the_client_uses_a_different_class_than_the_group():
    with raftplug.testing.VirtualCluster(raftplug.keyed(Alarm)) as cluster:
        raftplug.objects(Alarm, cluster.client)["a"].set()
        outbox = raftplug.outbox(raftplug.objects(Cart, cluster.client))
        [failed] = cluster.wait_until(outbox.failed_timers)
        assert outbox.discard_timer(failed.id) and not outbox.failed_timers()


@pytest.mark.slow
def test_writes_are_rejected_if_the_client_uses_a_class_unrelated_to_that_of_the_group():
    with ThreeNodes(raftplug.keyed(Wallet)) as three:
        raftplug.objects(Stub, three.client)["a"].add(5)
        carts = raftplug.objects(Cart, three.client)
        deletion = raftplug.Call.delete("a")
        for write in (lambda: carts.delete("a"), lambda: carts["a"].add(1), lambda: carts.atomically(deletion)):
            with pytest.raises(InvalidArgument, match="runs the class Wallet, not Cart") as refusal:
                write()
            assert raftplug.was_executed(refusal.value) is False
        assert list(raftplug.export_objects(three.client)) == [{"key": "a", "state": {"cents": 5}}]
