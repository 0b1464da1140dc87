"""Keeps the command line's `sys.stdout` in place while a user's module is imported; see cli/result_stream.py."""

from __future__ import annotations

import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

_replacements: list[object] = []  # Collecting one would close the buffer or the descriptor that it shares.


class ReservedStdout(io.TextIOWrapper):
    """The `sys.stdout` of the command line."""

    def detach(self) -> Any:
        """Share the buffer, and stay usable."""
        return self.buffer


@contextmanager
def keeping_reserved_stdout() -> Iterator[None]:
    """Undo a module's reopening of `sys.stdout`, which would mix its prints with the result, or lose the result."""
    before = sys.stdout
    try:
        yield
    finally:
        after = sys.stdout
        if isinstance(before, ReservedStdout) and after is not before and isinstance(after, io.TextIOWrapper):
            _replacements.append(after)
            sys.stdout = before
            after.reconfigure(line_buffering=True)  # The module may go on using it.
