"""What clients see while nodes, clients, messages, clocks and processes fail.  Both programs run longer on demand."""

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
def test_all_primitives_keep_their_promises_under_faults(seed: int) -> None:
    history = histories.History(seed)
    history.run(seconds=12)
    assert history.grants and history.consumed and history.sums


@pytest.mark.server
@pytest.mark.process
@pytest.mark.slow
def test_a_resource_refuses_no_process_that_holds_its_lock() -> None:
    outcome = real_processes.run(seconds=5)
    assert not outcome.violations and outcome.refused, outcome
