"""Writes the log of `raftplug node` from a thread, so that a full pipe or a frozen volume cannot block the event loop.

`logging.handlers.QueueListener` is unsuitable: its queue has no limit in bytes, and stopping it waits forever if the
stream is blocked.
"""

from __future__ import annotations

import io
import logging
import os
import select
import threading
from typing import Final, TextIO

from raftplug.problems import Problem
from raftplug.runtime import threads
from raftplug.runtime.reporters import Certificate

_MAX_BYTES: Final = 1 << 20
_FLUSH_S: Final = 2.0
_DROPPED: Final = "{} log lines were dropped, because standard error did not take them"


class LogWriter(logging.Handler):
    """A logging handler that never blocks on its stream.

    While `_MAX_BYTES` are queued, further lines are dropped.  Once the stream accepts lines again, a warning reports
    how many were lost.  Until then the count appears in the node's status, for which this handler is a `Reporter`.

    Raises:
        Unavailable: no thread could be started.
    """

    _expiries: tuple[Certificate, ...] = ()

    def __init__(self, stream: TextIO) -> None:
        super().__init__()
        self._stream = stream
        self._encoding = getattr(stream, "encoding", None) or "utf-8"
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._lines: list[bytes] = []
        self._bytes = 0  # Total size of `_lines`.
        self._dropped = 0  # Lines dropped after those in `_lines`, because the queue was full.
        self._dropped_behind_batch = 0  # Lines dropped after the batch that is being written.
        self._unreported = 0  # Lines missing at the current end of the stream.  Changed only by the writer thread.
        self._is_writing = False
        threads.start("raftplug-log", self._run)

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a record, or count it as dropped."""
        try:
            line = self._encode(record)
        except Exception:
            self.handleError(record)
            return
        if os.getpid() != self._pid:  # A forked child has no writer thread, and no event loop to protect.
            self._write(line)
            return
        with self._changed:
            if self._bytes >= _MAX_BYTES:
                self._dropped += 1
                return
            self._lines.append(line)
            self._bytes += len(line)
            self._changed.notify_all()

    def flush(self) -> None:
        """Wait until all queued lines are written, for at most `_FLUSH_S` seconds."""
        if os.getpid() == self._pid:
            with self._changed:
                self._changed.wait_for(lambda: not (self._lines or self._is_writing), _FLUSH_S)

    def _problems(self) -> list[Problem]:
        count = self._dropped + self._dropped_behind_batch + self._unreported
        return [Problem("log_lines_dropped", _DROPPED.format(count))] if count else []

    def _encode(self, record: logging.LogRecord) -> bytes:
        return f"{self.format(record)}\n".encode(self._encoding, "backslashreplace")

    def _run(self) -> None:
        while True:
            for line in self._take():
                self._report_gap()
                if not self._write(line):
                    self._unreported += 1
            self._unreported += self._dropped_behind_batch
            self._dropped_behind_batch = 0
            self._report_gap()

    def _take(self) -> list[bytes]:
        """Wait for lines, and return them."""
        with self._changed:
            self._is_writing = False
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._lines)
            taken = self._lines
            self._dropped_behind_batch = self._dropped
            self._lines = []
            self._bytes = 0
            self._dropped = 0
            self._is_writing = True
            return taken

    def _report_gap(self) -> None:
        if self._unreported:
            text = _DROPPED.format(self._unreported)
            record = logging.LogRecord("raftplug", logging.WARNING, __file__, 0, text, None, None)
            if self._write(self._encode(record)):
                self._unreported = 0

    def _write(self, line: bytes) -> bool:
        """Write a line, however long that takes.  Return False if the stream fails."""
        while line:
            try:
                # Bypass the stream's buffer: a blocked write would hold its lock, which the interpreter needs to exit.
                line = line[os.write(self._stream.fileno(), line) :]
            except BlockingIOError:
                select.select([], [self._stream], [])
            except io.UnsupportedOperation:  # The stream has no file descriptor.
                return not self._stream.closed and bool(self._stream.write(line.decode(self._encoding)))
            except (OSError, ValueError, AttributeError):  # The disk is full, or the stream is closed or None.
                return False
        return True
