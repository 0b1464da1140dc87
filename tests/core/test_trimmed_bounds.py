"""Tests for `Trimmed`'s ranges, and that a leader logs a trim only if it is needed and all members support it.

Below the *horizon*, a trimmed session no longer knows exactly which sequence numbers were executed.
"""

from types import SimpleNamespace

import pytest

from raftplug.core.trimmed import Trim, Trimmed
from raftplug.replica.leader.trims import Trims


def test_ordinary_session_close_entry_is_not_decoded_as_a_trim():
    assert Trim.in_close(bytes(8)) is None


def test_trim_horizon_does_not_advance_while_the_ranges_fit_the_limit():
    trimmed = Trimmed().extended([2, 4], most_ranges=2)
    assert (trimmed.horizon, len(trimmed)) == (0, 2)


def test_trim_horizon_never_decreases():
    assert Trimmed(horizon=50).extended([2, 60], most_ranges=1).horizon == 50


@pytest.mark.parametrize("data", [[0, 1.5, 2], [0, 1, 1]], ids=["a fraction", "an empty range"])
def test_trimmed_from_plain_rejects_fractional_and_empty_ranges(data):
    with pytest.raises(ValueError, match=r"^$"):
        Trimmed.from_plain(data)


class Leader:
    """Fakes the Raft state, the applier and the protocol upgrades of a leader whose session table is nearly full."""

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
        """Call `Trims.make_room`, and return the number of trims in the log."""
        self._trims.make_room(1)
        return len(self.log)


def test_leader_proposes_a_second_trim_only_after_the_first_is_applied():
    leader = Leader()
    assert [leader.make_room(), leader.make_room()] == [1, 1]
    leader.applied = 1
    assert leader.make_room() == 2


@pytest.mark.parametrize("obstacle", ["plan", "is_understood"])
def test_leader_pauses_before_retrying_a_trim_that_was_unnecessary_or_unsupported(obstacle):
    leader = Leader()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leader, obstacle, None)
        assert leader.make_room() == 0
    assert leader.make_room() == 0
    leader.now += 100_000
    assert leader.make_room() == 1
