"""The names of earlier releases.  They still work, with a DeprecationWarning.

Every layer may import this module, so it imports nothing of raftplug at the top.
"""

from __future__ import annotations

import sys
import warnings
from typing import Final

_LIBRARY: Final = frozenset({"raftplug", "raftplug_http", "raftplug_kv", "raftplug_primitives", "importlib"})


def deprecated(old: str, new: str) -> None:
    """Warn "`old` is deprecated: use `new`", at the nearest line on the stack that is not raftplug's own."""
    frame, level = sys._getframe(), 1
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in _LIBRARY:
        frame = frame.f_back
        level += "importlib._bootstrap" not in frame.f_code.co_filename  # `warnings` does not count those frames.
    warnings.warn(f"{old} is deprecated: use {new}", DeprecationWarning, stacklevel=level)
