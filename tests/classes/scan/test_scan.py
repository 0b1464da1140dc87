"""Tests for the determinism scan, which reports code that could make replicas diverge and accepts harmless code."""

import functools
import sys
import textwrap
import types
from contextlib import nullcontext

import pytest

import raftplug
from raftplug import errors
from raftplug.classes.scan.scan import Scan
from support.hazards import HARMLESS, HAZARDS, HEAD


@pytest.fixture
def load(monkeypatch):
    def load(body, head=HEAD):
        module = types.ModuleType("scanned_shop")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        source = head + textwrap.indent(body, " " * 8) + "\n"
        exec(compile(source, "shop.py", "exec"), vars(module))  # noqa: S102
        return module.Shop()

    return load


@pytest.mark.slow_cases
@pytest.mark.parametrize(("advice", "body"), [(advice, body) for advice in HAZARDS for body in HAZARDS[advice]])
def test_nondeterministic_code_is_rejected(load, advice, body):
    with pytest.raises(errors.UnsafeCode, match=rf"shop\.py:\d+: .*{advice}"):
        load(body)


def test_rejected_class_runs_and_warns_only_once_if_the_environment_accepts_it(load, caplog, monkeypatch):
    monkeypatch.setenv("RAFTPLUG_ACCEPT_REFUSED_CODE", "1")
    shop = load("pass\nself.items = list(map(str, ROLES))")
    shop.change()
    type(shop)().change()
    (record,) = caplog.records
    assert sorted(shop.items) == ["a", "b"] and record.levelname == "WARNING"
    assert f"shop.py:{HEAD.count(chr(10)) + 2}: iteration over a set" in record.message


def test_unchecked_decorator_exempts_a_function(load, caplog):
    load("listed(ROLES)", HEAD.replace("def listed", "@raftplug.unchecked\ndef listed"))
    assert not caplog.records


def test_determinism_scan_falls_back_to_basic_checks_if_the_thorough_checks_crash(load, monkeypatch, caplog):
    monkeypatch.setattr(Scan, "thorough", lambda _: 1 / 0)
    assert load("pass").change() is None and "only partly checked" in caplog.text
    with pytest.raises(errors.UnsafeCode):
        load("time.time()")


@pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports are new in Python 3.15")
@pytest.mark.parametrize(
    ("line", "body"), [("import time as late", "late.time()"), ("from timeit import default_timer as late", "late()")]
)
def test_scan_rejects_a_clock_call_through_a_lazy_import(load, monkeypatch, line, body):
    monkeypatch.delitem(sys.modules, "timeit", raising=False)  # A name from a loaded module is bound immediately.
    with pytest.raises(errors.UnsafeCode, match=r"logged\.now"):
        load(body, f"lazy {line}{HEAD}")


def test_unsafe_code_error_names_the_line_of_the_nondeterministic_call(load):
    with pytest.raises(errors.UnsafeCode, match=rf"shop\.py:{HEAD.count(chr(10)) + 2}: uuid\.uuid4: use"):
        load("pass\nself.items.append(uuid.uuid4())")


@pytest.mark.slow_cases
@pytest.mark.parametrize("body", HARMLESS)
def test_deterministic_code_passes_the_scan_without_a_warning(load, caplog, body):
    assert load(body).change() is None and not caplog.records


@pytest.mark.parametrize("cache", [functools.cached_property, functools.lru_cache])
def test_cached_property_or_lru_cache_on_a_replicated_class_is_rejected(cache):
    with pytest.raises(errors.UnsafeCode, match=r"test_scan\.py:\d+: the cache of Shop\.total"):

        class Shop(raftplug.Replicated):
            @cache
            def total(self):
                return 0


@pytest.mark.parametrize("outer", [property, lambda inner: functools.wraps(inner)(lambda self: inner(self))])
def test_cache_under_a_property_or_another_decorator_is_rejected_unless_the_method_is_static(outer):
    with pytest.raises(errors.UnsafeCode, match=r"(?s)test_scan\.py:\d+: the cache of Shop\.total.*ACCEPT_REFUSED"):

        class Shop(raftplug.Replicated):
            @outer
            @functools.cache  # noqa: B019
            def total(self):
                return 0

    class Squares(raftplug.Replicated):
        @staticmethod
        @functools.cache
        def square(number):
            return number * number

    assert Squares().square(3) == 9


@pytest.mark.parametrize("body", ["dict(TEMPLATE)['tags'].append(1)", "self.items = seen\nself.items.append(1)"])
def test_a_change_of_a_constant_through_an_alias_fails_the_call_and_is_undone(load, body):
    shop = load(body)
    with pytest.raises(errors.ReadOnlyState, match=r"the call changed (TEMPLATE|seen), which is outside the state"):
        shop.change()
    assert shop.items == [] and sys.modules["scanned_shop"].TEMPLATE == {"tags": []}


def with_table(value):
    return HEAD.replace("TEMPLATE = ", f"import enum\nTABLE = {value}\nTEMPLATE = ", 1)


@pytest.mark.slow_cases
@pytest.mark.parametrize("key", [object(), (1, object()), sys], ids=["object", "tuple", "uncopyable"])
@pytest.mark.parametrize("is_added_later", [False, True])
def test_constant_dict_with_uncopyable_keys_does_not_disable_mutation_checks_of_other_constants(
    load, key, is_added_later
):
    shop = load("self.items.append(len(TABLE))\nif order: dict(TEMPLATE)['tags'].append(1)", with_table("{}"))
    table = sys.modules["scanned_shop"].TABLE
    table[key] = 1
    if not is_added_later:
        shop = type(shop)()
    shop.change("")
    assert shop.items == [1] and table == {key: 1}
    with pytest.raises(errors.ReadOnlyState, match="the call changed TEMPLATE"):
        shop.change("a")


def test_mutating_a_constant_dict_with_enum_keys_raises_read_only_state(load):
    shop = load("dict(TABLE).popitem()[1].append(1)", with_table("{enum.Enum('Size', 'SMALL').SMALL: []}"))
    with pytest.raises(errors.ReadOnlyState, match="the call changed TABLE"):
        shop.change()


def test_an_attribute_of_the_class_cannot_be_assigned_in_a_call(load):
    with pytest.raises(errors.ReadOnlyState, match=r"Shop\.count belongs to the class"):
        load("type(self).count = 1").change()


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("setup", "body", "advice"),
    [
        ("", "import locale as late; late.getlocale()", "as an argument"),
        ("X = pathlib.Path('a')", "X", "as an argument"),
        ("X = functools.partialmethod(time.time)", "X", "logged.now"),
        ("X = functools.partial(dict, clock=time.time)", "X()", "logged.now"),
        ("class C:\n def f(s): id(s)\nX = C().f", "X()", "differs"),
        ("class C:\n f = staticmethod(lambda a: list(a))\nX = C()", "X.f(set(key))", "over a set"),
        ("", "names = set(); list(key + names)", None),
        ("import email.utils", "from email.utils import make_msgid; make_msgid()", "logged.uuid4"),
        ("import email.utils; __package__ = 'email'", "from .utils import make_msgid; make_msgid()", "logged.uuid4"),
        ("from http.client import HTTPConnection as X", "X(key)", "as an argument"),
        ("X = {1: ['a']}", "list(X[key])", None),
        ("class C:\n a = property(lambda s: 1 / 0)\nX = C()", "getattr(X, 'a')", None),
        ("import importlib", "time = key; importlib.import_module(time).time()", None),
        ("import random", "isinstance(key, random.Random)", None),
        ("import copy", "list(copy.copy(key))", None),
        ("X = {1: {'a'}}", "list(X[key])", "over a set"),
        ("X = {1: {'a'}, 2: []}", "list(X[1])", "over a set"),
        ("", "now = key; getattr(datetime.datetime, now)", None),
        ("", "object.__getattribute__(self, key), dict.get(key, 1)", None),
        ("", "key.union(*set(key))", None),
        ("", "list(key & key.other())", None),
        ("", "for each in {*set(key)}: pass", "over a set"),
        ("", "for each in (key or {'a', 'b', 'c'}): pass", "over a set"),
        ("class X:\n now = classmethod(lambda c: 1)", "X.now()", None),
        ("", "getattr(key), __import__()", None),
        ("", "list(key - key.keys())", None),
        ("class C:\n f = staticmethod(len)\nX = C()", "X.f(key)", None),
        ("class C:\n f = staticmethod(type('D', (), {}))\nX = C()", "X.f()", None),
        ("", "names = set(); list(key | names)", "over a set"),
        ("", "list(key & key.keys())", "over a set"),
        ("def f(n):\n def g(): nonlocal n; n = 1\n return g\nX = f(0)", "X()", "the variable n"),
        ("class X(pydantic.BaseModel):\n @pydantic.model_validator(mode='after')\n def f(s): id(s)", "X()", "differs"),
        ("X = library('time.time()')", "X()", "X, which uses time.time"),
        ("X = library('uuid.uuid4()')", "X()", "X, which uses uuid.uuid4"),
        ("X = library('(open, list({time}))')", "X()", None),
        ("X, Y = 0.5, float(int(time.time()))", "X, Y", None),
        ("X, Y = datetime.datetime.max, datetime.datetime(2030, 1, 1)", "X, Y", None),
        ("X, Y, Z = {}.get, pathlib.PurePath('a'), {}", "X(Y), list(Z[key])", None),
        ("", "print(*set(key)), max(set(key), set(), key=len)", None),
        ("class X:\n a = []\n def __init__(s): s.a = []", "X().a.append(1)", None),
        ("class X(enum.Enum):\n A = 1\n b = functools.cached_property(lambda s: 1)", "X.A", None),
    ],
)
def test_scan_reports_nondeterministic_uses_of_globals_and_accepts_harmless_lookalikes(
    load, caplog, setup, body, advice
):
    head = f"""import datetime, enum, functools, pathlib, time, uuid, pydantic, raftplug
def library(code): return eval('lambda: ' + code, dict(__name__='pydantic.other', time=time, uuid=uuid))
{setup}
class Shop(raftplug.Replicated):
    @raftplug.replicated
    def change(self, key):
"""
    try:
        load(body, head)
        found = caplog.text
    except errors.UnsafeCode as error:
        found = str(error)
    assert advice in found if advice else not found


def test_call_succeeds_after_code_outside_any_call_has_mutated_a_module_constant(load):
    shop = load("return RATES['EUR']")
    sys.modules["scanned_shop"].RATES["EUR"] = 2
    assert shop.change() == 2


@pytest.mark.parametrize(("name", "use"), [("sched", "scheduler"), ("getpass", "getuser"), ("colorsys", None)])
def test_scan_imports_a_stdlib_module_only_if_it_has_known_nondeterministic_functions(load, monkeypatch, name, use):
    monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.raises(errors.UnsafeCode) if use else nullcontext():
        load(f"import {name}; {name}.{use or 'ONE_THIRD'}")
    assert (name in sys.modules) == bool(use)


def test_read_only_state_error_names_the_constant_that_changed(load):
    with pytest.raises(errors.ReadOnlyState, match="changed TEMPLATE"):
        load("len(RATES), dict(TEMPLATE)['tags'].append(1)").change()


def test_scan_does_not_import_a_third_party_library_that_a_method_imports(load, monkeypatch):
    monkeypatch.delitem(sys.modules, "faker", raising=False)
    monkeypatch.setattr("raftplug.classes.scan.bytecode.import_module", pytest.fail)
    load("import faker")


def test_scan_rejects_a_clock_passed_as_a_functools_partial_keyword(load):
    head = "import functools, pathlib, time\nX, Y = pathlib.Path(), functools.partial(dict, a=time.time)" + HEAD
    with pytest.raises(errors.UnsafeCode, match=r"logged\.now"):
        load("Y()", head)
    with pytest.raises(errors.UnsafeCode):
        load("X", head)


def test_iterating_a_class_body_frozenset_that_becomes_state_causes_no_warning(load, caplog):
    load("list(self.kinds)", HEAD.replace("KINDS", "kinds"))
    assert not caplog.records


def test_call_may_mutate_a_global_container_of_a_library(load):
    head = "X = eval('lambda: cache.append(1)', dict(__name__='pydantic.other', cache=[]))" + HEAD
    assert load("X()", head).change() is None


@pytest.mark.parametrize("most", [0, 1])
def test_scan_follows_at_most_max_calls_function_calls(load, monkeypatch, most):
    monkeypatch.setattr("raftplug.classes.scan.scan._MAX_CALLS", most)
    with pytest.raises(errors.UnsafeCode) if most else nullcontext():
        load("listed(ROLES)")


def test_a_method_may_wrap_a_built_in_function(load, caplog):
    member = "    size = functools.wraps(len, ())(lambda self: 0)\n    LIMITS ="
    assert load("pass", HEAD.replace("    LIMITS =", member)).change() is None and not caplog.records


@pytest.mark.parametrize(("items", "is_watched"), [(100, True), (101, False)])
def test_mutation_of_a_constant_is_detected_only_if_it_has_at_most_100_items(load, items, is_watched):
    shop = load("[X][0].pop()", f"X = [0] * {items}" + HEAD.replace(", seen=[]", ""))
    with pytest.raises(errors.ReadOnlyState) if is_watched else nullcontext():
        shop.change()
    assert len(sys.modules["scanned_shop"].X) == 100


@pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports are new in Python 3.15")
def test_scan_follows_a_lazy_import_of_an_application_module_only_once_it_is_loaded(load, monkeypatch, tmp_path):
    (tmp_path / "late_clock.py").write_text("from time import time")
    monkeypatch.syspath_prepend(tmp_path)
    load("late_clock.time()", f"lazy import late_clock{HEAD}")
    assert "late_clock" not in sys.modules
    with pytest.raises(errors.UnsafeCode, match=r"logged\.now"):
        load("late_clock.time()", f"lazy import late_clock\n__import__('late_clock'){HEAD}")
    assert sys.modules.pop("late_clock")


def test_cached_property_error_names_the_line_of_the_decorator(load):
    head = "import functools, raftplug\nclass Shop(raftplug.Replicated):\n @functools.cached_property\n def f(s):\n"
    with pytest.raises(errors.UnsafeCode, match=r"shop\.py:3: the cache"):
        load("pass", head)


def test_scan_rejects_iterating_a_set_in_the_middle_of_an_or_expression(load, caplog):
    harmless = "sorted(b for a in self.items for b in ROLES)"
    shop = load(harmless)
    assert not caplog.records and shop.change() is None
    with pytest.raises(errors.UnsafeCode, match="iteration over a set"):
        load(f"{harmless}\nfor name in order or ROLES or []:\n    pass")
