"""Runs functions in forked children, and collects their errors and exit codes."""

import os
import signal
import time
from collections.abc import Callable

from raftplug.runtime import forks

PATIENCE_S = 60.0


def fork_unnoticed(fork: Callable[[], int] = os.fork) -> int:
    """Fork without notifying raftplug, as C code does.  Unlike a fork in C, it is safe while other threads are busy."""
    forks._is_noticing = True
    try:
        return fork()
    finally:
        forks._is_noticing = False


def in_child(do: Callable[[], object], fork: Callable[[], int] | None = None) -> str:
    """Run `do()` in a forked child, and return the type and text of its exception, or "" if it raised none."""
    reader, writer = os.pipe()
    pid = (fork or os.fork)()
    if pid == 0:
        said = ""
        try:
            do()
        except BaseException as error:
            said = f"{type(error).__name__}: {error}"
        finally:
            os.write(writer, said.encode())
            os._exit(0)
    os.close(writer)
    assert ended(pid, PATIENCE_S / 2) == 0
    with open(reader) as file:
        return file.read()


def ended(pid: int, patience_s: float = PATIENCE_S) -> int:
    """Wait for a child to exit, and return its exit code.  After `patience_s`, kill it and fail."""
    until = time.monotonic() + patience_s
    while time.monotonic() < until:
        found, status = os.waitpid(pid, os.WNOHANG)
        if found:
            return os.waitstatus_to_exitcode(status)
        time.sleep(0.01)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    raise AssertionError(f"timed out after {patience_s:g} s waiting for the forked child {pid} to exit")
