"""The contract kits find what breaks a contract, and name it."""

from __future__ import annotations

from unittest import SkipTest

from raftplug.testing.kits import Check, CheckFailed, run


def test_a_run_names_each_check_and_why_it_failed() -> None:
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
