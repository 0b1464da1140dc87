"""A snapshot step is sized by the entries applied since the last step, as far as the log still has them."""

from types import SimpleNamespace

import pytest

from raftplug.base.constants import TRANSITION
from raftplug.replica.snapshots.snapshot_steps import SnapshotSteps


@pytest.mark.parametrize(
    ("base", "applied", "entries"),
    [(0, 5, 1), (0, 8, 4), (6, 8, 2), (9, 8, 0), (0, 2, 0)],
    ids=["one entry", "several entries", "compacted", "replaced by a snapshot", "the state was rewound"],
)
def test_snapshot_step_size_counts_only_entries_applied_since_the_last_step_and_still_in_the_log(
    core, base, applied, entries
):
    log = core.Log()
    for _ in range(10):
        log.append(1, TRANSITION, bytes(100))
    entry_bytes = log.bytes_between(1, 2)
    log.compact(base)
    context = SimpleNamespace(raft=SimpleNamespace(log=log), environment=SimpleNamespace(clock=int, used=None))
    assert SnapshotSteps(context)._debt(SimpleNamespace(index=4), applied) == 4 * entries * entry_bytes
