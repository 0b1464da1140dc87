"""Tests for which classes and requests a machine accepts, before and after an upgrade.

A bare class has `@replicated` methods but does not derive from `Replicated`.
"""

import threading
from collections import defaultdict
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction
from functools import wraps

import pytest

import raftplug
from raftplug import Snapshot, Wait, errors, replicated
from raftplug.classes import calls, execution
from raftplug.machine.adapters import attached
from raftplug.machine.apply_context import Tick
from raftplug.testing import with_key
from support.carts import Driven
from support.cores import running
from support.plain_classes import Pair, Point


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


def test_replicated_method_named_migrate_can_be_called_like_any_other():
    one = box(migrate=replicated(lambda self, double: setattr(self, "double", double)))
    one.call("", "migrate", 8)
    assert vars(one.machine.subject) == {"value": 4}


def test_call_that_changes_the_object_of_another_state_machine_raises_read_only_state():
    other = box().machine.subject
    with pytest.raises(errors.ReadOnlyState):
        box(put=raftplug.unchecked(lambda self: other.put(1))).call("", "put")


def test_call_wakes_waiting_readers_only_if_it_changes_the_state():
    one = box(idle=replicated(lambda self: None))
    for value in (Decimal(1), 1 << 64):
        plain = one.machine.types.encode(value)
        assert one.apply({calls.TYPED: ["put", [], {"value": plain}]}) == plain and one.at.take_touched()
        assert one.read("", "value") == value
    assert one.call("", "idle") is None and not one.at.take_touched()


def test_malformed_request_raises_the_same_value_error_as_in_every_release():
    one, call = box(), ["put", [1], {}]
    for request in (7, [], [[]], "put", {"other": call}, {calls.CALL: call, calls.RECEIVE: 1, calls.SEALED: None}):
        for send in (one.apply, one.machine.query):
            with pytest.raises(ValueError, match=calls.UNKNOWN):
                send(request)


def test_query_for_protocol_3_support_waits_until_the_group_has_it():
    one = box()
    assert (one.apply({calls.RECEIVE: 1}), one.machine.query({calls.SEALED: None})) == (None, True)
    one.machine.effects_for(False)
    assert type(one.machine.query({calls.SEALED: None})) is Wait


def test_call_that_uses_a_new_parameter_raises_upgrade_pending_until_the_upgrade():
    members = {"put": lambda self, value, more=0: more, "twice": staticmethod(lambda a: 2 * a), "rest": lambda *a: a[1]}
    one = box(**members | {"put": Box.put})
    one.restart(type("Box", (Box,), {**members, "version": 2}))
    assert (one.call("", "put", 1), one.read("", "twice", 1), one.read("", "rest", 1)) == (0, 2, 1)
    assert one.outcome("call", "", "put", 1, 2)[0] == "UpgradePending"
    assert type(one.machine.query({calls.VERSION: 2})) is Wait
    one.upgrade()
    assert (one.call("", "put", 1, 2), one.machine.query({calls.VERSION: 2})) == (2, True)


def test_state_stored_without_the_replicated_base_rejects_newer_request_types_before_an_upgrade():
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


def test_calls_before_the_first_tick_see_each_others_changes():
    one = box(add=replicated(lambda self: self.put(self.value + 1)))
    one.at = type(one.at)()
    assert [one.call("", "add") for _ in "12"] == [1, 2]


def test_class_without_the_replicated_base_keeps_its_own_create_snapshot():
    members = {"close": replicated(lambda self: None), "create_snapshot": lambda self, index, term: "own"}
    machine = attached(type("Bare", (), members)())
    assert machine.create_snapshot(1, 1) == "own" and not hasattr(machine, "close")


def test_snapshot_without_the_replicated_base_keeps_attribute_deletions_and_class_level_lists():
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


def bare_machine(**members):
    return attached(type("Bare", (), {"put": replicated(lambda self, value: value), **members})())


def test_snapshot_of_a_class_without_the_replicated_base_omits_class_constants():
    share = replicated(lambda self: setattr(self, "own", self.NAMES))
    machine = bare_machine(__tags__=[], opaque=[object()], NAMES=["a"], create_snapshot=share)
    machine.apply_transition(["create_snapshot"])
    assert machine.create_snapshot(1, 1).data == {"own": ["a"]} and "__tags__" not in vars(machine.subject)


def test_uncopyable_attribute_of_a_class_without_the_replicated_base_is_named_in_a_type_error():
    machine = bare_machine(__init__=lambda self: setattr(self, "lock", threading.Lock()))
    with pytest.raises(TypeError, match=r"Bare\.lock is"):
        machine.apply_transition(["put", 1])


def test_subclass_that_adds_types_or_replicated_methods_stays_the_same_kind_of_state_machine():
    typed = attached(type("Typed", (raftplug.StateMachine,), {"types": raftplug.Types()})())
    for base, members in (bare_machine(), {"types": raftplug.Types()}), (typed, {"put": replicated(lambda self: 0)}):
        assert type(attached(type("Derived", (type(base.subject),), members)())).__bases__ == type(base).__bases__


def test_result_exactly_at_the_size_and_item_limits_is_accepted(monkeypatch):
    for name in ("LARGEST_RESULT", "_MAX_ITEMS"):
        monkeypatch.setattr(running(execution), name, 3)
    one = box(items=lambda self: iter("abc"))
    assert (one.call("", "put", "ab"), one.read("", "items")) == ("ab", [*"abc"])


def test_loading_a_string_in_place_of_a_class_level_list_sets_only_an_instance_attribute():
    machine = bare_machine(shared=[1], kind=classmethod(lambda cls: cls))
    machine.set_snapshot(Snapshot(1, 1, {"shared": "text"}))
    assert (machine.subject.shared, type(machine.subject).shared) == ("text", [1])


def test_decorator_above_replicated_runs_as_part_of_the_call():
    assert box(put=wraps(Box.put)(lambda self, value: Box.put(self, value + 1))).call("", "put", 1) == 2


def test_class_attributes_may_be_assigned_in_init_or_if_they_have_dunder_names():
    one = box(
        __init__=lambda self: setattr(type(self), "made", 1), put=lambda self: setattr(type(self), "__doc__", "a")
    )
    one.call("", "put")
    assert (one.machine.subject.made, one.machine.subject.__doc__) == (1, "a")


def test_read_methods_exclude_replicated_dunder_methods_and_inherited_state_machine_hooks():
    members = {"__len__": replicated(lambda self: 0), "unbound": lambda: 0}
    one = Driven(type("Box", (type(bare_machine().subject), raftplug.Replicated), members))
    assert [*one.machine.state.definition.reads] == ["unbound"]


def test_class_version_is_not_stored_even_if_a_method_assigns_an_attribute_named_version():
    def put(self, document):
        document.version = 5

    assert vars(box(put=put, version=2).machine.subject) == {"value": 0}


def test_class_used_in_a_method_of_a_declared_type_is_declared_automatically():
    helper = type("Helper", (), {"make": lambda self: (Pair(1), Exception)})
    one = box(types=raftplug.Types(helper), put=lambda self: self.value.make())
    assert [*one.machine.types.classes()] == ["Helper", "Pair"]


def test_read_before_the_first_seal_returns_a_declared_iterable_object_without_iterating_it():
    @dataclass
    class Cursor:
        at: Fraction
        __iter__ = __next__ = lambda self: 1 / 0

    one = box(cursor=lambda self, at: Cursor(at))
    one.machine.effects_for(False)
    assert one.read("", "cursor", one.machine.types.encode(Fraction(1))) == Cursor(1)


def test_logged_key_works_in_a_function_called_by_a_local_read():
    def labeled(text):
        return text + raftplug.logged.key()

    assert with_key(type("Box", (Box,), {"label": lambda self: labeled("of ")})(), "a").label() == "of a"


def test_recursive_defaultdict_factory_with_a_closure_survives_a_restart():
    def reset(self):
        def tree():
            return marks and defaultdict(tree)

        marks = [object()]
        self.value = tree()

    (one := box(__init__=reset, put=lambda self: reset(self))).call("", "put")
    one.restart()
    assert one.machine.subject.value.default_factory() == {}


def test_a_method_may_wrap_a_built_in_function_or_a_class(caplog):
    members = {"_size": wraps(len)(lambda self, items: len(items)), "_make": staticmethod(type("Own", (Point,), {}))}
    one = box(**members, put=lambda self: self._make(self._size("a")).x)
    assert one.call("", "put") == 1 and not caplog.text


def test_typed_call_works_when_the_logged_wall_clock_is_zero():
    (one := box()).at.set_tick(Tick(0, 0, b"12345678", 2))
    assert one.apply({calls.TYPED: ["put", [1], {}]}) == 1


def test_a_declared_descriptor_in_the_class_body_gets_no_warning(caplog):
    kind = type("Field", (), {"__get__": lambda *_: 0})
    assert box(types=raftplug.Types(kind), field=kind()) and not caplog.text
