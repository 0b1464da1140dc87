"""`ObjectCheck`: lets the check of edited code against all objects outlast a node's startup; see edit_check.py."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final

from raftplug.classes.evolution.parameters import Parameters

_AT_STARTUP_S: Final = 1.0
_STEP_S: Final = 0.002


class ObjectCheck:
    """Stops a pass over all objects after a while at startup, and continues it in steps.

    Args:
        check: checks the objects with some keys, and their timers against some parameters if those are given.
        size: returns the number of objects.

    Attributes:
        passes: the remaining keys and the parameters of each unfinished pass.
        clock: times the startup and each step, which check at least one object.  The simulator replaces it.
    """

    def __init__(self, check: Callable[[Iterable[str], Parameters | None], None], size: Callable[[], int]) -> None:
        self.passes: list[tuple[Iterator[str], Parameters | None]] = []
        self.clock: Callable[[], float] = monotonic
        self._check = check
        self._size = size
        self._seconds = math.inf
        self._count = 0

    @contextmanager
    def deferring(self) -> Iterator[None]:
        """Let a load in this block leave objects unchecked.  The caller must call `step` before it uses the state."""
        self._seconds = _AT_STARTUP_S
        try:
            yield
        finally:
            self._seconds = math.inf

    def limited(self, keys: Iterable[str], parameters: Parameters | None = None) -> Iterator[str]:
        """Yield the keys to check now, and keep the others for `step`."""
        self._count = 0
        return self._take(iter(keys), parameters, self._seconds)

    def _take(self, keys: Iterator[str], parameters: Parameters | None, seconds: float) -> Iterator[str]:
        end = self.clock() + seconds
        for key in keys:
            yield key
            self._count += 1
            if self.clock() >= end:
                self.passes.insert(0, (keys, parameters))
                return
        self._count = 0

    def step(self) -> bool:
        """Check some objects, and return whether any are left.  Raise to reject the code."""
        if self.passes:
            keys, parameters = self.passes.pop(0)
            self._check(self._take(keys, parameters, _STEP_S), parameters)
        return bool(self.passes)

    def progress(self) -> str:
        return f"{min(self._count, self._size()):,} of {self._size():,}"
