"""Tells which stored item of a sequence each item of its corrected form stands for.

The entry of a correction depends on the result, so this must never change, and cannot be left to `difflib`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Hashable, Sequence


def aligned(old: Sequence[Hashable], new: Sequence[Hashable]) -> dict[int, int]:
    """Return the old position of each new item that has one, by its new position.

    An unchanged item is found wherever it has moved.  The others form runs between those.  If a run is as long as the
    old run that followed the same item, its items were edited.  Otherwise nothing tells which is which.
    """
    origins = _unchanged(old, new)
    old_runs = _runs(len(old), {position: position for position in origins.values()})
    for predecessor, run in _runs(len(new), origins).items():
        if len(run) == len(old_runs[predecessor]):
            origins.update(zip(run, old_runs[predecessor], strict=True))
    return origins


def _unchanged(old: Sequence[Hashable], new: Sequence[Hashable]) -> dict[int, int]:
    origins = {}
    if len(old) == len(new):  # Of several equal items, each keeps its own position.
        origins = {position: position for position, item in enumerate(new) if item == old[position]}
    free: dict[Hashable, deque[int]] = defaultdict(deque)
    for position, item in enumerate(old):
        if position not in origins:
            free[item].append(position)
    for position, item in enumerate(new):
        if position not in origins and free[item]:
            origins[position] = free[item].popleft()
    return origins


def _runs(length: int, origins: dict[int, int]) -> dict[int | None, list[int]]:
    """Return the positions without an origin, by the origin of the last item before them that has one."""
    runs: dict[int | None, list[int]] = defaultdict(list)
    predecessor = None
    for position in range(length):
        if position in origins:
            predecessor = origins[position]
        else:
            runs[predecessor].append(position)
    return runs
