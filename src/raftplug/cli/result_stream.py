"""Keeps standard output for the result of a command.  Whatever else the process prints goes to standard error.

A plugin may print at its import, in a hook, in a thread or at exit, and one such line spoils a streamed backup.  There
are two ways to standard output, and `reserve` takes over both:

- Descriptor 1, which C code and subprocesses use, becomes a copy of standard error.
- `sys.stdout` sorts each write by the code that makes it.  `redirect_stdout` around the calls of plugins would not do:
  a transport runs in other threads, while the command writes its result.

A third party's command may produce its result in any way, so it borrows descriptor 1 while it runs.
"""

from __future__ import annotations

import atexit
import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, BinaryIO, Final, cast

from raftplug._util.libraries import OURS, package_of
from raftplug._util.reserved_stdout import ReservedStdout

_STDOUT: Final = 1
_STDERR: Final = 2
_PRINTING_LIBRARIES: Final = ("click", "rich")
_CALLERS_OF_PLUGINS: Final = ("raftplug.plugins", "raftplug._machine.", "raftplug._util.reserved_stdout")


class _Sorter(io.BufferedIOBase):
    """The buffer of `sys.stdout`: passes each write to the real standard output, or to standard error."""

    name = "<stdout>"
    mode = "wb"

    def __init__(self, is_unbuffered: bool) -> None:
        self.results = os.fdopen(os.dup(_STDOUT), "wb")
        self.runs_foreign_command = False
        self._others = os.fdopen(_STDERR, "wb", closefd=False)
        self._is_unbuffered = is_unbuffered

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return _STDOUT

    def write(self, data: Any) -> int:
        stream = self.results if self._is_result(sys._getframe().f_back) else self._others
        count = stream.write(data)
        if self._is_unbuffered or stream is self._others:
            stream.flush()
        return count

    def flush(self) -> None:
        if not self.results.closed:
            self.results.flush()

    def finish(self) -> None:
        """At exit, give up what a closed pipe or a full disk did not take.  The command has failed already."""
        try:
            self.flush()
        except OSError:
            with suppress(OSError):
                self.results.close()

    def _is_result(self, frame: FrameType | None) -> bool:
        """Decide by raftplug's innermost function on the stack, and by the function that it has called."""
        called = None
        while frame is not None and package_of(frame.f_globals) not in OURS:
            called = frame
            frame = frame.f_back
        module = "" if frame is None else str(frame.f_globals["__name__"])
        if self.runs_foreign_command:
            return not module.startswith(_CALLERS_OF_PLUGINS)
        if not module.startswith(("raftplug.cli", "raftplug_")):
            return False
        if called is None or package_of(called.f_globals) in _PRINTING_LIBRARIES:
            return True
        return called.f_code.co_name == "write"  # A plugin has wrapped `sys.stdout`, as colorama does.


_sorter: _Sorter | None = None
_text: io.TextIOWrapper | None = None  # If a plugin dropped the last reference, that would close the sorter.


def reserve() -> None:
    """Reserve standard output until the process ends.  A terminal is left alone, since no program reads it."""
    global _sorter, _text
    original = sys.__stdout__
    if original is None or original is not sys.stdout or sys.stderr is None or original.isatty():
        return
    _sorter = _Sorter(original.write_through)
    atexit.register(_sorter.finish)
    os.dup2(_STDERR, _STDOUT)
    _text = ReservedStdout(cast(Any, _sorter), original.encoding, original.errors, write_through=True)
    sys.stdout = _text


def binary() -> BinaryIO:
    """Return the real standard output, for a result that a library writes."""
    if _sorter is None or _sorter.runs_foreign_command:  # That command may have redirected `sys.stdout`.
        return sys.stdout.buffer
    return _sorter.results


@contextmanager
def lent(*, is_foreign: bool) -> Iterator[None]:
    """Give descriptor 1 back while a command runs.  If it is not raftplug's own, any code may print its result."""
    if _sorter is None:
        yield
        return
    _point_descriptor_at(_sorter.results.fileno())
    _sorter.runs_foreign_command = is_foreign
    try:
        yield
    finally:
        _sorter.runs_foreign_command = False
        _point_descriptor_at(_STDERR)


def _point_descriptor_at(target: int) -> None:
    """Change descriptor 1, after flushing what Python and C have buffered for its present target."""
    if sys.__stdout__ is not None and not sys.__stdout__.closed:
        sys.__stdout__.flush()
    with suppress(ImportError, OSError):  # Not every build of Python can call C.
        import ctypes

        ctypes.CDLL("ucrtbase" if sys.platform == "win32" else None).fflush(None)
    os.dup2(target, _STDOUT)
