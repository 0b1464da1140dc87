"""A few seeds of the search with disks that fill; `.ci/long` runs new ones."""

import pytest

from full_disks import search

pytestmark = pytest.mark.sim


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 6, 10, 11, 13, 17, 207, 1072, 1079, 1148, 1163])
def test_writes_go_on_while_a_quorum_has_room_for_the_log(seed, tmp_path):
    assert search(seed, tmp_path)
