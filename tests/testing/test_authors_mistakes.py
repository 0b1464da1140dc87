"""Common mistakes of plugin authors produce errors and warnings that name the problem and its location."""

import asyncio
import json
import re
import time
from unittest import mock

import pytest

import raftplug
from raftplug.errors import InvalidArgument, QueryFailed, TransitionFailed, UnknownMachine
from raftplug.plugins import Plugins
from raftplug.testing.kits import machine, run
from support.processes import invoke, succeeded


class Till(raftplug.Replicated):
    def __init__(self):
        self.sums = {}

    @raftplug.replicated
    def add(self, name: str, amount: int):
        if amount < 0:
            raise ValueError("negative")
        self.sums[name] = amount

    @raftplug.replicated
    def misspelt(self):
        return self.sum

    def unmarked(self, name: str):
        if name in self.sums:
            del self.sums[name]

    def of(self, name: str):
        return self.sums[name]

    @property
    def total(self):
        return sum(self.sums.values())


def providing(factory):
    class Plugin:
        @raftplug.hookimpl
        def raftplug_state_machines(self):
            return {"till": factory}

    plugins = Plugins()
    plugins.register(Plugin(), name="shop")
    return plugins


@pytest.mark.slow_cases
@pytest.mark.parametrize("make", [Till, raftplug.keyed(Till)], ids=["one", "keyed"])
def test_machine_checks_report_each_methods_outcomes_and_warn_about_mistakes(make):
    checks = {each.name: each for each in machine.checks(make) if each.name.startswith("method ")}
    seen = {name.removeprefix("method "): why for name, _, why in run(checks.values())}
    assert re.fullmatch(r"\d+ of \d+ writes returned; \d+ raised ValueError", seen["add"])
    assert re.fullmatch(r"(\d+) of \1 reads returned", seen["total"])
    assert re.match(r"warning: 0 of .*AttributeError.*mistakes.py:\d+", seen["misspelt"])
    assert re.match(r"warning: .*@raftplug.replicated.*mistakes.py:\d+", seen["unmarked"])
    assert not seen["of"].startswith("warning")
    with pytest.warns(UserWarning, match="method unmarked"):
        checks["method unmarked"]()


def test_plugins_check_prints_a_method_warning_last_and_still_succeeds(monkeypatch):
    checks = [each for each in machine.checks(Till) if each.name in ("method unmarked", "method total")]
    monkeypatch.setattr(machine, "checks", lambda name, options: checks)  # The others start processes.
    monkeypatch.setattr("raftplug.plugins._default", providing(Till))
    done = invoke("plugins", "check", "shop")
    assert re.match(r"warning: .*method unmarked\. .*@raftplug.replicated", succeeded(done).stdout.splitlines()[-1])
    del checks[[each.name for each in checks].index("method unmarked")]
    assert "warning" not in invoke("plugins", "check", "shop").stdout


def test_needless_parentheses_on_replicated_or_a_machine_class_are_named_in_the_error():
    with pytest.raises(TypeError, match="write @replicated without parentheses"):
        raftplug.replicated()
    with pytest.raises(UnknownMachine, match="the class itself, without parentheses"):
        providing(Till()).machine("till")


@pytest.mark.parametrize("other", ["kv", "primitives", "queue", "sqlite"])
def test_proxy_error_suggests_the_group_argument_if_the_group_runs_another_machine(other, tmp_path):
    pytest.importorskip(f"raftplug_{other}")
    options = {"url": f"memory://astray-{other}", "data_dir": tmp_path, "bootstrap": True}
    with raftplug.Node("n1", peers=["n1"], groups={"default": other}, **options) as node:
        till = raftplug.proxy(Till, node, 60)
        for call in (lambda: till.add("a", 1), lambda: till.add("a", {1}), lambda: till.of("a")):
            with pytest.raises((TransitionFailed, QueryFailed), match="group=NAME") as raised:
                call()
            assert "group=" not in raised.value.message


def test_exception_in_a_machine_factory_is_reported_with_the_line_in_the_plugin():
    def factory():
        return json.loads("{")

    with pytest.raises(InvalidArgument, match=rf"mistakes.py:{factory.__code__.co_firstlineno + 1}\)"):
        providing(factory).machine("till")


def test_plugins_check_prints_each_scan_finding_on_a_separate_line(monkeypatch):
    def factory():
        class Clock(raftplug.Replicated):
            @raftplug.replicated
            def stamp(self):
                self.wall = time.time()
                self.steady = time.monotonic()

    monkeypatch.setattr("raftplug.plugins._default", providing(factory))
    lines = invoke("plugins", "check", "shop").stdout.splitlines()
    assert len([line for line in lines if line.startswith("    ") and "mistakes.py" in line]) == 2
    assert lines[-1] == "failed checks: 1 of 1"


def test_optional_and_renamed_hooks_work_as_in_pluggy():
    class Plugin:
        @raftplug.hookimpl(specname="raftplug_state_machines")
        def raftplug_first(self):
            return {"one": Till}

        @raftplug.hookimpl(specname="raftplug_state_machines")
        def second(self):
            return {"two": Till}

        @raftplug.hookimpl(optionalhook=True)
        async def raftplug_of_a_later_release(self, anything):
            pass

    plugins = Plugins()
    plugins.register(Plugin())
    assert plugins.machines() == ["one", "two"]
    assert plugins.problems() == []


def test_calling_a_method_that_the_nodes_lack_names_it_and_suggests_deploying(tmp_path):
    class Newer(Till):
        @raftplug.replicated
        def clear(self, *, fully):
            pass

        def size(self):
            pass

    options = {"url": "memory://lacking", "data_dir": tmp_path, "bootstrap": True}
    with raftplug.Node("n1", peers=["n1"], state_machine=Till(), **options) as node:
        till = raftplug.proxy(Newer, node, 60)
        with pytest.raises(QueryFailed, match=r"^the nodes' class has no method 'size'.*deploy"):
            till.size()
        with pytest.raises(TransitionFailed, match=r"no method 'clear'.*deploy.*@raftplug.replicated") as raised:
            till.clear(fully=True)
    assert raised.value.message.startswith("a list is wanted")


def test_a_proxy_can_be_patched():
    with raftplug.Client("memory://patched") as client:
        till = raftplug.proxy(Till, client)
        original = till.add
        with mock.patch.object(till, "add", autospec=True, return_value=7):
            assert till.add("a", 1) == 7
        assert till.add is original
        with mock.patch.object(type(till), "total", 7, create=True):
            assert till.total == 7
        with pytest.raises(AttributeError, match="cannot assign"):
            till.add = 5
        awaited = raftplug.async_proxy(Till, client)
        with mock.patch.object(awaited, "of", return_value=7):
            assert asyncio.run(awaited.of("a")) == 7
