"""Gives the indexes of keyed objects short jobs between a replica's other work; see `classes/indexes/`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from raftplug.base.constants import NEVER
from raftplug.base.statuses import Status
from raftplug.problems import Problem
from raftplug.replica.environment import Context

if TYPE_CHECKING:
    from raftplug.classes.indexes.indexer import Indexer
    from raftplug.core import MachineJob

_PAUSE_US: Final = 500
_REST_US: Final = 50_000  # Lets changes gather, so that an object that changes often is indexed only once.
_RETRY_US: Final = 5_000_000
# With more stale keys than this, indexing goes before all calls.  That bounds the work which a search must do first.
_MAX_STALE: Final = 256


class Indexing:
    """Schedules the steps of a state machine's `Indexer`.  Event loop thread only."""

    def __init__(self, context: Context, indexer: Indexer, job: MachineJob) -> None:
        self.indexer = indexer
        self._context = context
        self._job = job
        self._due = 0
        self._has_been_ready = False

    def _has_state(self) -> bool:
        status = self._context.replica_status
        is_usable = not (status.has(Status.UNLOADED) or status.has(Status.CHECKING))
        return status.may_vote and status.is_witness is False and is_usable

    def deadline(self) -> int:
        """Return when `turn` must be called, in µs."""
        job = self._job
        if job.wanted is not None or job.since is not None or not self.indexer.has_work() or not self._has_state():
            return NEVER
        return 0 if self._is_behind() else self._due

    def _is_behind(self) -> bool:
        return len(self.indexer.stale) > _MAX_STALE and not self.indexer.obstacle

    def turn(self, now: int) -> None:
        if now >= self.deadline():
            self._job.wanted = self._begin

    def _begin(self) -> None:
        self._due = self._context.environment.clock() + _REST_US  # In case the job fails, and `_end` is not called.
        self._job.run(self.indexer.step, self._end)

    def _end(self, _: Any) -> None:
        indexer = self.indexer
        delay_us = _RETRY_US if indexer.obstacle else _PAUSE_US if indexer.has_work() else _REST_US
        self._due = self._context.environment.clock() + delay_us
        if self._is_behind() and self._job.wanted is None:
            self._job.wanted = self._begin

    def is_ready(self) -> bool:
        """Return whether an otherwise ready replica may say so.  A rolling deployment must wait for each build.

        But after a migration, all replicas build at once.  If all then withdrew, load balancers would stop the writes.
        """
        may_build = self._has_been_ready and self.indexer.is_shared_build
        is_ready = may_build or not (self._has_state() and self.indexer.is_building())
        self._has_been_ready |= is_ready
        return is_ready

    def problems(self) -> Iterator[Problem]:
        if self._has_state() and self.indexer.is_building():
            progress = self.indexer.obstacle or f"{self.indexer.progress():.0%} done"
            yield Problem("index_building", f"building its indexes: {progress}")
