"""Short runs of the fault-injection programs `histories.py` and `real_processes.py`, which run longer as scripts."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parent))

import histories
import real_processes


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("seed", range(4))
def test_primitives_keep_their_invariants_under_simulated_faults(seed: int) -> None:
    history = histories.History(seed)
    history.run(seconds=12)
    assert history.grants and history.consumed and history.sums


@pytest.mark.server
@pytest.mark.process
@pytest.mark.slow
def test_fencing_rejects_only_stale_holders_and_loses_no_update_with_real_processes() -> None:
    outcome = real_processes.run(seconds=5)
    assert not outcome.violations and outcome.refused, outcome
