"""The seed of this process's string hashes, which decides the order of a loop over a built-in set.

The determinism check cannot follow every set.  With Python's random seed, a call that loops over a missed one has an
outcome that no other process can compute, not even the same node after a crash.  So the nodes of a cluster share a
seed.  It must stay secret, or callers could send keys that collide.
"""

from __future__ import annotations

import os
import sys
from typing import Final

VARIABLE: Final = "PYTHONHASHSEED"
LIMIT: Final = 1 << 32


def parsed(text: str) -> int | None:
    """Return the seed in a variable or a file; None if the text is not one."""
    text = text.strip()
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= 10 and int(text) < LIMIT else None


OWN: Final = None if sys.flags.ignore_environment else parsed(os.environ.get(VARIABLE, ""))
"""This process's seed; None if Python has chosen it at random."""


def advice() -> str:
    """Return a clause for a message about nondeterminism, or "" if a random seed cannot be the cause."""
    return "" if OWN is not None else f" (a loop over a set needs the same secret {VARIABLE} in all nodes' programs)"
