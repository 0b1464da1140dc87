"""An object that never catches up with its timers starves no other, is named in `status`, and can be stopped."""

import json

import pytest

import raftplug
from raftplug.classes import calls
from raftplug.errors import InvalidArgument, TransitionFailed, Unavailable
from raftplug.testing import VirtualCluster
from support.carts import Driven
from support.periods import Account, gauges, has_work, pass_time, problems, run, tick
from support.processes import invoke
from support.protocols import supporting


@pytest.fixture(params=["single", "keyed"])
def runaway(request, tmp_path):
    group = Driven(Account, tmp_path if request.param == "keyed" else None)
    group.key = "a" if group.directory else ""
    group.call("a", "plan", 0, "_repeat")
    pass_time(group, 0.1)
    return group


@pytest.fixture
def accounts(tmp_path):
    return Driven(Account, tmp_path, cache_objects=2)


@pytest.mark.parametrize("is_alarm", [False, True])
@pytest.mark.parametrize(("runaways", "allowance"), [(1, 1), (1, 100), (60, 4), (60, 40)])
def test_timer_runs_within_one_round_however_many_objects_never_catch_up(accounts, runaways, allowance, is_alarm):
    for number in range(runaways):
        accounts.call(f"a{number}", "plan", 0, "_repeat")
    accounts.call("seat", "plan", 1, "_note", "released", is_alarm)
    for _ in range(100 + runaways + 10):
        pass_time(accounts, 0.01)
        tick(accounts, allowance)
    assert accounts.read("seat", "show", "runs") == ["released"]
    assert all(accounts.read(f"a{number}", "show", "units") for number in range(runaways))


def test_months_end_by_the_wall_clock_does_not_hold_up_a_short_timer(accounts):
    for number in range(100):
        accounts.call(f"a{number}", "plan", 1, "_note", "closed", True)
    accounts.call("seat", "plan", 2, "_note", "released")
    pass_time(accounts, 2)
    tick(accounts, 4)
    assert accounts.read("seat", "show", "runs") == ["released"]
    assert sum(len(accounts.read(f"a{number}", "show", "runs")) for number in range(100)) == 3
    assert gauges(accounts)["timers_late_seconds"] == 1


def test_object_with_a_few_due_timers_runs_them_in_one_tick(accounts):
    for key in "abcd":
        for mark in range(3):
            accounts.call(key, "plan", 1, "_note", mark)
    pass_time(accounts, 1)
    tick(accounts, 6)
    assert [accounts.read(key, "show", "runs") for key in "abcd"] == [[0, 1, 2], [0, 1, 2], [], []]


def test_write_follows_an_overdue_alarm_although_the_wall_clock_has_gone_back(accounts):
    accounts.call("a", "plan", -100, "_grow", 1, True)
    accounts.at.wall_us -= 10**7
    assert accounts.call("a", "charge") == 1


def test_status_names_an_object_that_has_not_caught_up_for_five_seconds(runaway):
    for second in range(6):
        assert "timers_overdue" not in problems(runaway), second
        tick(runaway, 250)
        pass_time(runaway, 1)
    subject = "the object 'a'" if runaway.key else "the instance"
    assert problems(runaway)["timers_overdue"] == f"{subject} keeps running timers, and still has overdue ones"


def test_object_whose_few_timers_wait_long_for_their_share_is_not_reported(accounts):
    accounts.call("a", "plan", 0, "_repeat")
    for _ in range(10):
        tick(accounts, 8)
        pass_time(accounts, 10)
    assert problems(accounts) == {}


def test_callers_of_an_overdue_object_run_its_timers_only_once_per_second(runaway):
    for units in (1_000, 1_000, 2_000, 2_000):
        with pytest.raises(calls.TimersOverdue, match="stop them with `raftplug objects timers --stop`"):
            runaway.call("a", "charge")
        assert runaway.read("a", "show", "units") == units
        runaway.restart()
        pass_time(runaway, 0.5)


def test_stopped_timers_are_kept_as_failed_and_the_object_accepts_writes(runaway):
    for _ in range(6):
        tick(runaway, 250)
        pass_time(runaway, 1)
    assert runaway.apply({calls.STOP_TIMERS: runaway.key}) == 1
    assert runaway.call("a", "charge") == 0
    run(runaway, 0.1)
    assert list(problems(runaway)) == ["timer_failed"]
    (failure,) = runaway.machine.ledger.failed_timers.page("")
    assert (failure.method, failure.error) == ("_repeat", "TimerStopped: an operator has stopped it")
    runaway.apply({calls.RETRY_TIMERS: failure.id})
    assert has_work(runaway)


def test_stopping_leaves_later_timers_and_creates_no_object(accounts):
    accounts.call("a", "plan", 5, "_note", "later")
    accounts.call("a", "plan", 0, "_repeat")
    pass_time(accounts, 0.1)
    tick(accounts)
    assert [accounts.apply({calls.STOP_TIMERS: key}) for key in "aab"] == [1, 0, 0]
    run(accounts, 5)
    assert (accounts.read("a", "show", "runs"), accounts.machine.query({calls.COUNT: None})) == (["later"], 1)


def test_stopping_needs_a_key_only_for_keyed_objects(runaway):
    with pytest.raises(InvalidArgument):
        runaway.apply({calls.STOP_TIMERS: "" if runaway.key else "a"})


def test_operator_stops_and_deletes_an_object_whose_writes_time_out():
    with VirtualCluster(raftplug.keyed(Account), raftplug.Settings(history_bytes=4_096)) as cluster:
        cluster.leader()
        accounts = raftplug.objects(Account, cluster.client, 0.9)
        accounts["a"].plan(0, "_repeat", 1)
        cluster.sleep(0.1)
        with pytest.raises(TransitionFailed, match="TimersOverdue"):
            accounts.delete("a")
        assert raftplug.outbox(accounts).stop_timers("a") == 1
        assert accounts.delete("a")
        assert accounts.count() == 0


def test_stopping_timers_says_that_it_needs_the_upgrade():
    with supporting(9), VirtualCluster(raftplug.keyed(Account)) as cluster:
        outbox = raftplug.outbox(raftplug.objects(Account, cluster.client, 2))
        with pytest.raises(Unavailable, match=r"timers can be stopped once every member runs raftplug 0\.11"):
            outbox.stop_timers("a")


def test_command_stops_more_timers_than_one_entry_takes():
    with VirtualCluster(raftplug.keyed(Account), raftplug.Settings(history_bytes=4_096)) as cluster:
        accounts = raftplug.objects(Account, cluster.client)
        for _ in range(11):
            accounts.atomically(*[raftplug.Call("a", Account.plan, 5, "_close", 5_000)] * 100)
        cluster.sleep(6)
        command = ["objects", "timers", "--url", cluster.url, "--stop"]
        assert "--stop needs the KEY" in invoke(*command).stderr
        assert json.loads(invoke(*command, "a", "--json").stdout) == {"stopped": 1_100}
        assert accounts["a"].charge() == 0
