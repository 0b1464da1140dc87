"""Tests for a trimmed session's responses to retries, before and after a snapshot restore."""

from raftplug.base.constants import ALREADY, OK, UNKNOWN
from raftplug.core.trimmed import Trim


def test_admit_distinguishes_a_trimmed_result_from_one_below_the_watermark(core):
    """If both returned None, a call whose response was lost would return None as its result."""
    table = core.Sessions()
    table.open(1, 0, "job")
    for sequence in (1, 3, 5, 7):
        assert table.admit(1, sequence, 1, 0) is None
        table.record(1, sequence, OK, b"x")
    table.trim(Trim(session=1, results=1, ranges=1))
    for each in (core.Sessions.restore(table.snapshot()), table):
        assert each.admit(1, 1, 2, 0) == (ALREADY, None)
        assert each.admit(1, 3, 2, 0) == (UNKNOWN, b"")
        assert each.admit(1, 4, 2, 0) is None
        assert each.admit(1, 5, 2, 0) == (ALREADY, b"")
        assert each.admit(1, 7, 2, 0) == (OK, b"x")
