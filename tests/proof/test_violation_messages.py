"""A violation in the simulator states its rule and the values, in the same words on both cores."""

import re

import pytest

from raftplug.testing.simulation import Deployment, Simulation
from raftplug.testing.simulation.deployments.operator import Operator
from raftplug.testing.simulation.disk import differing_rows
from raftplug.testing.simulation.invariants import Invariants
from raftplug.testing.simulation.liveness import Liveness

pytestmark = pytest.mark.sim
REPLICA = r"(\w+): \S+, term \d+, leader \w+, commit \d+"


def violation_on_both(cores, simulate):
    python, compiled = (simulate(core).run() for core in cores)
    assert (python.violation, python.trace_sha256) == (compiled.violation, compiled.trace_sha256)
    return python.violation


def test_conflicting_commit_is_reported_with_its_index_and_both_checksums(both_cores, monkeypatch):
    def with_a_conflict(self, world, original=Invariants.__init__):
        original(self, world)
        self.committed[1] = 7

    monkeypatch.setattr(Invariants, "__init__", with_a_conflict)
    violation = violation_on_both(both_cores, lambda core: Simulation(1, core=core, nodes=3, faults=()))
    rule = "state machine safety: all nodes must commit the same entries"
    assert re.match(rf"{rule}, but \w+ committed a conflicting entry at index 1: checksum \d+, not 7 ", violation)


def test_liveness_violation_shows_each_replica(both_cores, monkeypatch):
    monkeypatch.setattr(Liveness, "_recovers", lambda *_: False)
    violation = violation_on_both(both_cores, lambda core: Simulation(1, core=core, nodes=3, events=300, faults=()))
    assert violation.startswith("liveness: after the faults a majority must elect a leader")
    assert re.findall(REPLICA, violation) == ["n1", "n2"]
    assert "n3: down" in violation  # The liveness phase keeps only a majority running.


@pytest.mark.slow
def test_stalled_deployment_shows_each_replica(both_cores, monkeypatch):
    monkeypatch.setattr(Operator, "is_ready", lambda *_: False)
    violation = violation_on_both(both_cores, lambda core: Deployment(1, core=core, scenario="edits"))
    assert re.match(rf"liveness: expected \w+ to be ready \[{REPLICA}", violation)


def test_differing_rows_lists_changed_missing_and_extra_rows():
    one = {("log", "g"): {1: b"same", 2: b"old", 3: b"missing"}}
    other = {("log", "g"): {1: b"same", 2: b"new"}, ("state", "g"): {0: b"extra"}}
    assert differing_rows(one, other) == [("log", "g", 2), ("log", "g", 3), ("state", "g", 0)]
