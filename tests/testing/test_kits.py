"""Tests for `run`, which executes contract checks and reports their outcomes."""

from __future__ import annotations

from unittest import SkipTest

from raftplug.testing.kits import Check, CheckFailed, run


def test_run_reports_the_name_result_and_reason_of_each_check() -> None:
    def raises(error: Exception) -> None:
        raise error

    checks = [
        Check("holds", lambda: None),
        Check("breaks", lambda: raises(CheckFailed("two\nlines"))),
        Check("raises", lambda: raises(KeyError("k"))),
        Check("cannot judge", lambda: raises(SkipTest("no example"))),
    ]
    assert list(run(checks)) == [
        ("holds", "passed", ""),
        ("breaks", "failed", "two lines"),
        ("raises", "failed", "KeyError: 'k'"),
        ("cannot judge", "skipped", "no example"),
    ]
