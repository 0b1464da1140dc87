"""Gives the replay of a sealed entry more stack than the leader had for it.

How deep a call may recurse depends on the thread, the core and the Python version.  A call just below the limit has
succeeded on the leader, and must not fail on a replica that has a few frames less.  Unsealed entries never get more
stack, or a leader would come to accept deeper calls.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from raftplug.core import Pace

T = TypeVar("T")
_EXTRA_FRAMES: Final = 200
_limit_lock = threading.Lock()


def with_more_stack(work: Callable[[], T]) -> T:
    """Call `work` with a higher recursion limit."""
    _add_to_limit(_EXTRA_FRAMES)
    try:
        return work()
    finally:
        _add_to_limit(-_EXTRA_FRAMES)


def _add_to_limit(frames: int) -> None:
    with _limit_lock:  # The limit belongs to the process, so other groups may be changing it too.
        sys.setrecursionlimit(sys.getrecursionlimit() + frames)


class Headroom:
    """Says which entries are replayed with more stack.  Event loop thread only.

    Attributes:
        until: the last such entry; 0 if there is none.
    """

    run = staticmethod(with_more_stack)

    def __init__(self, pace: Pace) -> None:
        self.until = 0
        self._pace = pace
        self._was_pinned = False

    def begin(self, until: int) -> None:
        if not self.until:
            self._was_pinned = self._pace.is_pinned
        self.until = until
        # From Python 3.12 on, the limit does not apply to C code.  That has the most stack in a dedicated thread.
        self._pace.is_pinned = True

    def end(self) -> None:
        self.until = 0
        self._pace.is_pinned = self._was_pinned
