"""Runs tooz's test suite against the etcd gateway, where it must pass as it does on etcd."""

from __future__ import annotations

import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from served import served

from support.extras import import_large
from support.ports import redirect_port_one

CASES = ("test_coordination.TestAPI", "test_partitioner.TestPartitioner")


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with served(tmp_path_factory.mktemp("node")) as cluster:
        yield f"etcd3+{cluster.urls['n1']}"


def load(name: str) -> unittest.TestSuite:
    return unittest.defaultTestLoader.loadTestsFromName(f"tooz.tests.{name}")


def run(test: unittest.TestCase) -> unittest.TestResult:
    result = unittest.TestResult()
    test.run(result)
    return result


@pytest.mark.process
@pytest.mark.slow
def test_tooz_test_suite_passes_against_the_gateway(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Most of tooz's tests mainly sleep, so they run concurrently.  Those that fork run first, one at a time."""
    fixtures = import_large("fixtures")
    redirect_port_one(monkeypatch)
    # NestedTempfile changes the temporary directory of the whole process, and this driver does not need it.
    monkeypatch.setattr(fixtures, "NestedTempfile", fixtures.Fixture)
    tests: list[Any] = [test for case in CASES for test in load(case)]
    (expiring,) = (test for test in tests if test.id().endswith("group_disappear"))  # It waits for a member's expiry.
    monkeypatch.setenv("TOOZ_TEST_URL", f"{url}?membership_timeout=10")
    results = [run(expiring)]
    monkeypatch.setenv("TOOZ_TEST_URL", f"{url}?membership_timeout=3600")  # The others never renew their members.
    results += [run(test) for test in tests if "process" in test.id()]
    others = [test for test in tests if "process" not in test.id() and test is not expiring]
    with ThreadPoolExecutor(20) as pool:
        results += pool.map(run, others)
    failed = [text for result in results for _, text in (*result.errors, *result.failures)]
    assert not failed, "\n".join(failed)
    skipped = sum(len(result.skipped) for result in results)
    assert (len(tests) - skipped, skipped) == (68, 18)
