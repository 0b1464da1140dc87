"""Warns if the program has no SIGTERM handler, because the signal would then kill the node without a graceful shutdown.

That would leave a log that only the current code can replay.  A library must not install a signal handler itself.  The
warning waits for the first write, since servers such as uvicorn install their handler after the node has started.
"""

from __future__ import annotations

import logging
import signal
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

from raftplug.base.constants import SESSION_TRANSITION, TRANSITION
from raftplug.machine.fingerprint import STABLE
from raftplug.node.monitoring.diagnostics import Diagnostics
from raftplug.replica.driver import Driver
from raftplug.runtime.threads import Done, Executor, Job

if TYPE_CHECKING:
    from raftplug.core import Log

_logger = logging.getLogger("raftplug")


class _Position(NamedTuple):
    """The term and index of a log entry.  The entries of a newer leader sort after the entries that they replace."""

    term: int
    index: int  # type: ignore[assignment]


def has_sigterm_handler() -> bool:
    """Return whether this process handles or ignores SIGTERM."""
    return signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL


class SigtermWarning:
    """Looks for a node's first write before each state machine job, and then warns once.  Event loop thread only.

    Args:
        is_handled: returns whether SIGTERM has a handler.
        diagnostics: runs the check, so that an error in it cannot stop the node.
    """

    def __init__(self, is_handled: Callable[[], bool], diagnostics: Diagnostics) -> None:
        self._is_handled = is_handled
        self._diagnostics = diagnostics
        # The groups that need a graceful shutdown, each with the position up to which its log needs no more searching.
        self._exposed: deque[tuple[Driver, _Position]] = deque()
        self._has_checked = False

    def watching(self, executor: Executor) -> Executor:
        """Wrap an executor of state machine jobs, unless SIGTERM already has a handler."""

        def execute(job: Job, done: Done) -> None:
            if self._exposed:
                self._diagnostics.run(self._check)
            executor(job, done)

        return executor if self._is_handled() else execute

    def begin(self, drivers: Iterable[Driver]) -> None:
        """Start watching the groups.  The writes that are in their logs at startup cause no warning."""
        self._exposed.extend((driver, _end_of(driver.raft.log)) for driver in drivers if _needs_clean_stop(driver))

    def _check(self) -> None:
        """Search one group's new entries for a write.  One per job is enough, and there may be thousands of groups."""
        if not self._has_checked:
            self._has_checked = True
            self._exposed = deque((driver, _after_catch_up(driver.raft.log, end)) for driver, end in self._exposed)
        driver, searched = self._exposed.popleft()  # If the search raises, this group is not searched again.
        if not _has_write_after(driver.raft.log, searched):
            self._exposed.append((driver, _end_of(driver.raft.log)))
            return
        self._exposed.clear()
        if not self._is_handled():
            _logger.warning(
                "node %s has no handler for SIGTERM: after that signal, group %s may be unable to start with edited "
                "code; add `signal.signal(signal.SIGTERM, lambda *_: sys.exit())`, and run the node in a `with` block",
                driver.id,
                driver.group,
            )


def _end_of(log: Log) -> _Position:
    return _Position(log.last_term, log.last_index)


def _after_catch_up(log: Log, stored_end: _Position) -> _Position:
    """At a node's first job, return the position after which a write causes the warning.

    A restarted follower receives the writes that it has missed immediately, perhaps before the program has installed
    its handler.  So skip the entries that have arrived so far, unless they have replaced stored entries.
    """
    is_truncated = stored_end.index > log.base_index and log.term_at(stored_end.index) != stored_end.term
    return stored_end if is_truncated else _end_of(log)


def _has_write_after(log: Log, searched: _Position) -> bool:
    """Return whether the log has a write after the position `searched`, which it may have truncated or compacted."""
    indexes = range(log.base_index + 1, log.last_index + 1)
    first = indexes.start + bisect_right(indexes, searched, key=lambda index: _Position(log.term_at(index), index))
    return any(log.find(kind, first) for kind in (TRANSITION, SESSION_TRANSITION))


def _needs_clean_stop(driver: Driver) -> bool:
    """Return whether the group needs the snapshot of a graceful shutdown to restart with changed state machine code.

    Without that snapshot, it would have to replay a log that only the current code can replay.
    """
    abilities = driver.abilities
    return abilities.snapshots and not abilities.on_disk and driver.agreement.verifier.code.id != STABLE
