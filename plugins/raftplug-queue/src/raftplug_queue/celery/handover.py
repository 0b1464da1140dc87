"""`Handover`: passes tasks to the prefork pool, and commits a task's start only once a process is free for it.

Celery passes a task to the pool when it gets a permit of the pool's semaphore.  But it issues a surplus permit for each
process that is replaced or added, so the task may then wait in the pool for long.  If its start were already committed,
the end of the worker would bury a task that has never run.

A process that looks free can still exit before it reads its task, for example because it has exceeded its memory limit.
So a shutdown also undoes the starts of the tasks that are left in the pool.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

from celery import bootsteps
from celery.exceptions import TaskRevokedError

from raftplug import Future
from raftplug.kit.internals import are_unchanged
from raftplug_queue.celery.channel import Channel
from raftplug_queue.celery.feed import Start


@dataclass
class _Task:
    """A task on its way to the pool.

    Attributes:
        request: Celery's `Request`.
        start: the `start` request, or None if the task needs none.
        execute: the request's original `execute_using_pool`.
        answer: the response to `start`, or None until that is sent.
    """

    request: Any
    start: Start | None
    execute: Callable[[Any], Any]
    answer: Future | None = None

    def is_due(self) -> bool:
        """Return whether the task has no commit to wait for."""
        return self.start is None or (self.answer is not None and self.answer.done())


class Handover:
    """The line of tasks between a worker's consumer and its pool.  Runs in the worker's event loop, and never blocks.

    Args:
        consumer: Celery's `Consumer`.
    """

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._line: deque[_Task] = deque()
        self._pool = _asynpool_of(consumer.pool)
        if self._pool is not None:
            self._original_flush, consumer.pool.flush = consumer.pool.flush, self._flush
            self._original_join, self._pool.join = self._pool.join, self._join

    def manage(self, request: Any, start: Start | None) -> None:
        """Make a task that the worker has received pass through this line.  `start` is None if it needs none."""
        channel = request.message.channel
        channel.before_pump = partial(self._send_starts, channel)
        request.execute_using_pool = partial(self._add, _Task(request, start, request.execute_using_pool))

    def _add(self, task: _Task, pool: Any) -> None:
        """Replace a request's `execute_using_pool`, which Celery calls once the task has a permit."""
        vars(task.request).pop("execute_using_pool", None)  # This reference cycle would keep the message in memory.
        if task.start is None and not self._line:
            self._execute(task)
        else:  # Even a task that needs no commit waits its turn, or it would take the process of an earlier task.
            self._line.append(task)

    def _send_starts(self, channel: Channel) -> None:
        """Send the `start` requests of as many tasks as there are free processes.  `channel` is about to pump."""
        if not self._line:
            return
        for task in islice(self._line, self._free_processes()):
            if task.start is not None and task.answer is None:
                task.answer = task.start.send()
                task.answer.when_done(lambda _: channel.call_soon(self._pass_on))

    def _free_processes(self) -> int:
        """Return the number of processes that are up, and for which the pool has no task yet."""
        pool = self._pool
        if pool is None:
            return sys.maxsize
        idle = [process for pipe, process in pool._fileno_to_inq.items() if pipe not in pool._busy_workers]
        staying = [process for process in idle if not self._has_run_its_last_task(process)]
        return max(0, len(staying) - len(pool.outbound_buffer))

    def _has_run_its_last_task(self, process: Any) -> bool:
        limit = self._consumer.controller.max_tasks_per_child
        finished = self._pool._on_ready_counters.get(process.pid)
        # Read the counter without its lock, which a killed process may have left locked.
        return bool(limit) and finished is not None and finished.get_obj().value >= limit

    def _pass_on(self) -> None:
        """Pass tasks to the pool, up to the first whose start is not committed yet."""
        # Once the consumer has stopped, closing the channel requeues the tasks.
        while self._line and self._line[0].is_due() and self._consumer.blueprint.state == bootsteps.RUN:
            try:
                self._execute(self._line.popleft())
            except TaskRevokedError:
                self._consumer.controller.semaphore.release()

    def _execute(self, task: _Task) -> None:
        """Pass a task to the pool.  Raises TaskRevokedError if it was revoked, or has returned to the queue."""
        if task.start is not None and not task.start.may_run():
            raise lost(task.request)
        job = task.execute(self._consumer.pool)
        if self._pool is None:
            return
        if job is not None:
            job.raftplug_start = task.start
        elif task.start is not None and not self._consumer.pool.active:  # A cold shutdown has stopped the pool.
            task.start.undo()

    def _flush(self) -> None:
        """Replace the pool's `flush`, with which Celery drops waiting tasks at a shutdown and before it reconnects."""
        # Do not leave this to the closing of the channel: SIGKILL may come before the running tasks have finished.
        for task in self._line:
            if task.start is not None and task.answer is not None:
                task.start.undo()
        self._line.clear()
        self._undo_unsent()
        sent = {id: job for id, job in self._pool._cache.items() if _is_unaccepted(job)}
        self._original_flush()
        # Celery has also forgotten the tasks that are in a process's pipe.  They run, but would not be acknowledged.
        if not self._consumer.pool.active:
            self._pool._cache.update(sent)

    def _join(self) -> None:
        """Replace the pool's `join`, which waits for all processes to exit."""
        self._original_join()
        self._undo_unsent()  # The pool takes a task back if its process exits without accepting it.

    def _undo_unsent(self) -> None:
        """Remove the tasks that wait in the pool for a process, and undo their starts."""
        for job in list(filter(_is_unaccepted, self._pool.outbound_buffer)):
            self._pool.outbound_buffer.remove(job)
            job.discard()
            if job.raftplug_start is not None:
                job.raftplug_start.undo()


def lost(request: Any) -> TaskRevokedError:
    """Make Celery forget a task that this worker no longer has reserved, and return the error that skips it."""
    from celery.worker import state

    state.task_ready(request)
    return TaskRevokedError(f"{request.id} is not run here: it has returned to the queue")


def _is_unaccepted(job: Any) -> bool:
    """Return whether a job of the pool is a raftplug task that no process has reported as begun."""
    return hasattr(job, "raftplug_start") and not job.accepted()


def _asynpool_of(pool: Any) -> Any:
    """Return the `AsynPool` behind Celery's prefork pool, or None if it has none with the expected internals."""
    from celery.concurrency.asynpool import AsynPool

    needed = {
        "celery.concurrency.asynpool:AsynPool": (
            *("flush(self)", "join(self)", "outbound_buffer", "_cache"),
            *("_fileno_to_inq", "_busy_workers", "_on_ready_counters"),
        ),
        "celery.concurrency.prefork:TaskPool": ("_pool", "active"),
        "celery.worker:WorkController": ("max_tasks_per_child",),
        "billiard.pool:ApplyResult": ("accepted(self)", "discard(self)"),
    }
    otherwise = "a worker that stops may bury prefetched tasks"
    is_known = all(are_unchanged(owner, *members, otherwise=otherwise) for owner, members in needed.items())
    inner = getattr(pool, "_pool", None)
    return inner if is_known and isinstance(inner, AsynPool) else None
