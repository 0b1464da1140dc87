"""Tests for the size of an idempotency record ("receipt"): the bytes charged to the quota, and the bytes stored.

"Marks" are the fingerprints of a call's arguments, by which a retry is recognized.
"""

from dataclasses import dataclass, make_dataclass

import pytest

import raftplug
from raftplug.classes import calls
from raftplug.classes.ledger.request_fingerprints import MOST_BYTES, fingerprints_of
from support.carts import Driven


@dataclass
class Address:
    street: str
    city: str = "Delft"


@dataclass
class Order:
    addresses: list[Address]
    coupon: str = ""


def shop(*declared):
    class Shop(raftplug.Replicated):
        types = raftplug.Types(Order, *declared)
        orders = 0

        @raftplug.replicated
        def place(self, *parts, **options):
            self.orders += 1
            return self.orders

    return Shop


def request(kind, *args, **kwargs):
    return raftplug.proxy(kind, raftplug.Client.__new__(raftplug.Client))._calls.request("place", args, kwargs)


def marked(kind, call):
    return {
        calls.ONCE: ["key", 60, call],
        calls.MARKS: fingerprints_of(call, kind()._raftplug_machine.state.definition),
    }


def stored_bytes(node):
    return node.machine.store.run("SELECT coalesce(sum(length(body)), 0) FROM receipts")[0][0]


ARGUMENTS = {
    "none": ((), {}),
    "nested": ((Order([Address("a"), Address("b", "c")]),), {}),
    "many": ((), {f"option{number}": number for number in range(2_000)}),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("arguments", ARGUMENTS)
@pytest.mark.parametrize("is_marked", [True, False])
def test_idempotency_record_uses_the_same_quota_under_protocols_3_and_5_for_any_arguments(arguments, is_marked):
    kind, (args, kwargs), sizes = shop(), ARGUMENTS[arguments], {}
    transition = marked(kind, request(kind, *args, **kwargs))
    if not is_marked:
        del transition[calls.MARKS]
    for protocol in (3, 4, 5, 6):
        node = Driven(kind)
        node.machine.effects_for(True, protocol)
        assert node.apply(transition) == 1
        sizes[protocol] = node.machine.ledger.records.size
        node.machine.effects_for(True, 5)
        assert node.apply(transition) == 1
        stored = stored_bytes(node)
        node.sleep(70)
        assert node.machine.ledger.records.size == 0
    assert sizes[3] == sizes[5] == 70 < sizes[4]
    assert stored < MOST_BYTES


def test_idempotency_record_of_a_transaction_is_charged_only_for_its_key_and_results(tmp_path):
    kind = shop()
    node = Driven(kind, tmp_path)
    call = request(kind, Order([Address("a")]))
    transition = marked(kind, {calls.ATOMICALLY: [{"key": str(key), "call": call} for key in range(100)]})
    assert node.apply(transition) == node.apply(transition) == [1] * 100
    assert node.machine.ledger.records.size == 69 + 103


@pytest.mark.parametrize("marks", [[bytes(100_000)], [[bytes(10_000)]] * 100, [[1, 2, {"a": "b" * 100_000}]]])
def test_idempotent_call_with_oversized_argument_hashes_is_rejected_before_it_runs(marks):
    node = Driven(shop())
    assert node.outcome("apply", {calls.ONCE: ["key", 60, ["place"]], calls.MARKS: marks})[0] == "InvalidArgument"
    assert (stored_bytes(node), node.call("", "place")) == (0, 1)


@pytest.mark.slow
def test_idempotent_retry_with_a_700_field_argument_still_matches_after_a_field_is_added():
    def outcome(*more_fields, first=0):
        wide = make_dataclass("Wide", [*((f"field{number}", int) for number in range(700)), *more_fields])
        kind = shop(wide)
        return node.outcome("apply", marked(kind, request(kind, wide(first, *range(699)))))

    node = Driven(shop(make_dataclass("Wide", [f"field{number}" for number in range(700)])))
    assert outcome() == outcome(("added", int, 5)) == 1
    assert outcome(first=1)[0] == "IdempotencyConflict"
    assert stored_bytes(node) < 100
