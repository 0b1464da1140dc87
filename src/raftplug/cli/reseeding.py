"""Starts a command again with a cluster's hash seed, which Python reads only at startup.

The process keeps its id, name, arguments, environment and standard streams.  `runtime/hash_seed.py` has the reason.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftplug.cli import result_stream
from raftplug.runtime.hash_seed import VARIABLE

_NAME_FILE: Final = Path("/proc/self/comm")  # Linux names a process after the script that it was started from.
_NAME_VARIABLE: Final = "_RAFTPLUG_PROCESS_NAME"


class Reseeding:
    """Remembers how this process was started.  Create it before anything changes the environment.

    Args:
        inputs: the files that the command reads at startup.

    Attributes:
        is_wanted: whether this process is the `raftplug` command, and its operator has left the seed to it.
        obstacle: why the command cannot start again; None if it can.
    """

    def __init__(self, inputs: Iterable[str | None]) -> None:
        if (name := os.environ.pop(_NAME_VARIABLE, None)) is not None:
            with suppress(OSError):
                _NAME_FILE.write_text(name)
        self._environment = dict(os.environ)
        program = Path(sys.argv[0])
        is_command = program.stem == "raftplug" or program.match("raftplug/__main__.py")
        self.is_wanted = is_command and not os.environ.get(VARIABLE)
        self.obstacle = None
        if sys.flags.ignore_environment or hasattr(sys, "frozen"):
            self.obstacle = "this Python ignores its environment"
        elif pipes := [path for path in inputs if path and Path(path).is_fifo()]:
            self.obstacle = f"the pipe {pipes[0]} can be read only once"

    def restart(self, seed: int) -> None:
        """Replace this process by one that has the seed.  If that fails, set `obstacle` and return."""
        environment = {**self._environment, VARIABLE: str(seed)}
        with suppress(OSError):
            environment[_NAME_VARIABLE] = _NAME_FILE.read_text().removesuffix("\n")
        try:
            with result_stream.lent(with_sys_stdout=False):  # The new process must find the real standard output.
                os.execve(sys.executable, sys.orig_argv, environment)
        except OSError as error:
            self.obstacle = f"{sys.executable} cannot be executed ({error.strerror})"

    def restart_if_possible(self, seed: int | None) -> None:
        if seed is not None and self.is_wanted and self.obstacle is None:
            self.restart(seed)
