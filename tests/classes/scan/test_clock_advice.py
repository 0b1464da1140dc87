"""A read must use the clock whose times it compares with.  Reads are not scanned, so the advice has to say that."""

import time

import pytest

import raftplug
from raftplug import logged
from raftplug.errors import ReadOnlyState, UnsafeCode


def test_unsafe_code_error_for_a_clock_recommends_logged_time_for_reads_too():
    with pytest.raises(UnsafeCode, match=r"logged\.time\(\), also in reads"):

        class Limiter(raftplug.Replicated):
            last: float = 0.0

            @raftplug.replicated
            def hit(self):
                self.last = time.monotonic()


def test_logged_monotonic_outside_a_write_raises_and_recommends_logged_time():
    with pytest.raises(ReadOnlyState, match=r"logged\.time\(\)"):
        logged.monotonic()
