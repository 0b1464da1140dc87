"""A read must use the clock whose times it compares with.  Reads are not scanned, so the advice has to say that."""

import time

import pytest

import raftplug
from raftplug import logged
from raftplug.errors import ReadOnlyState, UnsafeCode


def test_the_advice_on_a_clock_covers_reads():
    with pytest.raises(UnsafeCode, match=r"logged\.time\(\), also in reads"):

        class Limiter(raftplug.Replicated):
            last: float = 0.0

            @raftplug.replicated
            def hit(self):
                self.last = time.monotonic()


def test_a_read_of_logged_monotonic_is_told_which_clock_works():
    with pytest.raises(ReadOnlyState, match=r"logged\.time\(\)"):
        logged.monotonic()
