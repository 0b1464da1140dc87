"""Runs a command under a lock, for `raftplug lock run`."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from raftplug.errors import ClusterError, PermissionDenied
from raftplug.kit.keepalive import clock
from raftplug_primitives.commands import supervisor
from raftplug_primitives.errors import LockLost
from raftplug_primitives.locks import Lock
from raftplug_primitives.machine.fields import LEAST_TTL_S

_MAX_GRACE_S: Final = 5.0


class _Signalled(KeyboardInterrupt):
    """Raised by a signal handler to interrupt the wait for the lock.

    It is not a SystemExit, because a SystemExit raised inside a future's callback would only be logged.
    """


def run_locked(lock: Lock, command: Sequence[str], hold_at_least: float) -> int:
    """Acquire the lock, run the command until its whole process group has ended, and return its exit code.

    The lock stays held for at least `hold_at_least` seconds, even if the command ends earlier.

    Raises:
        NotAcquired, LockLost, ClusterError: in the same cases as `with lock`.
        SystemExit: a signal ended the wait for the lock.
    """
    try:
        return _run_locked(lock, command, hold_at_least)
    except _Signalled as signalled:
        sys.exit(128 + signalled.args[0])


def _interrupt(number: int) -> None:
    raise _Signalled(number)


def _run_locked(lock: Lock, command: Sequence[str], hold_at_least: float) -> int:
    signals: list[int] = []
    with _handling(_interrupt), lock, _handling(signals.append):
        until = clock() + hold_at_least
        code = _run(lock, command, signals)
        left = until - clock()
        if left < LEAST_TTL_S:
            time.sleep(max(0.0, left))
            return code
        try:
            lock.extend(left)
        except (ClusterError, PermissionDenied) as error:
            sys.stderr.write(f"warning: {lock.name!r} may expire before --hold-at-least has passed: {error}\n")
        lock._forget(lock._held())
        return code


def _run(lock: Lock, command: Sequence[str], signals: list[int]) -> int:
    """Run the command in a supervisor process while `lock` is held, and return the command's exit code.

    The supervisor stops the command before the lock expires, even if this process is killed or paused.  So keep sending
    it the lock's current deadline, and the signals to forward, which a signal handler appends to `signals`.

    Raises:
        LockLost: the supervisor stopped or did not start the command, because the lock was lost or about to expire.
    """
    ticket = lock._held()
    grace = min(ticket.ttl / 10, _MAX_GRACE_S)
    ours, theirs = socket.socketpair()

    def inform() -> None:
        now = time.monotonic()  # Read first: a pause between the two clock readings must not extend the deadline.
        left = ticket.deadline - clock()
        lines = f"deadline {now + (left if ticket.is_held() else min(left, grace))}\n"
        while signals:
            lines += f"signal {signals.pop(0)}\n"
        with suppress(ConnectionError, TimeoutError):
            ours.sendall(lines.encode())

    with ours, theirs:
        ours.settimeout(supervisor.POLL_S * 2)
        inform()
        process = subprocess.Popen(
            [sys.executable, "-I", "-S", supervisor.__file__, str(theirs.fileno()), str(grace), *command],
            env={**os.environ, "RAFTPLUG_LOCK_TOKEN": str(ticket.token)},
            pass_fds=[theirs.fileno()],
            process_group=0,  # The supervisor must survive a signal sent to this process's group.
        )
        theirs.close()
        report = b""
        with suppress(ConnectionError):
            while True:
                with suppress(TimeoutError):
                    if not (data := ours.recv(256)):
                        break
                    report += data
                inform()
    # The supervisor sends the command's process group id, and later "done" or "expired".  If only the id arrived, the
    # supervisor was killed before the command ended.
    if report.strip().isdigit():
        supervisor.signal_group(int(report), signal.SIGKILL)
    code = supervisor.shell_code(process.wait())
    if b"expired" in report:
        raise LockLost(lock.name, ticket.token)
    return code


@contextmanager
def _handling(handler: Callable[[int], None]) -> Iterator[None]:
    """Call `handler` for the signals that would end this process, except for ignored ones (as under nohup)."""
    numbers = [number for number in supervisor.FORWARDED if signal.getsignal(number) != signal.SIG_IGN]
    before = {number: signal.signal(number, lambda number, _: handler(number)) for number in numbers}
    try:
        yield
    finally:
        for number, previous in before.items():
            signal.signal(number, previous)
