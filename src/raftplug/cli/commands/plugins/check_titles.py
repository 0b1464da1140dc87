"""The titles that `raftplug plugins check` prints for checks whose names are unclear.

The names themselves cannot change, because they appear in the JSON output and in the ids of users' tests.
"""

from __future__ import annotations

from typing import Final

_TITLES: Final = {
    "other processes reach the same state": "a replay in another process gives the same state",
    "other batches give the same state": "the batch size does not affect the state",
    "a snapshot and what follows give the same state": "a snapshot plus the later entries gives the same state",
    "a snapshot does not change afterwards": "later transitions do not modify a snapshot",
    "intact files pass their check": "verify_state_files accepts intact files",
    "no list or dict is shared with the state": "arguments and results share no list or dict with the state",
    "a waiting answer changes only with its topics": "a waiting query is woken when its answer changes",
    "a tick makes progress, 1,000 things at most": "tick expires due items, at most 1,000 per call",
    "other ticks give the same state": "one late tick gives the same state as timely ticks",
}


def title(name: str) -> str:
    """Return the text to show for the check with this `Check.name`."""
    return _TITLES.get(name, name)
