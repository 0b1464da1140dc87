"""A name has at most one owner, and only calls that succeed change it."""

import pickle
from dataclasses import dataclass

import pytest

import raftplug
from raftplug import Call, logged, testing
from raftplug.classes import calls
from raftplug.classes.ledger import claims
from raftplug.errors import InvalidArgument, NameAlreadyClaimed, QuotaExceeded, TransitionFailed, Unavailable
from raftplug.testing import VirtualCluster
from support.carts import Driven
from support.protocols import supporting


class Account(raftplug.Replicated):
    @raftplug.replicated
    def take(self, name: str, fails: bool = False) -> None:
        logged.claim(name)
        if fails:
            raise ValueError

    @raftplug.replicated
    def drop(self, name: str, fails: bool = False) -> bool:
        had_it = logged.unclaim(name)
        if fails:
            raise ValueError
        return had_it

    @raftplug.replicated
    def take_later(self, name: str) -> None:
        logged.call_later(1, self.take, name)

    @raftplug.replicated
    def close(self, name: str) -> None:
        logged.claim(name)
        logged.delete()


@pytest.fixture
def accounts():
    accounts = testing.objects(Account)
    accounts["a"].take("x")
    return accounts


def test_second_owner_is_refused_with_the_name_and_may_try_again_under_its_idempotency_key(accounts):
    once = raftplug.idempotent(accounts["b"], "request")
    with pytest.raises(NameAlreadyClaimed) as caught:
        once.take("x")
    for error in caught.value, pickle.loads(pickle.dumps(caught.value)):  # noqa: S301
        assert (error.name, str(error), error.place) == ("x", "another object has the name 'x'", None)
        assert raftplug.was_executed(error) is False
    assert ("a" in accounts, "b" in accounts, accounts["b"].drop("x")) == (True, False, False)
    assert accounts["a"].drop("x")
    once.take("x")
    assert (accounts.owner("x"), accounts.names("a"), accounts.names("b")) == ("b", [], ["x"])


@pytest.mark.parametrize(
    "failing",
    [
        [Call("b", Account.take, "y", True)],
        [Call("a", Account.drop, "x", True)],
        [Call("b", Account.take, "y"), Call("c", Account.take, "y")],
        [Call.delete("a"), Call("b", Account.take, "x"), Call("c", Account.take, "y", True)],
        [Call("b", Account.take, "y"), Call("c", Account.take, "x")],
    ],
)
def test_failed_call_or_transaction_changes_no_name(accounts, failing):
    with pytest.raises(TransitionFailed) as caught:
        accounts.atomically(*failing)
    assert caught.value.failed_call == len(failing) - 1
    if len(failing) == 1:
        assert isinstance(accounts.call_many(*failing)[0], ValueError | TransitionFailed)
    assert (accounts.owner("x"), accounts.owner("y"), accounts.names("a"), [*accounts]) == ("a", None, ["x"], ["a"])


def test_transaction_moves_a_name_and_a_deletion_frees_it(accounts):
    accounts.atomically(Call("a", Account.drop, "x"), Call("b", Account.take, "x"))
    del accounts["a"]
    assert accounts.owner("x") == "b"
    accounts["b"].close("y")
    assert (accounts.owner("x"), accounts.owner("y"), len(accounts)) == (None, None, 0)


def test_programs_own_exception_of_the_same_name_stays_its_own():
    @dataclass
    class NameAlreadyClaimed(Exception):
        name: str

    class Users(raftplug.Replicated):
        types = raftplug.Types(NameAlreadyClaimed)

        @raftplug.replicated
        def register(self) -> None:
            raise NameAlreadyClaimed("ann")

    with pytest.raises(NameAlreadyClaimed) as caught:
        testing.objects(Users)["a"].register()
    assert (caught.value.name, raftplug.was_executed(caught.value)) == ("ann", True)


def test_names_count_against_the_quota_and_survive_a_restart(tmp_path):
    accounts = Driven(Account, tmp_path)
    accounts.at.max_state_bytes = 5_000
    for name in "xy":
        accounts.call("a", "take", name * 1_000)
    accounts.restart()
    with pytest.raises(QuotaExceeded):
        accounts.call("b", "take", "z" * 1_000)
    assert accounts.machine.query({calls.OWNER: "x" * 1_000}) == "a"
    accounts.apply({calls.DELETE: "a"})
    assert accounts.machine.state_sizes()["state"] == 0


def test_timer_whose_name_exceeds_the_quota_is_not_overtaken(tmp_path):
    accounts = Driven(Account, tmp_path)
    accounts.call("a", "take_later", "x" * 1_000)
    accounts.at.max_state_bytes, accounts.at.history_bytes = 1_500, 1
    accounts.sleep(2)
    with pytest.raises(QuotaExceeded, match="a due timer of this object lacks room"):
        accounts.call("a", "drop", "y")


def test_number_of_names_is_limited(accounts, monkeypatch):
    monkeypatch.setattr(claims, "MOST_NAMES", 1)
    accounts["a"].take("x")
    with pytest.raises(TransitionFailed, match="at most 1 names"):
        accounts["a"].take("y")


def test_single_instance_cannot_claim():
    with pytest.raises(InvalidArgument, match="of a keyed object"):
        Account().take("x")


def test_claim_waits_for_protocol_10_and_no_name_has_an_owner_before():
    with supporting(9), VirtualCluster(raftplug.keyed(Account)) as cluster:
        accounts = raftplug.objects(Account, cluster.client, timeout=2)
        with pytest.raises(Unavailable, match=r"unique names work once every member runs raftplug 0\.11"):
            accounts["a"].take("x")
        assert accounts.owner("x") is None


def test_name_is_free_while_other_names_stay_and_replicas_compare_it(tmp_path):
    digests = set()
    for name in "yz":
        accounts = Driven(Account, tmp_path / name)
        for call in ("take", "x"), ("take", name), ("drop", "x"):
            accounts.call("a", *call)
        assert (accounts.machine.query({calls.OWNER: "x"}), accounts.machine.query({calls.NAMES: "a"})) == (
            None,
            [name],
        )
        digests.add(accounts.machine.digest())
    assert len(digests) == 2


def test_deletion_in_a_transaction_frees_a_name_only_if_the_object_still_has_it(accounts):
    accounts.atomically(Call("a", Account.drop, "x"), Call("b", Account.take, "x"), Call.delete("a"))
    assert accounts.owner("x") == "b"
