"""Tests for `Client.transfer_leadership`."""

import pytest

from raftplug.errors import Unavailable
from raftplug.testing import VirtualCluster
from support.groups import Adder


@pytest.fixture
def three():
    with VirtualCluster(Adder) as three:
        three.client.propose(1)
        yield three


def leader_of(three):
    return three.client.status()["leader"]


def test_transfer_leadership_returns_only_after_the_successor_is_leader(three):
    for id in ("n1", "n2", "n3", None):
        before = leader_of(three)
        successor = three.client.transfer_leadership(id)
        assert successor == leader_of(three)
        assert successor == id if id else successor != before


@pytest.mark.slow
def test_transfer_leadership_to_a_down_node_retries_until_the_timeout_or_its_restart(three):
    leader = leader_of(three)
    other = next(id for id in three.nodes if id != leader)
    three.kill(other)
    patient = three.spawn(three.client.transfer_leadership, other, 60)
    with pytest.raises(Unavailable, match=f"{other} did not take over from n. in time"):
        three.client.transfer_leadership(other, 3)
    assert three.client.propose(1) == 2 and not patient.done()
    three.restart(other)
    assert patient.result() == other == leader_of(three)
