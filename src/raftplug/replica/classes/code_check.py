"""Finishes, in short jobs, a check of edited code against all keyed objects that is too long for the node's startup.

Meanwhile the replica only stores entries and votes.  It must not execute any: once its code's schema is logged, a value
that the edit leaves behind can no longer be told from one that was dropped on purpose.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from raftplug.base.constants import LEADER, NEVER
from raftplug.base.statuses import Status
from raftplug.errors import InvalidArgument, MachineFailed, Unavailable
from raftplug.inspection.foreign import described
from raftplug.problems import Problem
from raftplug.replica.environment import Context
from raftplug.replica.leader.stuck import heard

if TYPE_CHECKING:
    from raftplug.core import MachineJob
    from raftplug.replica.classes.interface import KeyedObjects

_logger = logging.getLogger("raftplug")
_REPORT_US: Final = 10_000_000


class CodeCheck:
    """Schedules the steps of a `KeyedMachine`'s `object_check`.  Event loop thread only.

    `reject` is told if the code does not fit.  It raises unless the replica may keep voting without a state.
    """

    def __init__(
        self, context: Context, machine: KeyedObjects, job: MachineJob, reject: Callable[[MachineFailed], None]
    ) -> None:
        self._reject = reject
        self._context = context
        self._machine = machine
        self._job = job
        self._report_at = 0
        self._transfer_at = 0
        self._transfers = 0
        context.replica_status.change(Status.CHECKING, True, lambda: Unavailable(self._text()))

    def _text(self) -> str:
        progress = self._machine.object_check.progress()
        return f"group {self._context.group}: checking the stored objects against the changed code: {progress}"

    def deadline(self) -> int:
        """Return when `turn` must be called, in µs."""
        status = self._context.replica_status
        is_idle = self._job.wanted is None and self._job.since is None
        return 0 if is_idle and status.may_vote and status.has(Status.CHECKING) else NEVER

    def turn(self, now: int) -> None:
        if now < self.deadline():
            return
        if now >= self._report_at:
            self._report_at = now + _REPORT_US
            _logger.warning("%s", self._text())
        if self._context.raft.role == LEADER and now >= self._transfer_at:
            self._hand_over(now)
        self._job.wanted = lambda: self._job.run(self._step, self._end)

    def _hand_over(self, now: int) -> None:
        """Let another voter lead.  This one may still win elections, since its log may be the longest."""
        raft = self._context.raft
        election_us = 1000 * self._context.settings.election_timeout_ms
        if raft.transferee is None and (others := heard(raft, now - election_us, ())):
            self._transfer_at = now + election_us
            self._transfers += 1
            raft.transfer(others[self._transfers % len(others)])  # Rotate, since the others may be checking too.

    def _step(self) -> bool | InvalidArgument:
        """Return whether objects are left, or why the code does not fit."""
        try:
            return bool(self._machine.object_check.step())
        except InvalidArgument as error:
            return error

    def _end(self, found: bool | InvalidArgument) -> None:
        self._context.touch()
        group = self._context.group
        if found is True:
            return
        if found is False:
            _logger.info("group %s: the stored objects fit the changed code", group)
        else:
            error = MachineFailed(f"group {group}: this code cannot load the stored state: {described(found)}")
            error.__cause__ = found
            self._reject(error)
        self._context.replica_status.change(Status.CHECKING, False)

    def problems(self) -> Iterator[Problem]:
        if self._context.replica_status.has(Status.CHECKING) and self._context.replica_status.may_vote:
            yield Problem("checking_objects", self._text())
