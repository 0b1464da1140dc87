"""Reserves standard output for a command's result.  Everything else that the process prints goes to standard error.

A plugin may print on import, in a hook, in a thread or at exit, and a single such line would corrupt a streamed backup.
So `reserve` opens a separate stream for results, and redirects both `sys.stdout` and descriptor 1, which C code and
subprocesses use, to standard error.  Commands print with the functions of `output`, which write to that stream.

A third-party command may produce its result by any route, so both are restored while it runs; see `lent`.
"""

from __future__ import annotations

import atexit
import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TextIO, cast

from raftplug.runtime.reserved_stdout import ReservedStdout, plugin_call

_STDOUT: Final = 1
_STDERR: Final = 2


class _Redirection(io.BufferedIOBase):
    """The buffer of `sys.stdout`.  It writes to standard error, or to `results` while it is lent."""

    name = "<stdout>"
    mode = "wb"

    def __init__(self, results: TextIO, is_unbuffered: bool) -> None:
        self.results = results
        self.is_lent = False
        self._stderr = os.fdopen(_STDERR, "wb", closefd=False)
        self._is_unbuffered = is_unbuffered

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return _STDOUT

    def write(self, data: Any) -> int:
        stream = self.results.buffer if self.is_lent and not plugin_call.depth else self._stderr
        count = stream.write(data)
        if self._is_unbuffered or stream is self._stderr:
            stream.flush()
        return count

    def flush(self) -> None:
        if self.is_lent:
            self.results.flush()


_redirection: _Redirection | None = None
# Keeps the wrapper alive if a plugin replaces `sys.stdout`: finalizing the wrapper would close its buffer.
_text: io.TextIOWrapper | None = None


def reserve() -> None:
    """Reserve standard output until the process ends.  A terminal is left alone, since no program reads it."""
    global _redirection, _text
    original = sys.__stdout__
    if original is None or original is not sys.stdout or sys.stderr is None or original.isatty():
        return
    results = io.TextIOWrapper(os.fdopen(os.dup(_STDOUT), "wb"), original.encoding, original.errors, write_through=True)
    atexit.register(_close, results)
    os.dup2(_STDERR, _STDOUT)
    _redirection = _Redirection(results, original.write_through)
    _text = ReservedStdout(cast(Any, _redirection), original.encoding, original.errors, write_through=True)
    sys.stdout = _text


def _close(results: TextIO) -> None:
    """Flush at exit.  If a closed pipe or full disk rejects the output, drop it: the command has already failed."""
    with suppress(OSError):
        results.close()


def stdout() -> TextIO:
    """Return the stream for the running command's result."""
    if _redirection is None or _redirection.is_lent:  # A third-party command may have redirected `sys.stdout`.
        return sys.stdout
    return _redirection.results


@contextmanager
def lent(*, with_sys_stdout: bool) -> Iterator[None]:
    """Point descriptor 1 back at the real standard output for the duration of the block.

    With `with_sys_stdout`, writes to `sys.stdout` also count as the result, except during a `plugin_call`.
    """
    if _redirection is None:
        yield
        return
    _point_descriptor_at(_redirection.results.fileno())
    _redirection.is_lent = with_sys_stdout
    try:
        yield
    finally:
        _redirection.is_lent = False
        _point_descriptor_at(_STDERR)


def _point_descriptor_at(target: int) -> None:
    """Redirect descriptor 1 to `target`, after flushing what Python and C have buffered for its current target."""
    if sys.__stdout__ is not None and not sys.__stdout__.closed:
        sys.__stdout__.flush()
    with suppress(ImportError, OSError):  # Some Python builds have no ctypes.
        import ctypes

        ctypes.CDLL("ucrtbase" if sys.platform == "win32" else None).fflush(None)
    os.dup2(target, _STDOUT)
