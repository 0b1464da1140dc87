"""A write sees the effects of its object's due timers, however many fall due together.

`Driven` logs no tick unless a test asks for one, so moving its clock leaves the timers overdue, as in a backlog.
"""

from datetime import timedelta

import pytest

import raftplug
from raftplug import Call, errors, logged
from raftplug.classes import calls
from raftplug.outcomes import was_executed
from raftplug.testing import VirtualCluster
from support.carts import Driven
from support.deployment import Deployment


class Account(raftplug.Replicated):
    def __init__(self):
        self.expired = 0
        self.ids = set()

    @raftplug.replicated
    def plan(self, count, method="_expire", is_alarm=False):
        for _ in range(count):
            if is_alarm:
                logged.call_at(logged.now() + timedelta(seconds=10), getattr(self, method))
            else:
                logged.call_later(10, getattr(self, method))

    def _expire(self):
        self.expired += 1

    def _draw(self):
        self.ids.add(logged.uuid4())

    def _announce(self):
        logged.emit("closed")

    def _number(self):
        self.ids |= {logged.emit("hello"), logged.serial()}

    def _close(self):
        logged.delete()

    def _spin(self):
        logged.call_at(logged.now(), self._spin)

    @raftplug.replicated
    def use(self, fails=False):
        if fails:
            raise ValueError
        return self.expired

    @raftplug.replicated
    def draw(self):
        self._draw()
        return len(self.ids)

    @raftplug.replicated
    def number(self):
        self._number()
        return len(self.ids)

    def count(self):
        return self.expired


@pytest.fixture(params=["single", "keyed"])
def account(request, tmp_path):
    return Driven(Account, tmp_path if request.param == "keyed" else None, cache_objects=1)


@pytest.fixture
def accounts(tmp_path):
    return Driven(Account, tmp_path, cache_objects=1)


def fall_due(driven):
    driven.at.time_us += 10**7
    driven.at.wall_us += 10**7


@pytest.mark.parametrize("is_alarm", [False, True])
def test_call_runs_after_the_due_timers_of_its_object(account, is_alarm):
    account.call("a", "plan", 3, "_expire", is_alarm)
    assert account.call("a", "use") == 0
    fall_due(account)
    assert account.call("a", "use") == 3
    account.sleep(1)
    account.restart()
    assert account.read("a", "count") == 3


def test_call_before_protocol_9_still_overtakes_due_timers(account):
    account.machine.effects_for(True, 8)
    account.call("a", "plan", 3)
    fall_due(account)
    assert account.call("a", "use") == 0


def test_timers_keep_their_effects_if_the_call_fails(account):
    account.call("a", "plan", 3)
    fall_due(account)
    assert account.outcome("call", "a", "use", True)[0] == "ValueError"
    account.restart()
    assert account.read("a", "count") == 3


def test_entry_runs_at_most_1000_timers_and_refuses_its_call_until_none_is_left(account):
    account.call("a", "plan", 2_500)
    fall_due(account)
    request = account.addressed("a", {calls.ONCE: ["key", 60, ["use"]]})
    for count in (1_000, 2_000):
        with pytest.raises(calls.TimersOverdue, match="send it again"):
            account.apply(request)
        assert account.read("a", "count") == count
        account.at.time_us += 10**6  # Until then, only ticks run the timers.
    assert account.apply(request) == 2_500


def test_timer_and_call_in_one_entry_draw_different_ids(account):
    account.call("a", "plan", 1, "_draw")
    fall_due(account)
    assert account.call("a", "draw") == 2


def test_timers_and_call_in_one_entry_get_different_message_ids_and_serials(account):
    account.at.history_bytes = 10_000
    account.call("a", "plan", 2, "_number")
    fall_due(account)
    assert account.call("a", "number") == 6


def test_timer_that_always_sets_itself_for_now_does_not_block_calls(account):
    account.call("a", "plan", 1, "_spin")
    fall_due(account)
    assert account.call("a", "use") == 0


class Auction(raftplug.Replicated):
    def __init__(self):
        self.runs = 0

    @raftplug.replicated
    def start(self, step_s, count=1, follows_clock=False):
        """Set `count` timers for a time 2,500 s ago.  Each sets itself again, `step_s` later."""
        for _ in range(count):
            self._set(logged.now() - timedelta(seconds=2_500), step_s, follows_clock)

    def _set(self, time, step_s, follows_clock):
        logged.call_at(time, self._ring, time, step_s, follows_clock)

    def _ring(self, time, step_s, follows_clock):
        self.runs += 1
        self._set((logged.now() if follows_clock else time) + timedelta(seconds=step_s), step_s, follows_clock)

    @raftplug.replicated
    def bid(self):
        return self.runs


@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize("arguments", [(0,), (-1,), (0, 3), (-1, 1, True)], ids=str)
def test_timer_that_always_sets_itself_for_a_past_time_does_not_block_calls(arguments, is_keyed, tmp_path):
    auction = Driven(Auction, tmp_path if is_keyed else None)
    auction.call("a", "start", *arguments)
    fall_due(auction)
    assert auction.apply(auction.addressed("a", ["bid"])) > 0


def test_timers_that_make_no_progress_in_two_objects_do_not_block_their_transaction(tmp_path):
    auctions = Driven(Auction, tmp_path)
    for key in "ab":
        auctions.call(key, "start", 0)
    assert all(auctions.apply({calls.ATOMICALLY: [auctions.addressed(key, ["bid"]) for key in "ab"]}))


@pytest.mark.parametrize(("step_s", "count", "runs"), [(1, 1, 2_501), (3_600, 2_500, 2_500)])
def test_call_in_a_unit_test_waits_for_all_timers_that_make_progress(step_s, count, runs):
    auction = Auction()
    auction.start(step_s, count)
    assert auction.bid() == runs


def test_call_runs_no_timer_of_another_object(accounts):
    for key in "ab":
        accounts.call(key, "plan", 1)
    fall_due(accounts)
    assert (accounts.call("a", "use"), accounts.read("b", "count")) == (1, 0)
    accounts.sleep(0)
    assert (accounts.read("a", "count"), accounts.read("b", "count")) == (1, 1)


def test_call_finds_a_new_object_if_a_due_timer_deletes_the_old_one(accounts):
    accounts.call("a", "plan", 1)
    accounts.call("a", "plan", 1, "_close")
    accounts.call("a", "plan", 1)
    fall_due(accounts)
    assert accounts.call("a", "use") == 0
    assert list(accounts.machine.keys()) == []


@pytest.mark.parametrize("has_key", [False, True])
def test_transaction_runs_after_the_due_timers_of_its_objects_and_does_not_roll_them_back(accounts, has_key):
    def atomically(*parts):
        request = {calls.ATOMICALLY: [accounts.addressed(key, call) for key, *call in parts]}
        return accounts.outcome("apply", {calls.ONCE: [repr(parts), 60, request]} if has_key else request)

    for count, key in enumerate("abc", 1):
        accounts.call(key, "plan", count)
    fall_due(accounts)
    assert atomically(("a", "use"), ("b", "use")) == [1, 2]
    assert atomically(("c", "use", True))[0] == "ValueError"
    assert accounts.read("c", "count") == 3


def test_deletion_runs_after_the_due_timers_of_its_object(accounts):
    accounts.call("a", "plan", 1, "_announce")
    fall_due(accounts)
    assert accounts.apply({calls.DELETE: "a"}) is True
    assert accounts.machine.ledger.backlog.messages == 1


def test_refusal_for_overdue_timers_counts_as_not_executed():
    assert was_executed(errors.TransitionFailed(calls.TimersOverdue.__name__, "")) is False


@pytest.mark.slow_cases
@pytest.mark.parametrize("form", ["single", "keyed", "transaction"])
def test_proxy_repeats_a_call_until_the_timers_of_an_outage_have_run(form):
    with VirtualCluster(Account if form == "single" else raftplug.keyed(Account)) as cluster:
        objects = raftplug.objects(Account, cluster.client, 60)
        account = raftplug.proxy(Account, cluster.client, 60) if form == "single" else objects["a"]
        account.plan(4_500, is_alarm=True)
        ids = list(cluster.nodes)
        for id in ids:
            cluster.kill(id)
        cluster.sleep(20)
        for id in ids:
            cluster.restart(id)
        seen = objects.atomically(Call("a", Account.use))[0] if form == "transaction" else account.use()
        assert seen == 4_500


def journal():
    class Journal(raftplug.Replicated):
        def __init__(self):
            self.lines = []

        @raftplug.replicated
        def write(self, line, sets_timer=False):
            self.lines.append(line)
            if sets_timer:
                logged.call_at(logged.now(), self._ring)

        def _ring(self):
            self.lines.append("half a timer")
            self._ring()

        def read(self):
            return self.lines

    return Journal


@pytest.mark.parametrize("is_keyed", [False, True])
def test_timer_that_exhausts_the_stack_before_a_call_fails_without_that_call(is_keyed, tmp_path, caplog):
    def groups(kind):
        return {"a": (lambda: raftplug.keyed(kind)) if is_keyed else kind}

    def addressed(*call):
        return {"key": "k", "call": [*call]} if is_keyed else [*call]

    with Deployment(tmp_path, groups(journal())) as cluster:
        cluster.start().client().propose(addressed("write", "first"))
        leader = cluster.nodes[cluster.nodes["n1"].status("a")["leader"]]
        # No tick comes between these two entries, so the second one runs the timer.
        leader.propose(addressed("write", "second", True))
        leader.propose(addressed("write", "third"))

        cluster.client().propose(addressed("write", "last"), 30)
        assert not any(node.failure for node in cluster.nodes.values())
        assert "timer 1" in caplog.text and "raised RecursionError" in caplog.text
        assert cluster.client().read(addressed("read")) == ["first", "second", "third", "last"]
