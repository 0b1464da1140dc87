"""Keeps the default suite short: the tests in costly.txt are slow ones, unless their file is named as an argument.

`pytest --record-costs` runs them too, and rewrites the list.
"""

import os
import time
from collections import defaultdict
from pathlib import Path

import pytest

FILE = Path(__file__).with_name("costly.txt")
MOST_S = 0.3  # Of CPU time, for all cases of a test together.
MOST_CASE_S = 0.25  # A test whose cases take less on average keeps its first one.
BUT_FIRST = " but the first case"
ALWAYS = "test_the_demo_loses_nothing_and_leaves_nothing_behind"

_BEGAN = pytest.StashKey()
_spent = defaultdict(list)


def listed():
    """By test, whether its first case stays."""
    return {line.removesuffix(BUT_FIRST): line.endswith(BUT_FIRST) for line in FILE.read_text().splitlines()}


def write(spent):
    costly = {name: cases for name, cases in spent.items() if sum(cases) > MOST_S and not name.endswith(ALWAYS)}
    lines = (name + BUT_FIRST * (sum(cases) / len(cases) <= MOST_CASE_S) for name, cases in sorted(costly.items()))
    FILE.write_text("".join(f"{line}\n" for line in lines))


def _cpu_s():
    return time.process_time() + sum(os.times()[2:4])


def pytest_addoption(parser):
    parser.addoption("--record-costs", action="store_true", help=f"rewrite {FILE.name} from this run")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if config.getoption("record_costs"):
        return
    keeps_one = listed()
    named = {(config.invocation_params.dir / argument.partition("::")[0]).resolve() for argument in config.args}
    for item in items:
        if item.path in named:
            continue
        name = item.nodeid.partition("[")[0]
        if keeps_one.get(name) is False:
            item.add_marker("slow")
        elif name in keeps_one and not item.get_closest_marker("slow"):
            keeps_one[name] = False


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    item.stash[_BEGAN] = _cpu_s()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    report.cpu_s = _cpu_s() - item.stash[_BEGAN]
    return report


def pytest_runtest_logreport(report):
    if report.when == "teardown":
        _spent[report.nodeid.partition("[")[0]].append(report.cpu_s)


def pytest_terminal_summary(config):
    if config.getoption("record_costs"):
        write(_spent)
