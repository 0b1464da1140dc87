"""Keeps plugins and state machines from printing into a third-party command's result; see cli/result_stream.py."""

from __future__ import annotations

import io
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

# Keeps the modules' replacement streams alive.  Garbage-collecting one would close the shared buffer or descriptor.
_replacements: list[object] = []


class ReservedStdout(io.TextIOWrapper):
    """The `sys.stdout` of the command line."""

    def detach(self) -> Any:
        """Return the buffer without detaching from it, so that this stream stays usable."""
        return self.buffer


class _PluginCall(threading.local):
    """Marks a `with` block that calls a plugin's hook or factory.  What the block prints is not a command's result."""

    depth = 0

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *exception: object) -> None:
        self.depth -= 1


plugin_call = _PluginCall()


@contextmanager
def keeping_reserved_stdout() -> Iterator[None]:
    """Import a module as a `plugin_call`, and restore the command's `sys.stdout` if the module has replaced it.

    Otherwise the module's output would be mixed with the command's result, or the result would be lost.
    """
    before = sys.stdout
    try:
        with plugin_call:
            yield
    finally:
        after = sys.stdout
        if isinstance(before, ReservedStdout) and after is not before and isinstance(after, io.TextIOWrapper):
            _replacements.append(after)
            sys.stdout = before
            after.reconfigure(line_buffering=True)  # The module may keep using its stream.
