"""Tests for `raftplug sim`: it is reproducible on both cores, raises no false alarms, and detects planted bugs."""

from __future__ import annotations

import ast
import json
import os
import subprocess
import sys
from dataclasses import replace
from typing import Any

import pytest

import mutation_gate
from mutants import EQUIVALENT, MUTANTS
from raftplug import core as chosen_core
from raftplug.testing.simulation import FAULTS, Register, Simulation
from raftplug.testing.simulation.faults.table import LEASED, PARKED, THEMES, TIMED
from raftplug.testing.simulation.report import PATHS
from support.processes import raftplug, refused

pytestmark = pytest.mark.sim


def _seeds(seeds: range, default: set[int]) -> list[Any]:
    return [pytest.param(seed, marks=() if seed in default else pytest.mark.slow) for seed in seeds]


@pytest.mark.parametrize("seed", _seeds(range(6), default={1, 2, 3}))
def test_simulation_acknowledges_operations_and_violates_no_invariant(both_cores: Any, seed: int) -> None:
    report = Simulation(seed, core=both_cores[seed % 2], events=4_000, nodes=(5, 3, 4)[seed % 3]).run()
    assert report.violation is None, f"{report.violation}; raftplug sim --seed {seed} --events 4000"
    assert report.acknowledged


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_long_histories_are_linearizable(both_cores: Any, seed: int) -> None:
    report = Simulation(
        seed, core=both_cores[seed % 2], faults=("drop", "pause", "clog"), operations=1_050, clients=6
    ).run()
    assert report.violation is None, (
        f"{report.violation}; raftplug sim --seed {seed} --long --events 8000 --faults drop,pause,clog"
    )
    assert len(report.history) >= 1_000
    assert sum(each.operation["op"] == "get" for each in report.history) >= 300


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(20813036, id="a leader that backs off"),
        pytest.param(20813065, id="divergence in a snapshot"),
        pytest.param(224, id="a row that is cut back to the snapshot"),
        pytest.param(20816007, id="a waiting node whose clock is ahead"),
        pytest.param(68, id="a long pause after a slow copy"),
    ],
)
def test_simulator_seeds_that_once_failed_pass(seed: int) -> None:
    assert Simulation(seed, nodes=5, events=8_000).run().violation is None


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "nodes", "faults"), [(1, 3, ("slow_disk", "isolate")), (60, 5, ("diverge",))])
def test_simulator_seeds_with_chosen_faults_that_once_failed_pass(seed, nodes, faults):
    assert Simulation(seed, nodes=nodes, faults=faults).run().violation is None


@pytest.mark.slow
def test_leader_that_resigns_on_a_full_disk_during_a_snapshot_violates_no_invariant():
    """The leader must announce its resignation in the same loop iteration.

    In this seed, its first disk commit fails with snapshot pieces, and the iteration's last one fails without them.
    """
    faults = ("disk_full", "operator_snapshot", "crash", "isolate")
    assert Simulation(15, nodes=5, events=1_536, faults=faults).run().violation is None


@pytest.mark.parametrize("seed", _seeds(range(6, 18), default={7}))
def test_the_same_seed_gives_the_same_trace_on_both_cores(both_cores: Any, seed: int) -> None:
    """This also checks the invariants, on the seeds after those of the first test in this file."""
    nodes = (5, 3, 4)[seed % 3]
    python, cython = (
        Simulation(seed, core=core, events=4_000, nodes=nodes, keep_trace=True).run() for core in both_cores
    )
    for report in (python, cython):
        assert report.violation is None, f"{report.violation}; raftplug sim --seed {seed} --events 4000"
        assert report.acknowledged
    assert python.trace == cython.trace
    assert (python.trace_sha256, python.faults, python.events) == (cython.trace_sha256, cython.faults, cython.events)


@pytest.mark.slow
def test_simulator_reaches_every_tracked_production_code_path(core: Any) -> None:
    missing = set(PATHS) - (set() if core.name == chosen_core.name == "cython" else {"tail_commit"})
    for seed in range(60):
        faults = ("slow_disk", "slow_apply", "pause_in_turn", "torn_write")
        simulation = Simulation(seed, core=core, nodes=3, events=1_500, faults=faults)
        simulation.run_faults()
        missing -= simulation.report.paths.keys()
        if not missing:
            break
    assert not missing


@pytest.mark.slow
def test_the_trace_does_not_depend_on_the_hash_seed() -> None:
    traces = set()
    for hash_seed in ("0", "1", "12345"):
        done = subprocess.run(
            [sys.executable, "-m", "raftplug", "sim", "--seeds", "3", "--events", "2000", "--json"],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        traces.add(json.loads(done.stdout.splitlines()[-1])["trace_sha256"])
    assert len(traces) == 1


def _stories() -> list[Any]:
    """Return the sets of faults to simulate together: one for each theme, and the other faults in four groups."""
    themes = [*(theme for theme, _ in THEMES if theme), TIMED, tuple(PARKED), LEASED]  # Leases rely on clocks.
    others = [name for name in FAULTS if not any(name in theme for theme in themes)]
    groups = themes + [tuple(others[first::4]) for first in range(4)]
    return [pytest.param(group, id=group[0]) for group in groups]


@pytest.mark.slow
@pytest.mark.parametrize("story", _stories())
def test_simulator_injects_and_counts_every_kind_of_fault(story: tuple[str, ...]) -> None:
    missing = set(story)
    for seed in range(100):
        # Alternate between all faults and the missing ones alone: some need conditions that others prevent.
        faults = (*(name for name in story if name in missing), "crash") if seed % 2 else story
        simulation = Simulation(seed, events=4_000, faults=faults)
        simulation.run_faults()
        missing -= simulation.report.faults.keys()
        if not missing:
            break
    assert not missing


def _holds_until(fault: str, times: int, **options: Any) -> None:
    """Assert that no seed has a violation, up to the first seed in which `fault` happens at least `times` times."""
    for seed in range(60):
        report = Simulation(seed, **options).run()
        assert report.violation is None, (seed, report.violation)
        if report.faults[fault] >= times:
            return
    pytest.fail(f"{fault} does not happen")


@pytest.mark.parametrize("nodes", [5, 3])
@pytest.mark.slow
def test_follower_with_a_corrupt_log_and_empty_nodes_elect_no_leader_that_lacks_commits(nodes: int) -> None:
    """A leader without the acknowledged entries would violate leader completeness."""
    _holds_until("rotten_follower", 1, nodes=nodes, faults=("rotten_follower", "crash"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_faults_while_nodes_are_idle_violate_no_invariant_and_match_on_both_cores(both_cores, seed):
    faults = ("rest", "wrong_presence", "crash", "pause", *(("paused_lease",), ("wall_jump",), ())[seed % 3])
    python, cython = (Simulation(seed, core=core, nodes=3, events=3_000, faults=faults).run() for core in both_cores)
    assert python.violation is None
    assert python.faults["rest"] and python.trace_sha256 == cython.trace_sha256


@pytest.mark.slow
def test_swapping_stored_log_rows_twice_violates_no_invariant() -> None:
    """The second swap may undo the first while the node repairs its log."""
    _holds_until("row_swap", 2, events=4_000, faults=("crash", "row_swap", "delay", "old_inbox"))


def test_simulator_does_not_force_a_log_repair_if_only_a_witness_shares_the_newest_entries() -> None:
    """A witness never leads, and votes for no older log: the group would wait for `members recover`."""
    simulations = (Simulation(seed, faults=("change_members",)) for seed in range(100))
    simulation = next(each for each in simulations if each.plan.witnesses.intersection(each.plan.first_members))
    processes = [simulation.processes[id] for id in simulation.plan.first_members]
    damaged, other = [each for each in processes if each.id not in simulation.plan.witnesses][:2]
    for each in processes:
        each.disk.last = (1, 2 if each is damaged or each.id in simulation.plan.witnesses else 1)
    assert not simulation.faults.disks.may_repair(damaged)
    other.disk.last = (1, 2)
    assert simulation.faults.disks.may_repair(damaged)


@pytest.mark.slow
def test_simulator_detects_a_nondeterministic_state_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    honest = Register.apply_transition

    def moody(self: Register, transition: Any) -> Any:
        return honest(self, {**transition, "value": id(self)} if transition["op"] == "put" else transition)

    monkeypatch.setattr(Register, "apply_transition", moody)
    found = (Simulation(seed).run().violation for seed in range(20))
    assert any(violation is not None and violation.startswith("state machine safety") for violation in found)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "ack before fsync",
        "duplicate sequence executed again",
        "protocol raised beside an old member",
        "skip the disk write",
        "acknowledge before the sync",
        "lease checked against an old time",
        "a resting node vouches for an overdue peer",
    ],
)
def test_mutation_gate_detects_a_planted_bug(name):
    """This uses the Python core.  `mutation_gate.py --area compiled` builds the compiled core with its mutants."""
    mutant = next(each for each in MUTANTS if each.name == name)
    result = mutation_gate.run(replace(mutant, core="python"), seeds=100)
    assert result["outcome"] == "killed", result


@pytest.mark.parametrize("compiles", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_every_mutant_matches_exactly_one_place_in_the_current_source(compiles: bool) -> None:
    for mutant in (*MUTANTS, *EQUIVALENT):
        text = (mutation_gate.SOURCE / mutant.file).read_text()
        changed = mutant.plant(text)  # Raises unless the quoted text occurs exactly once.
        if mutant.is_compiled:
            ast.parse(f"({mutant.old}), ({mutant.new})", mutant.name)
        elif compiles:
            compile(changed, mutant.name, "exec")
        assert changed != text or not mutant.old, mutant.name


def test_mutant_names_are_unique_and_their_faults_and_tests_exist() -> None:
    names = [mutant.name for mutant in (*MUTANTS, *EQUIVALENT)]
    assert len(set(names)) == len(names)
    for mutant in MUTANTS:
        assert set(mutant.faults) <= set(FAULTS), mutant.name
        for test in mutant.tests:
            file, _, name = test.partition("::")
            text = (mutation_gate.ROOT / file).read_text()
            # A function, or one of Hypothesis's state machines.
            first = name.partition("::")[0].partition("[")[0]
            forms = f"def {first}(", f"\n{first} = ", f"\nclass {first}"
            assert not name or any(each in text for each in forms), (mutant.name, test)


@pytest.mark.slow
def test_sim_json_prints_one_object_with_the_seeds_violations_and_fault_counts() -> None:
    command = [sys.executable, "-m", "raftplug", "sim", "--seeds", "2", "--events", "1000", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    found = json.loads(done.stdout)
    assert set(found) == {"seeds", "events", "events_per_s", "violations", "faults", "paths", "trace_sha256"}
    assert (found["seeds"], found["violations"]) == (2, [])
    assert set(found["faults"]) == set(FAULTS)


@pytest.mark.slow
def test_sim_rejects_a_clock_fault_combined_with_a_fault_that_needs_leases() -> None:
    refused(raftplug("sim", "--faults", "strand_leader,late_answers"), 2, "late_answers needs leases", "strand_leader")
