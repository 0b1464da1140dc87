"""Tests new code's `migrate` method on a copy of the state, so that a faulty one halts a rollout at its first node.

The real migration runs after the last node with the old code has stopped, and its failure would stop all calls.  The
dry run, or *trial*, changes nothing and is not logged: it only decides whether this replica reports that it is ready.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftplug.base.constants import NEVER
from raftplug.machine.apply_context import ApplyContext
from raftplug.problems import Problem
from raftplug.replica.environment import Context

if TYPE_CHECKING:
    from raftplug.core import Applier, MachineJob

_logger = logging.getLogger("raftplug")
_MIN_PAUSE_US: Final = 1_000_000
_PAUSE_FACTOR: Final = 10  # Limits repeated trials to about a tenth of the time.
_REMEDY: Final = (
    "Do not go on with the rollout. Restart this node with a corrected migrate, or with the earlier code. If a stored "
    "value is at fault, correct it with `raftplug objects set`, and the node tries again."
)


class Trial:
    """Dry-runs `migrate` (a trial), and repeats a failed trial once the state has changed.  Event loop thread only.

    Attributes:
        has_passed: whether a trial of `migrate` has succeeded in this process.
        awaited_index: the trial runs on the first proven state (covered by seals or a grant) at or after this index,
            and the replica pauses there.  NEVER if no trial is planned.
        due: when `plan` must be called again, in µs.
    """

    def __init__(self, context: Context, applier: Applier, job: MachineJob) -> None:
        self.has_passed = False
        self.awaited_index = NEVER
        self.due = NEVER
        self._context = context
        self._applier = applier
        self._job = job
        self._failure: str | None = None
        self._tried_index = -1
        self._again_at = 0

    def plan(self, index: int, now: int) -> None:
        """Plan a trial for when the applied index reaches `index`.  Pass NEVER to plan none.

        After a failed trial, the next one waits for a pause to end, and for a newer state.
        """
        is_paused = now < self._again_at
        self.awaited_index = NEVER if is_paused else max(index, self._tried_index + 1)
        self.due = self._again_at if is_paused else NEVER

    def request(self, is_possible: Callable[[], bool]) -> None:
        """Ask for the trial to run once the state machine is idle, provided that `is_possible()` is still true then."""
        self._job.wanted = lambda: self._begin() if is_possible() else None

    def _begin(self) -> None:
        now = self._context.environment.clock()
        self.awaited_index = NEVER
        self._tried_index = self._applier.applied
        at = self._next_entry()
        self._job.run(lambda: self._applier.class_machine.try_migration(at), lambda failure: self._end(failure, now))

    def _next_entry(self) -> ApplyContext:
        """Return the `ApplyContext` (index, time, version and limits) that `migrate` would see if it ran right now.

        The trial needs a realistic context, since `migrate` may depend on the time.
        """
        applier = self._applier
        tick = applier.sessions.tick
        at = ApplyContext()
        at.index = applier.applied + 1
        at.epoch = applier.sessions.protocol.epoch
        at.max_state_bytes, at.history_bytes = applier.sessions.state_limits
        wall_us = max(tick.wall_us, self._context.environment.wall_us())
        at.set_tick(tick._replace(wall_us=wall_us, version=applier.abilities.version))
        return at

    def _end(self, failure: str | None, began: int) -> None:
        if failure is not None and self._failure is None:
            _logger.error("group %s: this node is not ready: in a trial, %s. %s", self._context.group, failure, _REMEDY)
        self._failure = failure
        self.has_passed = failure is None
        now = self._context.environment.clock()
        self._again_at = now + max(_MIN_PAUSE_US, _PAUSE_FACTOR * (now - began))
        self.due = now
        self._context.touch()

    def problem(self) -> Problem | None:
        """Return a problem if the last trial has failed."""
        # The deployment simulator looks for "in a trial".
        return None if self._failure is None else Problem("migration_failed", f"in a trial, {self._failure}", _REMEDY)
