"""Short runs of the fault-injection programs `kv_histories.py` and `killed_processes.py`, and a test of the checker."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

sys.path.append(str(Path(__file__).parent))

from kv_histories import History
from transactions import Operation, violation


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("seed", range(3))
def test_transactions_are_linearizable_and_watchers_miss_nothing_under_faults(seed: int) -> None:
    history = History(seed)
    history.run(seconds=12)
    assert len(history.operations) > 50


def test_linearizability_checker_detects_stale_reads() -> None:
    put = {"op": "put", "key": b"k", "value": b"1"}
    get = {"op": "range", "key": b"k"}
    absent: dict[str, Any] = {"revision": 1, "count": 0, "more": False, "kvs": []}
    written = Operation(1, 2, put, {"revision": 2})
    changes = {2: {b"k": b"1"}}
    assert violation([written, Operation(2, 3, get, absent)], changes) is None
    assert "fits no order" in str(violation([written, Operation(3, 4, get, absent)], changes))
    unknown = written._replace(answer=None)
    present = {"revision": 2, "count": 1, "more": False, "kvs": [[b"k", b"1", 2, 2, 1, 0]]}
    assert violation([unknown, Operation(3, 4, get, absent), Operation(5, 6, get, present)], changes) is None
    assert "fits no order" in str(
        violation([unknown, Operation(3, 4, get, present), Operation(5, 6, get, absent)], changes)
    )


@pytest.mark.server
@pytest.mark.process
@pytest.mark.slow
@pytest.mark.every_commit
def test_watchers_miss_no_change_when_watcher_and_node_processes_are_killed() -> None:
    program = Path(__file__).with_name("killed_processes.py")
    done = subprocess.run(
        [sys.executable, str(program), "--seconds", "3"], capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
