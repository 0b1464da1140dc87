"""Who may use how much of the queue.  Producers are refused first, so that workers can go on and be controlled."""

from __future__ import annotations

from typing import Final

WORK: Final = "work"
"""What a running task publishes or stores."""
CONTROL: Final = "control"
"""Commands to workers, and their replies."""
_WORK_BYTES: Final = 256 << 20
_CONTROL_BYTES: Final = 64 << 20


def limit_of(quota: int, room: str, transient: bool = False) -> int:
    """The size that the state may have after a message of this kind was added."""
    if room:
        return quota + max(quota // 2, _WORK_BYTES) + (room == CONTROL) * _CONTROL_BYTES
    return quota + transient * (quota // 8)
