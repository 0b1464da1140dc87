"""`Requeues`: warns of a message that is requeued again and again, since it keeps its place and can block its queue."""

from __future__ import annotations

import logging
import math
from collections import Counter
from time import monotonic
from typing import Final

from raftplug_queue.celery.feed import Delivery

_logger = logging.getLogger("raftplug.queue")
_MANY_DELIVERIES: Final = 5
_INTERVAL_S: Final = 600.0  # The minimum time between two warnings, however many jobs fail.
_MAX_JOBS: Final = 10_000


class Requeues:
    """Counts how often one channel has requeued each job.

    The queue's own count of attempts would give false warnings, because it includes the deliveries that a worker had
    only prefetched when it stopped.
    """

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self._quiet_until = -math.inf

    def count(self, id: int) -> None:
        """Record that the consumer has rejected the job with this id, and asked to requeue it."""
        if len(self._counts) >= _MAX_JOBS:
            self._counts.clear()  # A job that blocks its queue is soon counted again.
        self._counts[id] += 1

    def check(self, job: Delivery, task: object) -> None:
        """Warn if a job has come back often, and has no attempt limit.  `task` is its Celery task's name, or None."""
        deliveries = self._counts[job.id] + 1
        has_limit = job.must_start
        if deliveries < _MANY_DELIVERIES or has_limit or monotonic() < self._quiet_until:
            return
        self._quiet_until = monotonic() + _INTERVAL_S
        _logger.warning(
            "job %d of %r%s was delivered to this worker %d times. A requeued job keeps its place, so it can block the "
            "jobs behind it: set the transport option attempts in the program that sends it",
            job.id,
            job.tube,
            f" (task {task!r:.200})" if task else "",
            deliveries,
        )
