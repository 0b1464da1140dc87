"""A newer version of a class takes over the stored state without making replicas diverge."""

import logging
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal

import pytest

import raftplug
from raftplug import errors, logged
from raftplug.testing import advance
from support.plain_classes import Member


def shop(number, declared=None):
    """Return the first or second form of the class.  `declared` overrides its `version`."""
    if number == 1:

        @dataclass
        class Order:
            total: Decimal

    else:

        @dataclass
        class Order:
            total: Decimal
            notes: list = field(default_factory=list)
            placed: object = None

    class Shop(raftplug.Replicated):
        version = declared or number

        def __init__(self):
            self.orders = {}
            if number == 2:
                self.history, self.revenue = [], Decimal(0)

        @raftplug.replicated
        def place(self, total):
            id = len(self.orders)
            order = Order(total)
            if number == 2:
                self.history.append(order)
                self.revenue += total
                order.placed = logged.now()
            self.orders[id] = order
            if number == 2 and id:
                self.orders[id - 1].notes.append("followed")
            return order

        @raftplug.replicated
        def keep(self, order: Order):
            self.orders[len(self.orders)] = order

        if number == 2:

            @raftplug.replicated
            def refund(self, id):
                self.revenue -= self.orders.pop(id).total

        if version == 2:

            def migrate(self, old_version):
                self.history.append(f"from {old_version}")
                self.revenue = sum(order.total for order in self.orders.values())

    Shop.Order = Order
    return Shop


def started(kind, version=2):
    member = Member(kind)
    member.pass_time(0, version)
    return member


def test_before_the_first_seal_replicas_of_two_class_versions_agree_throughout_an_upgrade():
    old, new = shop(1), shop(2)
    first = Member(old, started(old))
    first.applier.set_sealed(False)
    first.call("place", Decimal(1))
    early = Member(new, first)
    early.applier.set_sealed(False)
    assert first.call("place", Decimal(2)) == early.call("place", Decimal(2))
    back = Member(old, early)  # A lagging member gets the snapshot of a member with the new code.
    assert vars(back.subject).keys() == {"orders"} and vars(back.subject.orders[1]) == {"total": 2}
    assert first.machine.digest() == early.machine.digest() == back.machine.digest()

    late = Member(new, first)
    late.applier.set_sealed(False)
    for each in (early, late):
        each.pass_time(1, version=3)
        assert each.subject.history == ["from 1"] and each.subject.revenue == 3
        each.call("place", Decimal(4))
        each.call("refund", 0)
    assert b"".join(early.snapshot()) == b"".join(late.snapshot())
    assert early.subject.history[1] is early.subject.orders[2] and early.subject.revenue == 6


def test_a_call_that_only_the_later_version_knows_fails_on_all_replicas_until_the_upgrade():
    old, new = shop(1), shop(2)
    first = started(old)
    first.call("place", Decimal(1))
    second = Member(new, first)
    request = second.plain(["keep", new.Order(Decimal(1), ["gift"])])
    first.plain = second.plain = list
    assert [first.call("refund", 0), second.call("refund", 0)] == ["ValueError", "UpgradePending"]
    assert [first.call(*request), second.call(*request)] == ["Undeclared", "UpgradePending"]
    second.pass_time(1, version=3)
    assert second.call(*request) is None and second.subject.orders[1].notes == ["gift"]


def test_a_new_group_of_a_later_version_is_not_migrated():
    member = started(shop(2))
    member.call("place", Decimal(1))
    member.pass_time(1, version=3)
    assert len(member.subject.history) == 1 and member.call("refund", 0) is None


def test_attributes_and_fields_added_without_a_new_version_are_usable_without_a_warning(caplog):
    first = started(shop(1))
    first.call("place", Decimal(1))
    second = Member(shop(2, declared=1), first)
    second.call("place", Decimal(2))
    assert second.subject.orders[0].notes == ["followed"] and len(second.subject.history) == 1
    assert not caplog.text


def test_older_class_rejects_the_state_of_a_newer_version():
    with pytest.raises(errors.MachineFailed, match="the state has version 2, and Shop has version 1"):
        Member(shop(1), started(shop(2)))


def test_an_edited_initial_value_does_not_change_a_stored_state():
    def account(balance):
        class Account(raftplug.Replicated):
            def __init__(self):
                self.balance, self.pin = balance, 1

            @raftplug.replicated
            def forget(self):
                del self.pin

        return Account

    first = started(account(100))
    first.call("forget")
    assert vars(Member(account(200), first).subject) == {"balance": 100}


def notebook(version=1, attribute="notes", fields=("text",), timer="_ring", slots=False, start=0):
    fields = [(each, str) if each == "required" else (each, str, "") for each in fields]
    note = make_dataclass("Note", fields, slots=slots, kw_only=True)

    def initialize(self):
        setattr(self, attribute, [])

    def write(self):
        self.count += 1
        getattr(self, attribute).append(note(text="a"))
        logged.call_later(60, getattr(self, timer), 1)

    members = {"version": version, "types": raftplug.Types(note), "count": start, timer: lambda self, number: None}
    return type(
        "Notebook", (raftplug.Replicated,), {**members, "__init__": initialize, "write": raftplug.replicated(write)}
    )


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("edit", "text"),
    [
        ({"attribute": "comments"}, "the state has Notebook.notes, .* has gained comments"),
        ({"attribute": "comments", "version": 2}, "keep notes for this version"),
        ({"fields": ["memo"], "slots": True, "version": 2}, "the state has Note.text, .* has gained memo"),
        ({"fields": ["text", "required"]}, "stored objects lack the new field Note.required"),
        ({"timer": "_other"}, "pending timers call Notebook._ring"),
    ],
)
def test_an_edit_that_would_lose_stored_data_is_refused(edit, text):
    first = started(notebook())
    first.call("write")
    with pytest.raises(errors.MachineFailed, match=text):
        Member(notebook(**edit), first)
    assert Member(notebook(version=2, fields=[]), first).subject.count == 1


def test_class_body_value_that_methods_assign_is_stored_and_ignores_later_edits():
    assert Member(notebook(start=7), started(notebook())).subject.count == 0


def bank(base):
    class Bank(base):
        def __init__(self):
            self.balances = {"a": 100, "b": 0}
            if base is not object:
                self.fee = Decimal(1)

        @raftplug.replicated
        def transfer(self, source, target, amount):
            self.balances[source] -= amount
            self.balances[target] += amount

        def total(self):
            return sum(self.balances.values())

    return Bank


def test_calls_become_atomic_only_once_every_member_runs_the_class_as_a_replicated_subclass():
    old, replayed = Member(bank(object)), Member(bank(raftplug.Replicated))
    for each in (old, replayed):
        assert each.call("transfer", "a", "x", 10) == "KeyError"
        each.pass_time(0, version=1)  # One member lacks the base class.
        assert each.call("transfer", "a", "x", 10) == "KeyError"
        assert each.read("total") == 80
    assert Member(bank(object), replayed).read("total") == 80
    loaded = Member(bank(raftplug.Replicated), old)
    for each in (replayed, loaded):
        each.pass_time(1, version=2)
        assert each.call("transfer", "a", "x", 10) == "KeyError"
        assert each.read("total") == 80 and each.subject.fee == 1
    assert replayed.machine.digest() == loaded.machine.digest() != b""


class Reminders(raftplug.Replicated):
    def __init__(self):
        self.rung, self.hours = [], 0
        logged.call_later(3600, self._hourly)

    @raftplug.replicated
    def remind(self, seconds, what, fails=False):
        timer = logged.call_later(seconds, self._ring, what, loudly=True)
        if fails:
            raise ValueError
        return timer

    @raftplug.replicated
    def cancel(self, timer, fails=False):
        was_pending = logged.cancel(timer)
        if fails:
            raise ValueError
        return was_pending

    @raftplug.replicated
    def stamp(self):
        return logged.now(), logged.uuid4(), logged.uuid4(), logged.random().random(), logged.serial()

    def _ring(self, what, *, loudly):
        self.rung.append(what)
        assert what != "broken"

    def _hourly(self):
        self.hours += 1
        logged.call_later(3600, self._hourly)


def test_timers_fire_once_in_time_order_also_on_a_replica_restored_from_a_snapshot(caplog):
    first = started(Reminders)
    timers = [first.call("remind", seconds, what) for seconds, what in ((30, "c"), (10, "a"), (20, "broken"), (5, "x"))]
    first.call("remind", 1, "never", True)
    assert [first.call("cancel", timers[1], True), first.call("cancel", timers[3])] == ["ValueError", True]
    for each in (first, Member(Reminders, first)):
        each.pass_time(9)
        assert each.subject.rung == [] and each.due() == 10_000_001
        each.pass_time(60)
        each.pass_time(61)
        assert each.subject.rung == ["a", "c"] and each.call("cancel", timers[0]) is False
    assert [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR] == [
        "the timer Reminders._ring failed, and changed nothing"
    ] * 2


def test_logged_time_uuids_and_random_numbers_are_identical_on_all_replicas():
    one, other = started(Reminders), started(Reminders)
    first = one.call("stamp")
    assert first == other.call("stamp") != one.call("stamp")
    now, id, next_id, *_ = one.machine.types.decode(first)
    assert now.timestamp() == 10**9 and id != next_id and id.version == 4


def test_in_a_unit_test_only_advance_moves_logged_time_and_fires_timers():
    reminders = Reminders()
    began = reminders.stamp()[0]
    reminders.remind(30, "tea")
    advance(reminders, 29)
    assert reminders.rung == []
    advance(reminders, 3 * 3600)
    assert reminders.rung == ["tea"] and reminders.hours == 3
    assert (reminders.stamp()[0] - began).total_seconds() == 29 + 3 * 3600


def test_logged_now_in_init_raises_invalid_argument():
    class Stamped(raftplug.Replicated):
        def __init__(self):
            self.created = logged.now()

    with pytest.raises(errors.InvalidArgument, match="has no value in __init__"):
        Stamped()


def test_digest_is_recorded_at_the_first_tick_of_each_new_second():
    member = started(Reminders)
    member.applier.digests.clear()
    for seconds in (0, 1, 1, 1, 7):
        member.pass_time(seconds)
    assert [member.applier.applied - index for index, _ in member.applier.digests] == [3, 0]
