"""Other decorators work above or below `@replicated`, or the error explains the right order."""

import contextlib
import functools
import time
import typing

import pydantic
import pytest
import tenacity
import typing_extensions
import wrapt
from opentelemetry.sdk.trace import TracerProvider

import raftplug
from raftplug import Replicated, replicated
from raftplug.classes import bare
from raftplug.classes.definition import definition_of
from raftplug.errors import InvalidArgument, UnsafeCode
from raftplug.machine.fingerprint import code_of


def with_wraps(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs) + 100

    return wrapper


def without_wraps(function):
    return lambda *args, **kwargs: function(*args, **kwargs) + 100


class Unnamed:
    def __init__(self, function):
        self._method = function

    def __get__(self, subject, owner):
        return functools.partial(self, subject)

    def __call__(self, *args, **kwargs):
        return self._method(*args, **kwargs) + 100


class Named(Unnamed):
    def __init__(self, function):
        super().__init__(function)
        functools.update_wrapper(self, function)


class Binding(Named):
    def __get__(self, subject, owner):
        return self if subject is None else lambda *args: self._method.__get__(subject, owner)(*args) + 100


@wrapt.decorator
def by_wrapt(wrapped, instance, args, kwargs):
    return wrapped(*args, **kwargs) + (100 if instance is not None else -1)


@contextlib.contextmanager
def section():
    yield


# By name: the decorator, what it adds to the result, and whether it works above `@replicated`.
DECORATORS = {
    "wraps": (with_wraps, 100, True),
    "no wraps": (without_wraps, 100, False),
    "object": (Unnamed, 100, False),
    "object with update_wrapper": (Named, 100, True),
    "object that binds": (Binding, 100, True),
    "wrapt": (by_wrapt, 100, True),
    "contextmanager": (section(), 0, True),
    "singledispatchmethod": (functools.singledispatchmethod, 0, False),
    "final": (typing.final, 0, True),
    "override": (typing_extensions.override, 0, True),
    "deprecated": (typing_extensions.deprecated("old", category=None), 0, True),
    "validate_call": (pydantic.validate_call, 0, True),
    "tenacity": (tenacity.retry(stop=tenacity.stop_after_attempt(2), reraise=True), 0, True),
    "span": (TracerProvider(shutdown_on_exit=False).get_tracer("test").start_as_current_span("add"), 0, True),
    "replicated": (replicated, 0, True),
}
ORDER = "put @raftplug.replicated first"
each_decorator = pytest.mark.parametrize(("decorator", "more", "works_above"), DECORATORS.values(), ids=DECORATORS)


def above(decorator):
    return lambda function: decorator(replicated(function))


def below(decorator):
    return lambda function: replicated(decorator(function))


def counter(decorate, base=Replicated):
    class Counter(base):
        def __init__(self):
            self.count = 0

        @decorate
        def add(self, number: int) -> int:
            self.count += number
            return self.count

        @replicated
        def twice(self, number):
            self.add(number)
            return self.count * 2

    return Counter


def assert_is_a_write(kind, more):
    assert "add" in definition_of(kind).writes and "add" not in definition_of(kind).reads
    subject = kind()
    assert (subject.add(2), subject.add(2), subject.twice(1)) == (2 + more, 4 + more, 10)


@pytest.mark.slow_cases
@each_decorator
def test_every_decorator_works_below_replicated(decorator, more, works_above):
    assert_is_a_write(counter(below(decorator)), more)
    plain = counter(below(decorator), object)()
    assert plain.apply_transition(["add", 2]) == 2 + more


@pytest.mark.slow_cases
@each_decorator
def test_decorator_above_replicated_works_or_the_error_explains_the_order(decorator, more, works_above):
    kind = counter(above(decorator))
    if works_above:
        return assert_is_a_write(kind, more)
    subject = kind()
    with pytest.raises(InvalidArgument, match=ORDER):
        subject.add(2)
    assert subject.twice(1) == 2  # A replicated method may call it.
    if "add" not in definition_of(kind).reads:
        with raftplug.Client("memory://decorators") as client, pytest.raises(AttributeError, match=ORDER):
            raftplug.proxy(kind, client).add(2)
    return None


@each_decorator
def test_query_cannot_run_a_decorated_write_method_of_a_class_without_the_replicated_base(decorator, more, works_above):
    subject = counter(above(decorator), object)()
    if "add" in getattr(subject, bare.NAMES):
        assert subject.apply_transition(["add", 2]) == 2 + more
    else:
        with pytest.raises((InvalidArgument, ValueError), match=f"{ORDER}|a list is wanted"):
            subject.query(["add", 2])
        assert subject.count == 0


@pytest.mark.slow_cases
@each_decorator
@pytest.mark.parametrize("side", [above, below])
def test_determinism_scan_finds_a_clock_call_in_a_decorated_method(decorator, more, works_above, side, caplog):
    if side is above and not works_above:
        return
    try:

        class Clock(Replicated):
            @side(decorator)
            def stamp(self, number: int):
                self.now = time.time()

        definition_of(Clock)
    except UnsafeCode as error:
        report = str(error)
    else:  # Earlier releases have run such a class.
        report = caplog.text
    assert "time.time:" in report


@pytest.mark.slow
@each_decorator
@pytest.mark.parametrize("side", [above, below])
def test_editing_a_decorated_method_changes_the_code_fingerprint(decorator, more, works_above, side):
    def fingerprint(step):
        text = f"class Typed(Replicated):\n @decorate\n def add(self, n):\n  self.count = n + {step}\n"
        names = {"__name__": "typed_in", "Replicated": Replicated, "decorate": side(decorator)}
        exec(text, names)  # noqa: S102
        return code_of(names["Typed"]()).id

    if side is below or works_above:
        assert fingerprint(1) == fingerprint(1) != fingerprint(2)


@pytest.mark.parametrize("side", [above, below])
@pytest.mark.parametrize("cache", [functools.cache, lambda function: with_wraps(functools.lru_cache(8)(function))])
def test_caching_decorator_is_rejected_above_or_below_replicated(side, cache):
    with pytest.raises(InvalidArgument, match="cannot have a cache"):
        counter(side(cache))


@pytest.mark.parametrize("decorator", [property, staticmethod, classmethod, functools.partialmethod])
def test_property_staticmethod_and_similar_descriptors_are_rejected_below_replicated(decorator):
    with pytest.raises(InvalidArgument, match="in either order"):
        counter(below(decorator))


def test_property_staticmethod_and_similar_descriptors_above_replicated_warn_or_raise(caplog):
    for decorator in (staticmethod, classmethod):
        caplog.clear()
        assert "add" not in definition_of(counter(above(decorator))).reads
        assert "Counter.add is not replicated" in caplog.text
    with pytest.raises(InvalidArgument, match=ORDER):
        _ = counter(above(property))().add
    with pytest.raises(InvalidArgument, match=ORDER):
        counter(above(functools.partialmethod))().add(1)


def test_replicated_method_supports_typing_overload_and_singledispatchmethod():
    class Bag(Replicated):
        @typing.overload
        def put(self, item: int) -> int: ...
        @typing.overload
        def put(self, item: str) -> str: ...
        @replicated
        def put(self, item):
            self.item = item
            return item

        @replicated
        @functools.singledispatchmethod
        def add(self, item):
            self.item = "other"

        @add.register
        def _(self, item: int):
            self.item = "int"

    bag = Bag()
    assert bag.put(1) == bag.item == 1
    assert [(bag.add(each), bag.item)[1] for each in (1, "a")] == ["int", "other"]
