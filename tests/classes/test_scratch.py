"""A wrapt decorator may keep a lock or a helper on the object or its class, and neither becomes replicated state."""

import logging
import threading

import pytest
import wrapt

from raftplug import Replicated, replicated
from raftplug.classes import bare
from raftplug.errors import InvalidTransition, ReadOnlyState
from support.carts import Driven


@wrapt.decorator
def own_lock(wrapped, instance, args, kwargs):
    if not hasattr(instance, "_lock"):
        instance._lock = threading.RLock()
        instance._log = logging.getLogger("counter")
    with instance._lock:
        return wrapped(*args, **kwargs)


@wrapt.decorator
def class_lock(wrapped, instance, args, kwargs):
    if not hasattr(instance, "_lock"):
        type(instance)._lock = threading.RLock()
    with instance._lock:
        return wrapped(*args, **kwargs)


@wrapt.decorator
def counted(wrapped, instance, args, kwargs):
    instance.calls = getattr(instance, "calls", 0) + 1
    return wrapped(*args, **kwargs)


def stacked(function):
    return wrapt.synchronized(own_lock(function))


def above(decorator):
    return lambda function: decorator(replicated(function))


def below(decorator):
    return lambda function: replicated(decorator(function))


each_side = pytest.mark.parametrize("side", [above, below])
each_lock = pytest.mark.parametrize("decorator", [wrapt.synchronized, own_lock, class_lock, stacked])


def counter(decorate, base=Replicated):
    class Counter(base):
        def __init__(self):
            self.count = 0

        @decorate
        def add(self, number):
            self.count += number
            return self.count

        @decorate
        def twice(self, number):
            self.add(number)
            return self.add(number)

        @decorate
        def keep_function(self):
            self.function = len

        @decorate
        def assign_to_class(self):
            setattr(self.__class__, "limit".lower(), 1)

    return Counter


@pytest.mark.slow_cases
@each_side
@each_lock
@pytest.mark.parametrize("is_keyed", [False, True])
def test_lock_that_a_decorator_adds_to_the_instance_does_not_become_replicated_state(
    side, decorator, is_keyed, tmp_path
):
    kind = counter(side(decorator))
    running, restarted = (Driven(kind, tmp_path / name if is_keyed else None) for name in "ab")
    for replica in (running, restarted):
        assert replica.call("k", "add", 1) == 1
    restarted.restart()
    for replica in (running, restarted):
        replica.machine.take_effects()
        assert replica.call("k", "twice", 2) == 5
        assert list(vars(replica.machine.subject)) == ["count"]
    assert running.machine.take_effects() == restarted.machine.take_effects()
    for replica in (running, restarted):
        replica.machine.store.close()


@each_side
@each_lock
def test_lock_added_by_a_decorator_is_not_in_the_snapshot_of_a_class_without_the_replicated_base(side, decorator):
    subject = counter(side(decorator), object)()
    assert [subject.apply_transition(["twice", 1]) for _ in range(2)] == [2, 4]
    assert subject.create_snapshot(2, 1).data == bare.BareMachine(subject).create_snapshot(2, 1).data == {"count": 4}


@each_side
def test_decorated_method_still_cannot_store_functions_or_assign_to_the_class(side):
    subject = counter(side(own_lock))()
    with pytest.raises(InvalidTransition, match="cannot be stored"):
        subject.keep_function()
    with pytest.raises(ReadOnlyState, match="belongs to the class"):
        subject.assign_to_class()


@each_side
def test_plain_data_that_a_decorator_assigns_is_stored(side):
    subject = counter(side(counted))()
    subject.twice(1)
    assert vars(subject) == {"count": 2, "calls": 3}


@pytest.mark.parametrize(
    ("side", "protocol", "works"), [(above, 3, True), (above, 4, False), (below, 3, False), (below, 4, False)]
)
def test_wrapt_synchronized_works_above_replicated_under_protocol_3_but_fails_under_protocol_4(side, protocol, works):
    driven = Driven(counter(side(wrapt.synchronized)))
    driven.machine.effects_for(True, protocol)
    assert (driven.outcome("call", "", "add", 1) == 1) == works


def test_wrapt_synchronized_works_in_helpers_reads_and_nested_objects():
    @wrapt.decorator
    def with_count(wrapped, instance, args, kwargs):
        return instance.count, wrapped(*args, **kwargs)

    class Part(Replicated):
        def __init__(self):
            self.count = 0

        @wrapt.synchronized
        @replicated
        def add(self):
            self.count += 1

        @wrapt.synchronized
        def get(self):
            return self.count

    class Whole(Replicated):
        part: Part

        def __init__(self):
            self.count = 0
            self.part = Part()

        @replicated
        def add(self):
            with wrapt.synchronized(self):
                self._add()

        @wrapt.synchronized
        def _add(self):
            self.count += 10
            self.part.add()

        @with_count
        def get(self):
            return self.part.get()

    driven = Driven(Whole)
    driven.call("", "add")
    driven.restart()
    driven.call("", "add")
    assert driven.read("", "get") == (20, 2)
