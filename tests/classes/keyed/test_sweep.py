"""The migration sweep pauses to leave time for calls, and leaves no object key in the group's state."""

import pytest

from raftplug.classes import calls
from raftplug.classes.keyed.group import GroupState
from support.carts import Cart, Cart2, Driven


@pytest.fixture
def carts(tmp_path):
    carts = Driven(Cart, tmp_path)
    for key in ("ann", "zoe@example.org"):
        carts.call(key, "annotate", "x" * 100_000)
    carts.restart(Cart2)
    carts.upgrade()
    return carts


@pytest.mark.parametrize(("protocol", "cursor"), [(5, ""), (6, "ann")])
def test_background_migration_pauses_longer_after_a_large_object_from_protocol_6_on(carts, protocol, cursor):
    carts.machine.effects_for(True, protocol)
    carts.sleep(0.3)
    assert carts.machine._group.sweep_cursor == cursor
    carts.sleep(5)
    assert carts.machine.due() is None


def test_finished_background_migration_leaves_no_object_key_in_the_snapshot_header(carts):
    carts.sleep(5)
    carts.apply({calls.DELETE: "zoe@example.org"})
    assert b"zoe" not in carts.machine._head(1, 1)
    of_earlier_release = GroupState(1, b"", [], sweep_cursor="zoe")
    assert not GroupState.from_plain(of_earlier_release.plain()).sweep_cursor
