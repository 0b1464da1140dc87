"""Turns off the lines that commands print only because real time has passed, for tests that compare output exactly."""

import contextlib
import math
from unittest import mock

THRESHOLDS = {
    "backup": "raftplug.cli.commands.backup.copying._QUIET_S",  # "has no leader; waiting"
    "dev": "raftplug.cli.commands.dev._CHECK_S",  # New problems, such as a slow disk.
    "doctor": "raftplug.cli.commands.doctor._SLOW_REDIS_MS",
    "rehearse": "raftplug.cli.commands.rehearse._PROGRESS_INTERVAL_S",
    "restore": "raftplug.cli.commands.rehearse._PROGRESS_INTERVAL_S",
}
NO_TIMED_NOTICES = f"""
import math, sys, unittest.mock
unittest.mock.patch({THRESHOLDS}[sys.argv[1]], math.inf).start()
"""
"""Source code with the effect of `no_timed_notices`, for a new process whose first argument is the command."""


@contextlib.contextmanager
def no_timed_notices():
    """Turn the notices off for commands that run in this process.  Also works as a decorator."""
    with contextlib.ExitStack() as stack:
        for name in THRESHOLDS.values():
            stack.enter_context(mock.patch(name, math.inf))
        yield
