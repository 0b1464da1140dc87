"""Tests for `Handover` at moments that are too brief to hit with a real worker.

The queue and the channel are real.  The fixture `worker` plays Celery's consumer, with a pool that has no processes.
"""

from collections import deque
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from billiard.pool import ApplyResult
from celery import bootsteps
from celery.concurrency.asynpool import AsynPool
from raftplug_queue import calls
from raftplug_queue.celery.handover import Handover
from test_celery_broker import connect

pytestmark = pytest.mark.process


class Worker:
    """`executed` lists the tasks that were passed to the pool."""

    def __init__(self, queue):
        self.queue, self.channel, self.executed = queue, queue.channel, []
        self.inner = AsynPool.__new__(AsynPool)
        vars(self.inner).update(outbound_buffer=deque(), _cache={}, _busy_workers=set(), _on_ready_counters={})
        self.inner.join, self.inner._fileno_to_inq = Mock(), {}
        self.pool = SimpleNamespace(_pool=self.inner, active=True, flush=self.inner._cache.clear)
        self.controller = Mock(max_tasks_per_child=None)
        self.hub, self.blueprint = object(), SimpleNamespace(state=bootsteps.RUN)
        self.handover = Handover(self)

    def add_process(self):
        self.inner._fileno_to_inq[len(self.inner._fileno_to_inq)] = Mock()

    def receive(self, label, once=True):
        def execute(pool):
            if not pool.active:
                return None
            self.executed.append(label)
            self.inner.outbound_buffer.append(job := ApplyResult(self.inner._cache, None))
            return job

        self.queue.put(label)
        request = Mock(message=self.queue.get_nowait(), execute_using_pool=execute)
        self.handover.manage(request, self.channel.start_of(request.message, once))
        request.execute_using_pool(self.pool)

    def commit(self):
        self.channel.pump()
        self.channel.feed.flush(60)

    def turn(self):
        self.commit()
        self.channel.deliver()


@pytest.fixture
def worker(cluster, jobs):
    with connect(cluster, timeout=60) as connection, connection.SimpleQueue(jobs.tube) as queue:
        yield Worker(queue)


def after_closing(worker, jobs):
    """Close the channel, and return the numbers of ready and buried jobs."""
    worker.channel.close()
    stats = jobs.stats()
    return stats.ready, stats.buried


def test_only_as_many_starts_are_committed_as_processes_are_free(worker, jobs):
    for _ in range(3):
        worker.add_process()
    worker.inner._busy_workers.add(0)
    for label in range(4):
        worker.receive(label)
        worker.turn()
    assert worker.executed == [0, 1] and after_closing(worker, jobs) == (2, 2)


def test_starts_for_all_free_processes_share_one_log_entry(worker, monkeypatch):
    for label in range(8):
        worker.receive(label)
    worker.turn()
    for _ in range(8):
        worker.add_process()
    monkeypatch.setattr(calls, "batch", entry := Mock(wraps=calls.batch))  # Each call builds one log entry.
    worker.turn()
    starts = [sum(request["op"] == "start" for request in call.args[0]) for call in entry.call_args_list]
    assert [count for count in starts if count] == [8] and worker.executed == list(range(8))


def test_task_that_needs_no_start_does_not_overtake_one_that_waits_for_a_process(worker):
    worker.receive(0)
    worker.receive(1, once=False)
    worker.turn()
    assert worker.executed == []
    worker.add_process()
    worker.turn()
    assert worker.executed == [0, 1]


def test_shutdown_returns_a_task_whose_start_was_just_committed_before_the_channel_closes(worker, jobs):
    worker.add_process()
    worker.receive(0)
    worker.commit()
    worker.pool.active = False
    worker.pool.flush()
    worker.turn()
    assert worker.executed == [] and jobs.stats().ready == 1


def test_start_is_undone_if_the_pool_has_stopped_during_its_commit(worker, jobs):
    worker.add_process()
    worker.receive(0)
    worker.pool.active = False
    worker.turn()
    assert after_closing(worker, jobs) == (1, 0)


@pytest.mark.parametrize("step", ["flush", "join"])
def test_shutdown_undoes_the_start_of_only_the_task_that_no_process_has_received(worker, jobs, step):
    for label in range(3):
        worker.add_process()
        worker.receive(label)
        worker.turn()
    in_pipe, accepted = worker.inner.outbound_buffer.popleft(), worker.inner.outbound_buffer[0]
    accepted._accepted = True
    worker.pool.active = False
    worker.pool.flush() if step == "flush" else worker.inner.join()
    assert in_pipe in worker.inner._cache.values() and list(worker.inner.outbound_buffer) == [accepted]
    assert after_closing(worker, jobs) == (1, 2)


def test_task_that_has_returned_to_the_queue_is_skipped_and_gives_back_its_permit(worker):
    worker.add_process()
    worker.receive(0)
    worker.channel.basic_recover()
    worker.turn()
    assert worker.executed == [] and worker.controller.semaphore.release.call_count == 1


def test_pool_with_other_internals_gets_its_tasks_without_waiting_for_a_process(worker):
    del worker.pool._pool
    worker.handover = Handover(worker)
    worker.receive(0)
    worker.turn()
    assert worker.executed == [0]
