"""The pytest plugin that marks parametrized cases as slow, and selects the slow cases that run for each commit."""

import zlib
from collections import defaultdict

import pytest

from raftplug import core

PARTS = range(20)


def pytest_addoption(parser):
    parser.addoption(
        "--part",
        type=int,
        choices=PARTS,
        help="of the slow cases, run only this twentieth, and one case of each test with the marker every_commit",
    )


@pytest.hookimpl(tryfirst=True)  # Before -m and -k select.
def pytest_collection_modifyitems(config, items):
    _mark_further_cases_as_slow(items)
    part = config.getoption("part")
    if part is not None:
        left_out = _slow_cases_outside(part, items)
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]


def _mark_further_cases_as_slow(items):
    cases = [item for item in items if item.get_closest_marker("slow_cases") and not item.get_closest_marker("slow")]
    for case in set(cases) - _main_cases(cases):
        case.add_marker("slow")


def _slow_cases_outside(part, items):
    slow = [item for item in items if item.get_closest_marker("slow")]
    chosen = _main_cases(item for item in slow if item.get_closest_marker("every_commit"))
    # The id alone decides, so a case stays in its part whichever other tests are collected.
    return {item for item in slow if zlib.crc32(item.nodeid.encode()) % len(PARTS) != part} - chosen


def _main_cases(items):
    """Return one case of each test: its first on the core in use."""
    tests = defaultdict(list)
    for item in items:
        tests[item.nodeid.partition("[")[0]].append(item)
    return {next(filter(_runs_on_the_core_in_use, cases), cases[0]) for cases in tests.values()}


def _runs_on_the_core_in_use(item):
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return parameters.get("core", core.name) == core.name
