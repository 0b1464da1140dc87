"""Simulates an election in which a voter under log repair is safe only because it knows its lost entries' term."""

import pytest

from raftplug.testing.simulation import Simulation

pytestmark = pytest.mark.sim


@pytest.mark.slow_cases
@pytest.mark.parametrize(("seed", "nodes"), [(5, 3), (2, 5)])
def test_follower_that_lost_the_entries_of_a_term_does_not_elect_the_deposed_leader(core, seed, nodes):
    report = Simulation(seed, core=core, nodes=nodes, events=2_000, faults=("lost_term",)).run()
    assert report.violation is None
    assert report.faults["lost_term"]
