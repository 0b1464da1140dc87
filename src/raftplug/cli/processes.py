"""Node processes that end with the command that started them: those of `raftplug demo` and `raftplug dev`.

If the command is killed with SIGKILL, a shell in the nodes' process group reads the end of a pipe, ends the group and
removes the temporary directory.
"""

from __future__ import annotations

import contextlib
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from raftplug.cli.config import without_deployment

_STOP_S: Final = 5.0
# Ends the process group with SIGTERM, removes the directory, then kills the rest of the group and the shell itself.
_GUARD: Final = (
    'trap "" HUP INT TERM; read -r word; [ "$word" = done ] || { kill -TERM 0; sleep 2; }; '
    '[ -z "$1" ] || rm -rf -- "$1"; kill -KILL 0'
)


class NodeProcesses:
    """Runs `raftplug node`, with a data directory and a log file for each node.

    Args:
        name: part of the temporary directory's name.
        keep: a directory to use in place of a temporary one; it is never removed.
    """

    def __init__(self, name: str, keep: Path | None = None) -> None:
        self.directory = keep or Path(tempfile.gettempdir()) / f"raftplug-{name}-{secrets.token_hex(8)}"
        self.started: dict[str, subprocess.Popen[bytes]] = {}
        self._is_kept = keep is not None
        self._guard: subprocess.Popen[bytes] | None = None

    def start(self, node: str, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
        """Start a node, or restart one that has exited."""
        if self._guard is None:
            # The guard starts first, so that it removes everything even if the command is killed now.
            self._guard = subprocess.Popen(
                ["/bin/sh", "-c", _GUARD, "raftplug", "" if self._is_kept else str(self.directory)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                process_group=0,
            )
            self.directory.mkdir(mode=0o700, parents=self._is_kept, exist_ok=self._is_kept)
        own = ["--id", node, "--data-dir", str(self.directory / node)]
        with open(self.directory / f"{node}.log", "ab") as log:
            self.started[node] = subprocess.Popen(
                [sys.executable, "-m", "raftplug", "node", *own, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=without_deployment(environment),
                process_group=self._guard.pid,  # Ctrl-C reaches only the command; the guard ends its own group.
            )

    def last_line(self, node: str) -> str:
        """The last line of a node's log."""
        lines = (self.directory / f"{node}.log").read_text(errors="replace").splitlines()
        return lines[-1] if lines else "its log is empty"

    def close(self) -> None:
        """Stop the nodes, killing those that take too long, and remove the temporary directory."""
        for process in self.started.values():
            process.terminate()
        deadline = time.monotonic() + _STOP_S
        for process in self.started.values():
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        guard, self._guard = self._guard, None
        if guard is not None:
            with contextlib.suppress(OSError):
                guard.communicate(b"done\n")
