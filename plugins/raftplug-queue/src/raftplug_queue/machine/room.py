"""Which messages may exceed the queue's quota, and by how much.

With one limit for all, a full queue could not be emptied: running tasks could store no results and publish no further
tasks, and workers could get no commands.  So a request names its *room*, and the limits rise in this order: new tasks
from producers, transient messages such as events, WORK, CONTROL.
"""

from __future__ import annotations

from typing import Final

WORK: Final = "work"
"""The room for what a running task publishes or stores."""
CONTROL: Final = "control"
"""The room for commands to workers, and for their replies."""
_WORK_BYTES: Final = 256 << 20
_CONTROL_BYTES: Final = 64 << 20


def limit_of(quota: int, room: str, transient: bool = False) -> int:
    """Return the size that the state may have after a message of this kind was added."""
    if room:
        limit = quota + max(quota // 2, _WORK_BYTES)
        if room == CONTROL:
            limit += _CONTROL_BYTES
        return limit
    if transient:
        return quota + quota // 8
    return quota
