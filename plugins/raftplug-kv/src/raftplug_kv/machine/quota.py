"""Computes how much requests add to the state, and rejects those that would exceed `max_state_bytes`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftplug.errors import QuotaExceeded
from raftplug_kv.machine.records import HEAD, OVERHEAD
from raftplug_kv.machine.store import Store, limit_of
from raftplug_kv.requests import Request

KEY_BYTES: Final = HEAD + OVERHEAD
"""The overhead that each key counts towards the quota, in addition to the lengths of the key and its value."""
LEASE_BYTES: Final = 384


def admit(growth: int, size: int, quota: int) -> None:
    """Raise QuotaExceeded if adding `growth` bytes to a state of `size` bytes would exceed `quota` (0 means no limit).

    A request that does not grow the state is always allowed, even if the state is already over the quota.
    """
    if growth > 0 and 0 < quota < size + growth:
        raise QuotaExceeded(
            f"database space exceeded: the state has {size:,} bytes, the request adds {growth:,}, "
            f"and max_state_bytes is {quota:,}; delete keys or raise it"
        )


def growth(store: Store, requests: Iterable[Request]) -> int:
    """Return the net growth of the state: the bytes that the puts add, minus the bytes that the deletes free."""
    total, deleted = 0, []
    for each in requests:
        if each["op"] == "delete_range":
            deleted.append((each["key"], each["range_end"]))
        elif each["op"] == "put" and not each.get("ignore_value"):
            before = store.get(each["key"])
            total += len(each["value"]) + (HEAD - len(before) if before else len(each["key"]) + KEY_BYTES)
    reached = b""  # End of the ranges counted so far, so that overlaps are counted only once.
    for key, end in sorted(deleted):
        last = limit_of(key, end)
        total -= store.size_of(max(key, reached), last)
        if last is None:
            break
        reached = max(reached, last)
    return total
