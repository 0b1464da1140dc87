"""Which classes and which requests a machine accepts, before and after an upgrade."""

from decimal import Decimal

import pytest

import raftplug
from raftplug import Snapshot, Wait, errors, replicated
from raftplug.adapters import attached
from raftplug.classes import calls
from support.carts import Driven


class Box(raftplug.Replicated):
    def __init__(self):
        self.value = 0

    @replicated
    def put(self, value):
        self.value = value
        return value

    def value(self):
        return self.value

    @property
    def double(self):
        return 2 * self.value

    @double.setter
    def double(self, double):
        self.value = double // 2


def box(**members):
    return Driven(type("Box", (Box,), members))


def test_an_invalid_class_is_refused():
    async def stream(self):
        yield

    for members, text in [
        *(({"version": each}, "whole number") for each in ("2", True, 0, 1 << 64)),
        *(({"put": each}, "async or yield") for each in (stream, lambda self: (yield))),
        ({"__slots__": ("a",)}, "__slots__"),
        ({"migrate": lambda self, old: None}, "never be called"),
    ]:
        with pytest.raises(errors.InvalidArgument, match=text):
            type("Box", (Box,), members)()
    for kind in (dict, Box()):
        with pytest.raises(errors.InvalidArgument, match="subclass"):
            raftplug.objects(kind, None)


def test_a_setter_runs_and_a_replicated_method_may_be_named_migrate():
    one = box(migrate=replicated(lambda self, double: setattr(self, "double", double)))
    one.call("", "migrate", 8)
    assert vars(one.machine.subject) == {"value": 4}


def test_a_call_cannot_change_an_object_that_another_replica_drives():
    other = box().machine.subject
    with pytest.raises(errors.ReadOnlyState):
        box(put=lambda self: other.put(1)).call("", "put")


def test_keywords_and_large_results_are_converted_and_only_a_change_wakes_readers():
    one = box(idle=replicated(lambda self: None))
    for value in (Decimal(1), 1 << 64):
        plain = one.machine.types.encode(value)
        assert one.apply({calls.TYPED: ["put", [], {"value": plain}]}) == plain and one.at.take_touched()
        assert one.read("", "value") == value
    assert one.call("", "idle") is None and not one.at.take_touched()


def test_a_request_that_is_no_call_is_refused_as_by_every_release():
    one, call = box(), ["put", [1], {}]
    for request in (7, [], [[]], "put", {"other": call}, {calls.CALL: call, calls.RECEIVE: 1, calls.SEALED: None}):
        for send in (one.apply, one.machine.query):
            with pytest.raises(ValueError, match=calls.UNKNOWN):
                send(request)


def test_a_worker_finds_no_message_in_a_new_group_and_a_caller_can_wait_for_seals():
    one = box()
    assert (one.apply({calls.RECEIVE: 1}), one.machine.query({calls.SEALED: None})) == (None, True)
    one.machine.effects_for(False)
    assert type(one.machine.query({calls.SEALED: None})) is Wait


def test_a_new_parameter_waits_for_the_upgrade():
    members = {"put": lambda self, value, more=0: more, "twice": staticmethod(lambda a: 2 * a), "rest": lambda *a: a[1]}
    one = box(**members | {"put": Box.put})
    one.restart(type("Box", (Box,), {**members, "version": 2}))
    assert (one.call("", "put", 1), one.read("", "twice", 1), one.read("", "rest", 1)) == (0, 2, 1)
    assert one.outcome("call", "", "put", 1, 2)[0] == "UpgradePending"
    assert type(one.machine.query({calls.VERSION: 2})) is Wait
    one.upgrade()
    assert (one.call("", "put", 1, 2), one.machine.query({calls.VERSION: 2})) == (2, True)


def test_beside_members_without_the_base_class_only_their_requests_are_served():
    one = box(spoil=replicated(lambda self: self.put({1}) and None), size=lambda self: len(self.value))
    for data in (["a"], {1: 2}):
        with pytest.raises(ValueError, match="not that of a plain class"):
            one.machine.set_snapshot(Snapshot(1, 1, data))
    one.machine.set_snapshot(Snapshot(1, 1, {"value": 1}))
    assert one.apply({calls.CALL: ["put", [], {"value": 2}]}) == 2 and one.call("", "put", calls.TYPED) == calls.TYPED
    assert one.outcome("apply", {calls.TYPED: ["put", [1], {}]})[0] == "UpgradePending"
    assert one.outcome("read", "", "double")[0] == "UpgradePending"
    assert one.outcome("apply", {calls.ONCE: ["k", 1, ["put", 1]]})[0] == "ValueError"
    one.call("", "spoil")
    assert (one.outcome("call", "", "put", 1)[0], one.read("", "size")) == ("TypeError", 1)
    assert (one.machine.digest(), one.machine.state_sizes()) == (b"", {})


def test_entries_without_a_logged_time_build_on_each_other():
    one = box(add=replicated(lambda self: self.put(self.value + 1)))
    one.at = type(one.at)()
    assert [one.call("", "add") for _ in "12"] == [1, 2]


def test_a_bare_class_keeps_its_own_snapshots_and_no_replicated_method_is_taken_for_a_hook():
    members = {"close": replicated(lambda self: None), "create_snapshot": lambda self, index, term: "own"}
    machine = attached(type("Bare", (), members)())
    assert machine.create_snapshot(1, 1) == "own" and not hasattr(machine, "close")


def test_a_snapshot_of_a_bare_class_restores_deletions_and_the_list_of_a_class_method():
    def bare():
        class Bare:
            shared, own = [], []

            def __init__(self):
                self.pin, self.own = 1, [5]

            @replicated
            def change(self):
                del self.pin
                self.add()

            @classmethod
            def add(cls):
                cls.shared.append(1)

        return attached(Bare())

    one, other = bare(), bare()
    one.apply_transition(["change"])
    other.set_snapshot(one.create_snapshot(1, 1))
    assert (type(other.subject).shared, vars(other.subject)) == ([1], {"own": [5]})
