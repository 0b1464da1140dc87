"""Runs the node processes of `raftplug demo` and `raftplug dev`, and manages their directories and logs."""

from __future__ import annotations

import secrets
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from raftplug.config.config import without_deployment
from raftplug.runtime.launcher import Launcher, Stop


class LocalNodes(Launcher):
    """Runs `raftplug node`, with a data directory and a log file for each node.

    Args:
        name: part of the temporary directory's name.
        keep: a directory to use in place of a temporary one; it is never removed.
    """

    def __init__(self, name: str, keep: Path | None = None) -> None:
        self.directory = keep or Path(tempfile.gettempdir()) / f"raftplug-{name}-{secrets.token_hex(8)}"
        self.started: dict[str, subprocess.Popen[bytes]] = {}
        self._is_kept = keep is not None
        super().__init__(Stop.TERMINATE, remove=None if keep else self.directory)

    def start(self, node: str, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
        """Start a node, or restart one that has exited."""
        if self._guard is None:
            # Start the guard (a watchdog process) first, so that the directory is removed even if we are killed now.
            self.guard()
            self.directory.mkdir(mode=0o700, parents=self._is_kept, exist_ok=self._is_kept)
        own = ["--id", node, "--data-dir", str(self.directory / node)]
        with open(self.directory / f"{node}.log", "ab") as log:
            self.started[node] = self.spawn(
                [sys.executable, "-m", "raftplug", "node", *own, *arguments],
                stdout=log,
                stderr=log,
                env=without_deployment(environment),
            )

    def last_line(self, node: str) -> str:
        """The last line of a node's log."""
        lines = (self.directory / f"{node}.log").read_text(errors="replace").splitlines()
        return lines[-1] if lines else "its log is empty"
