"""`call_many` returns each call's own outcome, keeps the order of one object's calls, and ends during an outage."""

import pytest

import raftplug
from raftplug import Call, testing
from raftplug.errors import ClusterError, InvalidArgument, InvalidTransition
from raftplug.testing import VirtualCluster


class Overdrawn(Exception):
    pass


class Wallet(raftplug.Replicated):
    cents: int = 0

    @raftplug.replicated
    def add(self, cents: int) -> int:
        if self.cents + cents < 0:
            raise Overdrawn
        self.cents += cents
        return self.cents

    def balance(self) -> int:
        return self.cents


MIXED = [
    Call("a", Wallet.add, 5),
    Call("a", Wallet.balance),
    Call("b", Wallet.add, -1),
    Call("b", Wallet.add, object()),
    Call("a", Wallet.add, 5),
    Call("c", Wallet.add, 1),
    Call.delete("c"),
    Call.delete("d"),
]


def shown(outcomes):
    kinds = Overdrawn, InvalidTransition
    return [next((kind for kind in kinds if isinstance(each, kind)), each) for each in outcomes]


@pytest.mark.parametrize("is_async", [False, True])
def test_each_call_has_its_own_outcome_in_order(is_async):
    many = [*MIXED, *(Call(f"k{n % 100}", Wallet.add, 1) for n in range(300))]
    with VirtualCluster(raftplug.keyed(Wallet)) as cluster:
        if is_async:
            outcomes = cluster.run(raftplug.async_objects(Wallet, cluster.client).call_many(*many))
        else:
            outcomes = raftplug.objects(Wallet, cluster.client).call_many(*many)
    assert shown(outcomes) == [5, 5, Overdrawn, InvalidTransition, 10, 1, True, False, *sorted([1, 2, 3] * 100)]


def test_repetition_with_an_idempotency_key_changes_nothing():
    wallets = testing.objects(Wallet)
    once = raftplug.idempotent(wallets, "k" * 1_000)
    first = shown(once.call_many(*MIXED))
    wallets["c"].add(7)
    assert shown(once.call_many(*MIXED)) == [5, 10, *first[2:]]
    assert (wallets["a"].balance(), wallets["c"].balance()) == (10, 7)


@pytest.mark.parametrize("wrong", [[Call("a", Wallet.add, 1)], Call("a", len), None])
def test_wrong_item_is_refused_before_any_call_is_sent(wrong):
    wallets = testing.objects(Wallet)
    with pytest.raises(InvalidArgument):
        wallets.call_many(Call("a", Wallet.add, 1), wrong)
    assert (len(wallets), wallets.call_many()) == (0, [])


def test_outage_costs_a_few_timeouts_however_many_calls_are_left():
    with VirtualCluster(raftplug.keyed(Wallet)) as cluster:
        wallets = raftplug.objects(Wallet, cluster.client, timeout=2)
        wallets["a"].add(1)
        cluster.kill("n1")
        cluster.kill("n2")
        began = cluster.now()
        outcomes = wallets.call_many(*(Call(str(n), Wallet.add, 1) for n in range(2_000)))
        assert cluster.now() - began < 10
    assert all(isinstance(each, ClusterError) for each in outcomes)
    assert raftplug.was_executed(outcomes[-1]) is False
