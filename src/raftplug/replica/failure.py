"""A failure of the state machine stops its replica, and no other group of the node.

A failed leader first hands over.  From then on the replica ignores the other members, so to them it has crashed: it
does not vote, acknowledge or campaign.  It applies nothing, makes no snapshot, and refuses every caller but `status`.

After `OutOfSpace` the state is still whole, so stale reads go on.  Once there is space the machine is emptied, and the
replica loads its snapshot and replays its log as after a restart.  Every other failure is *final*.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftplug._base.constants import LEADER, NEVER
from raftplug._base.statuses import Status
from raftplug._util.foreign import is_a, is_interrupt, notes_of, text_of, type_name
from raftplug.errors import (
    ChangeRefused,
    InvariantViolated,
    LocalFailure,
    MachineFailed,
    OutOfSpace,
    StorageError,
    Unavailable,
)
from raftplug.problems import Problem
from raftplug.replica.environment import Context

if TYPE_CHECKING:
    from raftplug.core import Execution, Requester
    from raftplug.replica.apply.job import MachineJob
    from raftplug.replica.apply.replay import Replay
    from raftplug.replica.leader.quiescence import Quiescence
    from raftplug.replica.requests.proposals import Proposals
    from raftplug.replica.requests.reads import Reads
    from raftplug.replica.requests.waits import Waits
    from raftplug.replica.snapshots.compaction import Compaction
    from raftplug.replica.snapshots.install import Installer
    from raftplug.replica.snapshots.snapshots import Snapshots

_logger = logging.getLogger("raftplug")
_RETRY_US: Final = 1_000_000
_DOUBLINGS: Final = 6  # Of the first pause, while a rebuilt state gets no further than the one before.
_FREE_SPACE: Final = "Free space on the disk of the node's data directory; the replica resumes automatically."


class Failure:
    """The failure of one replica, if it has one.  The loop's thread calls all of it.

    Args:
        context: see `Context`.
        job, execution, compaction, installer, snapshots, replay, quiescence: stop, and begin again after `OutOfSpace`.
        proposals, reads, waits, requester: have the pending callers.

    Attributes:
        problem: why the replica has stopped; None while it works.
    """

    def __init__(
        self,
        context: Context,
        *,
        job: MachineJob,
        execution: Execution,
        compaction: Compaction,
        installer: Installer,
        snapshots: Snapshots,
        replay: Replay,
        quiescence: Quiescence,
        proposals: Proposals,
        reads: Reads,
        waits: Waits,
        requester: Requester,
    ) -> None:
        self.problem: Problem | None = None
        self._standing = context.standing
        self._context, self._raft = context, context.raft
        self._job, self._execution, self._compaction, self._installer = job, execution, compaction, installer
        self._snapshots, self._replay, self._quiescence = snapshots, replay, quiescence
        self._proposals, self._reads, self._waits, self._requester = proposals, reads, waits, requester
        self._reset: Callable[[], bool] | None = None  # None also while it runs.
        self._retry_at = NEVER
        self._is_new = False  # The driver has had no turn since the last change.
        self._furthest = self._repeats = 0  # The highest index at which space ran out, and how often since.

    def stop(self, error: BaseException) -> None:
        """Stop the replica because of `error`.

        Raises:
            BaseException: that error, if the whole node must stop.
        """
        context, full = self._context, self._lack_of_space(error)
        if _is_of_node(error) or not context.environment.survives(context.group, full is None):
            raise error
        if self._standing.has(Status.FAILED):
            return
        cause = f"{type_name(error)}: {' '.join([text_of(error), *notes_of(error)])}" if full is None else text_of(full)
        text = f"this replica has stopped: {cause}"
        self.problem = Problem("group_failed", text, None if full is None else _FREE_SPACE)
        self._standing.change(Status.FAILED if full is None else Status.OUT_OF_SPACE, True, self.refusal)
        self._reset, self._retry_at = (None, NEVER) if full is None else (full.reset, self._first_retry())
        if self._standing.may_answer:
            self._replay.expose(self._raft.applicable())
        self._halt()
        _logger.error("group %s: %s. %s", context.group, text, self.problem.remedy)
        context.on_event("raftplug_group_failed", error=cause, resumes=full is not None)

    def _lack_of_space(self, error: BaseException) -> OutOfSpace | None:
        """The machine's report of a full disk, unless the replica could not resume from it."""
        if self.problem is not None and self._reset is None:
            return None
        raised = error.__cause__ if type(error) is MachineFailed else error
        return raised if isinstance(raised, OutOfSpace) else None

    def _first_retry(self) -> int:
        applied = self._execution.applied
        self._repeats = 0 if applied > self._furthest else min(self._repeats + 1, _DOUBLINGS)
        self._furthest = max(self._furthest, applied)
        return self._raft.now + (_RETRY_US << self._repeats)

    def _halt(self) -> None:
        raft = self._raft
        self._is_new = True
        self._context.touch()
        self._snapshots.abandon_making()
        self._installer.cancel()
        self._quiescence.unquiesce()
        if raft.role == LEADER:
            with suppress(ChangeRefused):  # There is no other voter, or a transfer is under way.
                raft.transfer(None)
        self._proposals.close("this replica stopped before the transition was applied")
        self._refuse()

    def _refuse(self) -> None:
        """End a failed leader's term unless it is handing over, and answer the callers that wait."""
        if self._raft.transferee is None:
            self._raft.resign()
        self._requester.abort("this replica has stopped", self.refusal())
        self._reads.refuse(self.refusal, keeps_ready=self._standing.may_answer)
        self._waits.refuse(self.refusal)

    def refusal(self) -> Unavailable:
        """The answer to a caller of a failed replica."""
        assert self.problem is not None
        return Unavailable(f"group_failed: {self.problem}. {self.problem.remedy}")

    def turn(self) -> None:
        """A turn of a failed replica, after `Raft.tick`."""
        self._is_new = False
        self._refuse()

    def deadline(self) -> int:
        """When the driver needs a turn: µs."""
        return 0 if self._is_new else self._retry_at if self._may_retry() else NEVER

    def _may_retry(self) -> bool:
        """Not while a write may replace the snapshot that the machine is to load."""
        return self._job.since is None and not self._compaction.is_writing() and self._installer.coming is None

    def is_retry_due(self) -> bool:
        """Whether to call `retry`."""
        return self._retry_at <= self._raft.now and self._may_retry()

    def retry(self) -> None:
        """Have the state machine empty itself if there is space again; then resume."""
        reset, self._reset, self._retry_at = self._reset, None, NEVER
        assert reset is not None

        def end(is_empty: bool) -> None:
            if self._standing.has(Status.FAILED):
                return
            if is_empty:
                self._resume()
            else:
                self._reset, self._retry_at = reset, self._context.environment.clock() + _RETRY_US

        self._job.run(reset, end)

    def _resume(self) -> None:
        self._reads.refuse(self.refusal)  # They may look at the state that is gone.
        self.problem = None
        self._standing.change(Status.OUT_OF_SPACE, False)
        self._execution.rewind()
        self._raft.draw_election_timer()
        self._context.touch()
        _logger.warning("group %s: there is space again: this replica rebuilds its state", self._context.group)


def _is_of_node(error: BaseException) -> bool:
    """Whether a job failed because of the node's own storage, a bug of raftplug, or Ctrl-C."""
    if is_a(error, StorageError):
        return not is_a(error, LocalFailure)
    return is_a(error, InvariantViolated) or is_interrupt(error)
