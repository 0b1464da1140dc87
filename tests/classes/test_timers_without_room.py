"""A write does not overtake a timer that lacks room in the outbox or the quota, and neither can block the other."""

from contextlib import suppress
from zlib import crc32

import pytest

import raftplug
from raftplug import logged
from raftplug.classes import calls
from raftplug.classes.stored_groups.contents import _timer
from raftplug.errors import QuotaExceeded
from support.carts import Driven
from support.periods import Account, drain, fill_outbox, gauges, has_work, pass_time, problems, run, tick

OUTBOX = 4_096
QUOTA = 10_000
TOO_MUCH = QUOTA + OUTBOX


def driven(directory, **limits):
    group = Driven(Account, directory, cache_objects=1)
    group.at.history_bytes = OUTBOX
    group.at.max_state_bytes = limits.get("quota", QUOTA)
    return group


@pytest.fixture(params=["single", "keyed"])
def account(request, tmp_path):
    return driven(tmp_path if request.param == "keyed" else None)


@pytest.fixture
def accounts(tmp_path):
    return driven(tmp_path, quota=1 << 20)


def invoices(bodies):
    return [body[1] for body in bodies if body[0] == "invoice"]


# The outbox


@pytest.mark.parametrize("is_alarm", [False, True])
def test_timer_that_meets_a_full_outbox_runs_as_soon_as_there_is_room(account, is_alarm):
    fill_outbox(account)
    account.call("a", "plan", 1, "_close", 0, is_alarm)
    assert run(account, 5) <= 6
    account.restart()
    assert account.read("a", "show", "period") == 0
    assert not has_work(account)
    drain(account)
    assert has_work(account)
    tick(account)
    assert invoices(drain(account)) == [0]
    assert account.machine.due() is None
    assert account.machine.ledger.late.plain() is None


@pytest.mark.parametrize("has_ticked", [False, True])
def test_write_runs_its_timer_beyond_the_limit_of_the_outbox(account, has_ticked):
    fill_outbox(account)
    account.call("a", "plan", 1, "_close", 500)
    run(account, 2) if has_ticked else pass_time(account, 2)
    assert account.call("a", "charge") == 1
    assert account.machine.ledger.backlog.size > OUTBOX
    assert account.machine.ledger.late.count == 0
    assert invoices(drain(account)) == [0]


def test_later_timers_of_an_object_wait_behind_one_that_lacks_room_in_the_outbox(account):
    fill_outbox(account)
    account.call("a", "plan", 1)
    account.call("a", "plan", 2, "_note", "later")
    account.call("a", "plan", 2, "_note", "alarm", True)
    assert run(account, 5) <= 6
    assert account.read("a", "show", "runs") == []
    drain(account)
    run(account, 0.1)
    assert account.read("a", "show", "runs") == ["later", "alarm"]


def test_waiting_objects_cost_one_attempt_per_second_and_hold_up_no_other_object(accounts):
    fill_outbox(accounts)
    for number in range(30):
        accounts.call(f"a{number}", "plan", 1)
    accounts.call("quiet", "plan", 2, "_note", "ran")
    run(accounts, 2)
    assert accounts.read("quiet", "show", "runs") == ["ran"]
    assert gauges(accounts)["objects_waiting_for_room"] == 30
    attempts = []
    accounts.machine._run_timers_of_object = lambda *arguments, usual=accounts.machine._run_timers_of_object: (
        attempts.append(1) or usual(*arguments)
    )
    run(accounts, 5)
    assert len(attempts) == 5


def test_months_end_leaves_room_for_calls_and_raises_no_alarm(accounts):
    for number in range(100):
        accounts.call(f"a{number}", "plan", 1, "_close", 0, number % 2)
    closed = []
    run(accounts, 1)
    while len(closed) < 100:
        accounts.call("caller", "send", 0)
        assert problems(accounts) == {}
        closed += invoices(drain(accounts))
        assert has_work(accounts) or len(closed) == 100
        run(accounts, 0.1)
    assert closed == [0] * 100
    assert list(accounts.machine.state_notes()) == []


def test_status_shows_late_timers_at_once_and_reports_a_problem_after_a_minute_without_room(account):
    fill_outbox(account)
    account.call("a", "plan", 1)
    run(account, 11)
    assert gauges(account)["timers_late_seconds"] == pytest.approx(10)
    assert list(account.machine.state_notes()) == [
        "timers run 10 s late",
        "objects whose timers wait for room in the outbox or the quota: 1",
    ]
    assert "timers_blocked" not in problems(account)
    run(account, 50)
    assert problems(account)["timers_blocked"].endswith("room: 1; none has got any for 60 s")
    drain(account)
    run(account, 0.1)
    assert (problems(account), gauges(account)["timers_late_seconds"]) == ({}, 0)


def test_raising_history_bytes_lets_waiting_timers_run(account):
    fill_outbox(account)
    account.call("a", "plan", 1)
    run(account, 2)
    account.at.history_bytes *= 10
    run(account, 1)
    assert account.read("a", "show", "period") == 1


def test_timer_whose_message_never_fits_holds_up_no_other_waiting_object(accounts):
    fill_outbox(accounts)
    accounts.call("a", "plan", 1, "_close", 2 * OUTBOX)
    accounts.call("b", "plan", 1)
    run(accounts, 2)
    drain(accounts)
    assert run(accounts, 3) <= 4
    assert [accounts.read(key, "show", "period") for key in "ab"] == [0, 1]


def test_messages_that_wait_in_a_lane_or_have_failed_do_not_crowd_out_timers(accounts):
    for _ in range(12):
        accounts.call("filler", "send", 0)
        id, attempt, *_ = accounts.apply({calls.RECEIVE: 30})
        accounts.apply({calls.KEEP: [id, attempt, "failed"]})
    assert accounts.machine.ledger.backlog.size > 0.4 * OUTBOX
    accounts.call("a", "plan", 1)
    run(accounts, 1)
    assert accounts.read("a", "show", "period") == 1


def test_handlers_keep_their_reserve_on_top_of_what_the_timers_of_writes_have_emitted(accounts):
    for number in range(40):
        accounts.call(f"a{number}", "plan", 1, "_close", 400)
    pass_time(accounts, 1)
    for number in range(40):
        accounts.call(f"a{number}", "charge")
    assert accounts.machine.ledger.backlog.size > 5 * OUTBOX
    accounts.restart()
    batch = accounts.apply({calls.RECEIVE_MANY: [30, 10]})
    assert len(batch) == 10
    accounts.apply({calls.HANDLING: [batch[0][0], accounts.addressed("a0", ["send", 400])]})
    with pytest.raises(QuotaExceeded):
        accounts.call("a0", "send", 0)
    drain(accounts)
    assert len(accounts.machine.ledger.backlog.plain()) == 5  # The excess has ended, so 0.10.0 could read this part.


def test_quota_bounds_what_the_timers_of_writes_emit(account):
    account.call("a", "plan", 1, "_repeat", 500)
    pass_time(account, 1)
    for _ in range(3):
        with pytest.raises(QuotaExceeded, match="a due timer of this object lacks room"):
            account.call("a", "charge")
    assert QUOTA < account.machine.ledger.backlog.size <= QUOTA + 2 * OUTBOX


def test_waiting_object_stays_in_the_queue_after_a_failed_transaction(accounts):
    accounts.call("a", "plan", 1, "_grow", 1 << 19)
    accounts.at.max_state_bytes = QUOTA
    run(accounts, 1)
    with pytest.raises(TypeError):
        accounts.apply({calls.ATOMICALLY: [{calls.DELETE: "a"}, {"key": "b", "call": ["charge", 1]}]})
    assert accounts.machine.ledger.late.waiting == 1
    accounts.at.max_state_bytes = 1 << 20
    run(accounts, 10)
    assert accounts.read("a", "show", "period") == 1


# The quota


def test_timer_may_exceed_the_quota_by_history_bytes(account):
    account.call("a", "write", QUOTA - 1_000)
    account.call("a", "plan", 1, "_grow", OUTBOX)
    run(account, 1)
    assert account.read("a", "show", "period") == 1
    assert account.at.max_state_bytes == QUOTA


@pytest.fixture(params=["tick", "write"])
def blocked(request, account):
    """An account whose due timer would fit only without its text."""
    account.call("a", "write", 5_000)
    account.call("a", "plan", 1, "_grow", TOO_MUCH - 3_000)
    run(account, 2) if request.param == "tick" else pass_time(account, 2)
    return account


@pytest.mark.parametrize("call", [["charge"], ["send", 0], ["write", 5_000], ["write", 5_001], ["plan", 1]])
def test_write_that_frees_no_space_is_refused_while_a_timer_exceeds_the_reserve(blocked, call):
    with pytest.raises(QuotaExceeded, match="only a call that frees space"):
        blocked.call("a", *call)
    blocked.restart()
    with pytest.raises(QuotaExceeded, match="only a call that frees space"):
        blocked.apply(blocked.addressed("a", {calls.ONCE: ["key", 60, call]}))
    assert (blocked.read("a", "show", "units"), drain(blocked)) == (0, [])


def test_write_that_frees_space_goes_ahead_and_the_next_write_follows_the_timer(blocked):
    blocked.call("a", "write", 0)
    assert blocked.read("a", "show", "period") == 0
    assert blocked.call("a", "charge") == 1
    size = blocked.machine.state_sizes()["state"]
    blocked.restart()
    blocked.call("a", "charge")
    assert blocked.machine.state_sizes()["state"] == size
    assert blocked.machine.ledger.late.count == 0


def test_write_that_only_gives_up_a_name_goes_ahead_of_a_postponed_timer(tmp_path):
    class Named(Account):
        @raftplug.replicated
        def name(self, is_wanted):
            return logged.claim("ann") if is_wanted else logged.unclaim("ann")

    group = Driven(Named, tmp_path)
    group.at.history_bytes, group.at.max_state_bytes = OUTBOX, QUOTA
    group.call("a", "name", True)
    group.call("a", "plan", 1, "_grow", 2 * TOO_MUCH)
    run(group, 2)
    assert group.call("a", "name", False)
    with pytest.raises(QuotaExceeded, match="only a call that frees space"):
        group.call("a", "name", False)


def test_postponed_timer_is_tried_again_every_ten_seconds(blocked):
    assert run(blocked, 25) <= 4
    blocked.call("a", "write", 0)
    run(blocked, 10)
    assert blocked.read("a", "show", "period") == 1


def test_cancelling_a_postponed_timer_lets_writes_continue(blocked):
    blocked.call("a", "cancel")
    assert blocked.call("a", "charge") == 0
    run(blocked, 10)
    assert (blocked.machine.due(), blocked.machine.ledger.late.count) == (None, 0)


@pytest.mark.parametrize("request_", [{calls.DELETE: "a"}, {"key": "a", "call": ["leave"]}])
def test_object_with_a_postponed_timer_can_be_deleted(tmp_path, request_):
    accounts = driven(tmp_path)
    accounts.call("a", "plan", 1, "_grow", TOO_MUCH)
    run(accounts, 1)
    accounts.apply(request_)
    run(accounts, 11)
    assert (accounts.machine.query({calls.COUNT: None}), accounts.machine.ledger.late.count) == (0, 0)


def test_later_timer_can_free_the_space_that_many_postponed_ones_lack_and_they_keep_their_order(account):
    account.call("a", "write", 3_000)
    account.call("a", "plan", 3, "_shrink")
    for size, is_alarm in ((2, True), (1, False), (1.5, True)):
        account.call("a", "plan", size, "_grow", round(100 * size), is_alarm)
    account.at.max_state_bytes = account.at.history_bytes = 1_000
    run(account, 2.5)
    assert account.read("a", "show", "runs") == []
    account.restart()
    run(account, 11)
    assert account.read("a", "show", "runs") == [100, 150, 200]


def test_write_runs_more_postponed_timers_than_one_batch_has(account):
    account.at.max_state_bytes = 1 << 20
    account.call("a", "write", 50_000)
    for _ in range(250):
        account.call("a", "plan", 1, "_grow", 200)
    account.at.max_state_bytes = 1
    run(account, 1)
    account.at.max_state_bytes = 1 << 20
    assert account.call("a", "charge") == 250


def test_timer_that_raises_quota_exceeded_itself_is_delayed_and_blocks_no_write(account):
    account.call("a", "plan", 1, "_refuse")
    run(account, 1)
    assert account.call("a", "charge") == 0
    assert account.machine.due() == account.at.time_us + 10**7


def test_postponed_timer_is_listed_as_pending_with_the_time_when_it_was_due():
    shown = _timer(1, [-2 - 10**15, "_grow", [], []], secrets=False, clock_offset_us=0)
    assert (shown["status"], shown["due"]) == ("pending", "2001-09-09T01:46:40+00:00")


# Earlier rules


def replay_of_protocol_9(directory):
    """Run timers into a full outbox and a full quota, and return the digest after each step."""
    group = driven(directory)
    group.machine.effects_for(True, 9)
    digests = []
    fill_outbox(group)
    for key in "abc":
        group.call(key, "plan", 1, "_repeat", 100, key == "b")
        group.call(key, "plan", 1, "_grow", 6_000)
    for step in range(30):
        pass_time(group, 0.5)
        group.at.index += 1
        group.machine.tick(group.at) if step % 3 else None
        with suppress(QuotaExceeded):
            group.call("abc"[step % 3], "charge")
        if step == 20:
            drain(group)
        digests.append(group.machine.digest() + repr([group.machine.due(), group.machine.ledger.plain()]).encode())
    return digests


@pytest.mark.parametrize(("is_keyed", "checksum"), [(False, 3602406955), (True, 9060198)])
def test_entries_of_protocol_9_delay_timers_exactly_as_release_0_10_did(tmp_path, is_keyed, checksum):
    """The checksums were computed with that release."""
    assert crc32(b"".join(replay_of_protocol_9(tmp_path if is_keyed else None))) == checksum
