"""Starts processes that never outlive their owner, for `demo`, `dev`, `bench`, `NodeProcesses` and `EmbeddedServer`.

A *guard* process kills them if the owner dies.  Linux's parent-death signal cannot replace the guard, because it fires
as soon as the thread that started the process ends.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Any, Final

from raftplug.runtime.forks import follow
from raftplug.system import require_posix

# The guard is a shell in the same process group as the children.  If its stdin closes without the word "done", the
# owner was killed.  It tries twice to remove the directory, in case a process that is still running adds a file.
_GUARD: Final = (
    'trap "" HUP INT TERM; read -r word; [ "$word" = done ] || [ "$1" = KILL ] || { kill -TERM 0; sleep 2; }; '
    '[ -z "$2" ] || rm -rf -- "$2" || rm -rf -- "$2"; kill -KILL 0'
)


class Stop(Enum):
    """How a `Launcher` stops its processes."""

    KILL = auto()
    TERMINATE = auto()
    # Close their stdin.  That also happens if the owner is killed, and they clean up themselves, so no guard is needed.
    END_OF_INPUT = auto()


class Launcher:
    """Starts child processes that end on `close`, or when this process is killed.  Ctrl-C does not reach them.

    Args:
        stop: how to stop the processes.
        patience_s: how long `close` waits for them to exit before it kills them.
        remove: a directory that the guard (a watchdog shell) removes when the processes are stopped.
    """

    def __init__(self, stop: Stop, patience_s: float = 5.0, remove: Path | None = None) -> None:
        require_posix("starting servers and node processes")
        self._stop, self._patience_s, self._remove = stop, patience_s, remove
        self._processes: list[subprocess.Popen[Any]] = []
        self._guard: subprocess.Popen[bytes] | None = None

    def guard(self) -> int:
        """Start the guard (a watchdog shell) if necessary, and return its process group id.

        The guard kills every process in that group when this process ends.
        """
        if self._guard is None:
            self._guard = subprocess.Popen(
                ["/bin/sh", "-c", _GUARD, "raftplug", self._stop.name, self._remove or ""],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                process_group=0,
            )
            follow(self)
        return self._guard.pid

    def forked(self) -> None:
        """In a forked child, close the inherited pipe to the guard, so that the guard notices when the parent ends."""
        if self._guard is not None and self._guard.stdin is not None:
            self._guard.stdin.close()

    def spawn(self, command: Sequence[str], **options: Any) -> subprocess.Popen[Any]:
        """Start a process.  `options` are passed to `subprocess.Popen`."""
        if self._stop is Stop.END_OF_INPUT:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True, **options)
        else:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, process_group=self.guard(), **options)
        self._processes = [*(each for each in self._processes if each.returncode is None), process]
        return process

    def close(self) -> None:
        """Stop the processes, and have the guard remove the `remove` directory."""
        for process in self._processes:
            if process.stdin is not None:
                with suppress(BrokenPipeError):
                    process.stdin.close()
            elif self._stop is Stop.TERMINATE:
                process.terminate()
            else:
                process.kill()
        deadline = time.monotonic() + self._patience_s
        for process in self._processes:
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            if process.stdout is not None:
                process.stdout.close()
        guard, self._guard = self._guard, None
        if guard is not None:
            with suppress(OSError, ValueError):  # In a forked child, the pipe is already closed.
                guard.communicate(b"done\n")
