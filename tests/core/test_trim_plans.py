"""Which named session is trimmed, and when: early enough that no retry loses its protection, and no earlier."""

import pytest

from raftplug._base.constants import OK
from raftplug.core.trimmed import Trim

BOUNDS = (2, 40_000)  # Sessions of each kind, and bytes.  One session may have a quarter of those.


def table_with(core, sizes, **options):
    """Return a table whose session 1 has a name, and results of these sizes."""
    table = core.Sessions(**options)
    table.open(1, 0, "job", BOUNDS)
    for sequence, size in enumerate(sizes, 1):
        assert table.admit(1, sequence, 1, 0) is None
        table.record(1, sequence, OK, bytes(size))
    return table


@pytest.mark.parametrize(
    ("sizes", "trim"),
    [([1] * 18, None), ([1] * 19, Trim(1, 9, 20)), ([7000, 500], None), ([7000, 501], Trim(1, 1, 20))],
)
def test_a_session_is_halved_shortly_before_its_bound_on_results_or_bytes(core, sizes, trim):
    table = table_with(core, sizes, max_results=20)
    assert (table.is_crowded(1), table.plan_trim(1)) == (trim is not None, trim)
    assert not table.is_crowded(2)


def test_a_late_trim_takes_nothing_from_a_session_that_has_shrunk_or_from_another(core):
    table = table_with(core, [1, 1])
    table.trim(Trim(session=1, results=3, ranges=1))
    table.trim(Trim(session=9, results=0, ranges=1))
    assert table.admit(1, 1, 1, 0) == (OK, bytes(1))


def test_an_evicted_name_is_reported_once(core):
    table = table_with(core, [])
    reported = []
    for index, name in enumerate(["second", "third", "", "", ""], 2):
        table.open(index, 0, name)
        reported += table.evicted_names
    assert reported == ["job"]
