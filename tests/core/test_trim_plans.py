"""Tests for when a named session's cached results are trimmed: in time to keep deduplicating, and no earlier."""

import sys

import pytest

from raftplug.base.constants import OK
from raftplug.core.trimmed import Trim

BOUNDS = (2, 40_000)  # Maximum sessions of each kind, and total bytes.  One session may use a quarter of the bytes.


def table_with(core, sizes, bounds=BOUNDS, name="job", **options):
    """Return a table whose session 1 has results of these sizes."""
    table = core.Sessions(**options)
    table.open(1, 0, name, bounds)
    for sequence, size in enumerate(sizes, 1):
        assert table.admit(1, sequence, 1, 0) is None
        table.record(1, sequence, OK, bytes(size))
    return table


@pytest.mark.parametrize(
    ("sizes", "trim"),
    [([1] * 18, None), ([1] * 19, Trim(1, 9, 20)), ([7000, 500], None), ([7000, 501], Trim(1, 1, 20))],
)
def test_plan_trim_halves_a_session_that_nears_its_result_count_or_byte_limit(core, sizes, trim):
    table = table_with(core, sizes, max_results=20)
    assert (table.is_crowded(1), table.plan_trim(1)) == (trim is not None, trim)
    assert not table.is_crowded(2)


def test_stale_trim_drops_no_results_if_its_session_has_shrunk_or_is_unknown(core):
    table = table_with(core, [1, 1])
    table.trim(Trim(session=1, results=3, ranges=1))
    table.trim(Trim(session=9, results=0, ranges=1))
    assert table.admit(1, 1, 1, 0) == (OK, bytes(1))


def test_evicted_names_reports_each_evicted_named_session_once(core):
    table = table_with(core, [])
    reported = []
    for index, name in enumerate(["second", "third", "", "", ""], 2):
        table.open(index, 0, name)
        reported += table.evicted_names
    assert reported == ["job"]


@pytest.mark.parametrize(
    ("most_bytes", "max_results", "sizes", "trim"),
    [
        pytest.param(40_000, 200, [9900], None, id="exactly its share"),
        pytest.param(40_000, 200, [9901], Trim(1, 0, 100), id="the ranges fit its share"),
        pytest.param(40_000, 20, [9901], Trim(1, 0, 20), id="no more ranges than results"),
        pytest.param(400, 20, [1], None, id="too small to shrink"),
        pytest.param(400, 20, [1, 1], Trim(1, 1, 1), id="large enough to shrink"),
    ],
)
def test_plan_trim_shrinks_another_session_only_if_it_exceeds_its_share_of_the_table(
    core, most_bytes, max_results, sizes, trim
):
    assert table_with(core, sizes, (2, most_bytes), max_results=max_results).plan_trim(2) == trim


def test_plan_trim_returns_none_for_an_empty_session_table(core):
    assert core.Sessions().plan_trim(1) is None


@pytest.mark.parametrize(("name", "results", "is_crowded"), [("job", 100, False), ("job", 101, True), ("", 101, False)])
def test_a_table_is_crowded_if_it_is_over_half_full_and_has_a_named_session(core, name, results, is_crowded):
    assert table_with(core, [100] * results, name=name).is_crowded(2) == is_crowded


@pytest.mark.parametrize(("size", "trim"), [(300, None), (301, Trim(1, 0, 20))])
def test_plan_trim_applies_max_result_bytes_even_if_the_table_limit_is_larger(core, monkeypatch, size, trim):
    monkeypatch.setattr(sys.modules[core.Sessions.__module__], "MAX_RESULT_BYTES", 400)
    assert table_with(core, [size], max_results=20).plan_trim(1) == trim
