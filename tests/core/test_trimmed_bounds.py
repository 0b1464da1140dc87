"""A trim never claims to know more than it does, and a leader logs one only when it is needed and understood."""

from types import SimpleNamespace

import pytest

from raftplug.core.trimmed import Trim, Trimmed
from raftplug.replica.leader.trims import Trims


def test_the_ordinary_close_of_a_session_is_no_trim():
    assert Trim.in_close(bytes(8)) is None


def test_the_horizon_stays_while_the_ranges_fit():
    trimmed = Trimmed().extended([2, 4], most_ranges=2)
    assert (trimmed.horizon, len(trimmed)) == (0, 2)


def test_the_horizon_never_moves_back():
    assert Trimmed(horizon=50).extended([2, 60], most_ranges=1).horizon == 50


@pytest.mark.parametrize("data", [[0, 1.5, 2], [0, 1, 1]], ids=["a fraction", "an empty range"])
def test_ranges_that_no_trim_makes_are_refused(data):
    with pytest.raises(ValueError, match=r"^$"):
        Trimmed.from_plain(data)


class Leader:
    """Stands in for the rules, the applier and the upgrades of a leader whose table of sessions is crowded."""

    def __init__(self):
        self.term = 1
        self.now = 0
        self.applied = 0
        self.log = []
        self.plan = Trim(1, 2, 3)
        self.is_understood = True
        self.sessions = SimpleNamespace(plan_trim=lambda session: self.plan)
        self._trims = Trims(SimpleNamespace(raft=self), self, self)

    def reach(self, version):
        return self.is_understood

    def propose(self, kind, payload):
        self.log.append(payload)
        return len(self.log)

    def make_room(self):
        """Return how many trims the log has afterwards."""
        self._trims.make_room(1)
        return len(self.log)


def test_a_second_trim_waits_until_the_first_is_applied():
    leader = Leader()
    assert [leader.make_room(), leader.make_room()] == [1, 1]
    leader.applied = 1
    assert leader.make_room() == 2


@pytest.mark.parametrize("obstacle", ["plan", "is_understood"])
def test_a_trim_that_is_useless_or_unknown_to_a_member_is_tried_again_only_after_a_pause(obstacle):
    leader = Leader()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leader, obstacle, None)
        assert leader.make_room() == 0
    assert leader.make_room() == 0
    leader.now += 100_000
    assert leader.make_room() == 1
