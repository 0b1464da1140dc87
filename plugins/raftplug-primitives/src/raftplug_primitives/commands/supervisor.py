"""The parent process of a `lock run` job.  It ends the job's process group even if `lock run` is killed or stopped.

It runs as a script, `supervisor.py FD GRACE COMMAND...`, and imports only the standard library so that it starts
quickly.  Over the socket FD it receives the lines "deadline T" (a `time.monotonic` time) and "signal N".  It sends the
job's process group id, then "expired" or "done" once the group has ended, and exits with the job's exit code.
"""

from __future__ import annotations

import math
import os
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress
from typing import Final

_FORWARDED: Final = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
FORWARDED: Final = [getattr(signal, name) for name in _FORWARDED if hasattr(signal, name)]
POLL_S: Final = 0.05
# The delay between SIGTERM and SIGKILL for processes that outlive the command while the lock is still held.
_LEFTOVER_S: Final = 5.0
_PR_SET_CHILD_SUBREAPER: Final = 36


def signal_group(group: int, number: int) -> bool:
    """Signal a process group.  Returns whether a process received the signal."""
    try:
        os.killpg(group, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def shell_code(code: int) -> int:
    """Convert a `subprocess` return code to a shell's exit code: 128 + N for a process killed by signal N."""
    return code if code >= 0 else 128 - code


class _Supervisor:
    """Runs the job, and stops it `grace` seconds before the lock expires.  `channel` is the socket to `lock run`."""

    def __init__(self, channel: int, grace: float) -> None:
        self._channel = channel
        self._grace = grace
        self._unread = b""
        self._deadline = 0.0
        self._signals: list[int] = []
        self._is_connected = True
        self._has_expired = False

    def run(self, command: list[str]) -> int:
        """Run `command` as the job, wait for its process group to end, and return its exit code.

        The job is not started if the lock is already about to expire.  `lock run` is sent the job's process group id,
        and finally "done", or "expired" if the job had to be stopped.
        """
        self._receive(POLL_S)
        if self._is_late():
            self._send("expired")
            return 1
        foreground = _foreground()
        try:
            # Unless it runs in the foreground, give the job a new session.  A background process group in this session
            # would be stopped when it reads from the terminal.
            job = subprocess.Popen(
                command, start_new_session=not foreground, preexec_fn=_take_terminal if foreground else None
            )
        except OSError as error:
            sys.stderr.write(f"error: cannot run {command[0]!r}: {error.strerror}\n")
            code = 127 if isinstance(error, FileNotFoundError) else 126
        else:
            self._send(str(job.pid))
            code = self._supervise(job.pid)
        if foreground:
            _give_terminal(foreground)
        self._send("expired" if self._has_expired else "done")
        return code

    def _supervise(self, group: int) -> int:
        code, kill_at = None, math.inf
        while True:
            with suppress(ChildProcessError):
                while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                    if ended[0] == group:
                        code = shell_code(os.waitstatus_to_exitcode(ended[1]))
            now = time.monotonic()
            if code is not None and (not signal_group(group, 0) or now > kill_at + _LEFTOVER_S):
                signal_group(group, signal.SIGKILL)
                return code
            self._has_expired |= self._is_late()
            if self._has_expired or code is not None:
                if kill_at == math.inf:
                    self._signals += [signal.SIGTERM, signal.SIGCONT]
                limit = min(self._deadline, now + self._grace) if self._has_expired else now + _LEFTOVER_S
                kill_at = min(kill_at, limit)
            if now >= kill_at:
                self._signals.append(signal.SIGKILL)
            while self._signals:
                signal_group(group, self._signals.pop(0))
            self._receive(min(POLL_S, kill_at - now) if now < kill_at else POLL_S)

    def _is_late(self) -> bool:
        """Whether the job must be stopped, because `lock run` is gone or the lock's deadline is too close."""
        return not self._is_connected or time.monotonic() >= self._deadline - self._grace

    def _receive(self, timeout: float) -> None:
        if not select.select([self._channel] if self._is_connected else [], [], [], timeout)[0]:
            return
        data = b""
        with suppress(ConnectionError):
            data = os.read(self._channel, 65536)
        self._is_connected = bool(data)
        *lines, self._unread = (self._unread + data).split(b"\n")
        for word, value in map(bytes.split, lines):
            if word == b"deadline":
                self._deadline = float(value)
            else:
                self._signals.append(int(value))

    def _send(self, line: str) -> None:
        with suppress(ConnectionError):
            os.write(self._channel, f"{line}\n".encode())


def _foreground() -> int:
    """Return the process group of `lock run` if it is running in a terminal's foreground; otherwise 0."""
    with suppress(OSError):
        if (group := os.tcgetpgrp(0)) == os.getpgid(os.getppid()) and os.isatty(1):
            return group
    return 0


def _take_terminal() -> None:
    """Put the job in its own process group, in the terminal's foreground.  Runs in the child, before `exec`."""
    os.setpgid(0, 0)
    _give_terminal(os.getpid())
    signal.signal(signal.SIGTSTP, signal.SIG_IGN)  # Ignore Ctrl-Z: the user's shell could not resume this group.


def _give_terminal(group: int) -> None:
    before = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    with suppress(OSError):
        os.tcsetpgrp(0, group)
    signal.signal(signal.SIGTTOU, before)


def _main() -> int:
    """Set up signal handling, then run the job.  The arguments are a socket descriptor, a grace time and a command."""
    for number in FORWARDED:
        if signal.getsignal(number) != signal.SIG_IGN:
            # Survive the signals that are meant for the job.  Use an empty handler: the job would inherit SIG_IGN.
            signal.signal(number, lambda *_: None)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with suppress(ImportError, AttributeError, OSError):
        import ctypes

        # On Linux, adopt and reap the job's orphans.  In a container without an init process, they would otherwise stay
        # in the process group as zombies.
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    return _Supervisor(int(sys.argv[1]), float(sys.argv[2])).run(sys.argv[3:])


if __name__ == "__main__":
    sys.exit(_main())
