"""What to do about the problems that a status names."""

from __future__ import annotations

import re
from typing import Final

_NOTHING: Final = "No action is needed."
_REMEDIES: Final = (
    (r"cut off|it runs, and", "Check its connection to Redis."),
    (
        r"^(down: )?no answer",
        "Start it again on its data directory. If that is lost: raftplug members replace {} NEW",
    ),
    (r"disk full", "Free space on the disk of its data directory; the node resumes automatically."),
    (r"^repairs its damaged log|^fetches the snapshot|^loads the snapshot", _NOTHING),
    (r"makes no snapshots", "Implement create_snapshot and set_snapshot in the state machine."),
    (r"failed to make a snapshot", "Look at its log for the error, correct the state machine, and start it again."),
    (r"redis", "Check the Redis server; the nodes resume once they reach it."),
)


def remedy(node: object, problem: str) -> str | None:
    """What to do about a problem of a node; None where its own text says it."""
    found = (text for pattern, text in _REMEDIES if re.search(pattern, problem, re.IGNORECASE))
    return next((text.format(node) for text in found), None)
