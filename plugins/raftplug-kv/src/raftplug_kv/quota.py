"""What requests add to the state, and their refusal beyond `max_state_bytes`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftplug.errors import QuotaExceeded
from raftplug_kv.records import HEAD, OVERHEAD
from raftplug_kv.requests import Request
from raftplug_kv.store import Store, limit_of

KEY_BYTES: Final = HEAD + OVERHEAD
"""Counted for a key beside itself and its value."""
LEASE_BYTES: Final = 384


def admit(growth: int, size: int, quota: int) -> None:
    """Raise QuotaExceeded if a change makes the state grow beyond the quota; 0 is none."""
    if growth > 0 and 0 < quota < size + growth:
        raise QuotaExceeded(
            f"database space exceeded: the state has {size:,} bytes, the request adds {growth:,}, "
            f"and max_state_bytes is {quota:,}; delete keys or raise it"
        )


def growth(store: Store, requests: Iterable[Request]) -> int:
    """The bytes that puts add, less those that deletes free."""
    total, deleted = 0, []
    for each in requests:
        if each["op"] == "delete_range":
            deleted.append((each["key"], each["range_end"]))
        elif each["op"] == "put" and not each.get("ignore_value"):
            before = store.get(each["key"])
            total += len(each["value"]) + (HEAD - len(before) if before else len(each["key"]) + KEY_BYTES)
    reached = b""  # Ranges may overlap.
    for key, end in sorted(deleted):
        last = limit_of(key, end)
        total -= store.size_of(max(key, reached), last)
        if last is None:
            break
        reached = max(reached, last)
    return total
