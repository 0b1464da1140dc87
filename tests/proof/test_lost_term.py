"""The simulator reaches the election in which only the term of its lost entries keeps a repairing voter safe."""

import pytest

from raftplug.testing.simulation import Simulation

pytestmark = pytest.mark.sim


@pytest.mark.slow_cases
@pytest.mark.parametrize(("seed", "nodes"), [(5, 3), (2, 5)])
def test_a_follower_that_lost_a_term_does_not_elect_the_deposed_leader(core, seed, nodes):
    report = Simulation(seed, core=core, nodes=nodes, events=2_000, faults=("lost_term",)).run()
    assert report.violation is None
    assert report.faults["lost_term"]
