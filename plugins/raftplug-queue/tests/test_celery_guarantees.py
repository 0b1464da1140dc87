"""Tests for the guarantees of docs/celery.md under production settings: which tasks run, and how often.

Each test starts real workers through the fixture `site`, and labels its tasks with numbers.
"""

import os
import signal
from collections import Counter

import pytest
import queue_tasks
from queue_cluster import kill

from support.waiting import PATIENCE_S, wait_until

pytestmark = [pytest.mark.process, pytest.mark.slow]

LATE = {"task_acks_late": True, "task_reject_on_worker_lost": True}
ONE_ATTEMPT = {**LATE, "broker_transport_options": {"attempts": 1}}
NO_PREFETCH = {"worker_prefetch_multiplier": 1}
# With each of these options, Celery counts more free pool slots than the pool has processes.
MAX_TASKS, MAX_MEMORY, AUTOSCALE = "--max-tasks-per-child=1", "--max-memory-per-child=1", "--autoscale=2,0"
SOLO, GEVENT = "--pool=solo", "--pool=gevent"


class Site:
    """An application with its own queue, and its workers."""

    def __init__(self, url, jobs, workers, directory):
        self.url, self.jobs, self.workers, self.directory = url, jobs, workers, directory

    def configure(self, **settings):
        usual = {"task_default_queue": self.jobs.tube, "worker_proc_alive_timeout": PATIENCE_S}
        self.app = queue_tasks.make(self.directory, self.url, **usual | settings)

    def send(self, labels, task="note", **arguments):
        for label in labels:
            self.app.tasks[task].delay(label, **arguments)

    def start(self, *options, name="first"):
        return self.workers.worker(self.app, name, "-c1", "--without-mingle", *options)

    def runs(self):
        return [int(label) for label, _ in queue_tasks.runs(self.directory)]

    def log(self, name="first"):
        return (self.directory / f"{name}.log").read_text()

    def ask(self, command):
        return getattr(self.app.control.inspect(["first@test"], timeout=PATIENCE_S), command)()["first@test"]

    def start_busy(self, *options):
        """Start a worker that has finished tasks 0 to 2, runs 3 until the file "go" exists, and has prefetched more.

        Return the worker and the labels of its running tasks.  With AUTOSCALE, it has two processes, and runs 4 too.
        """
        running = [3, 4] if AUTOSCALE in options else [3]
        self.send(range(3))
        self.send(running, until="go")
        self.send(range(running[-1] + 1, 12))
        worker = self.start(*options)
        wait_until(lambda: sorted(self.runs()) == [0, 1, 2, *running], "the first tasks")
        if SOLO not in options:  # That pool does not answer while it runs a task.
            wait_until(lambda: sorted(each["args"][0] for each in self.ask("active")) == running, "the worker knows")
            self.ask("ping")  # The worker's earlier acknowledgements are committed by now.
        return worker, running

    def begin_warm_shutdown(self, worker):
        worker.terminate()
        wait_until(lambda: "Warm shutdown" in self.log(), "the signal")
        if not {SOLO, GEVENT} & set(worker.args):  # With these pools, a consumer may wait for the running task.
            wait_until(lambda: not self.jobs.stats().consumers, "the end of the consumer")

    def go(self):
        (self.directory / "go").touch()

    def outcome(self):
        """Wait until the queue is empty, and return the number of each task's runs, and the number of buried tasks."""
        wait_until(lambda: not ((stats := self.jobs.stats()).ready or stats.reserved), "an empty queue")
        return Counter(self.runs()), self.jobs.stats().buried

    def finish(self):
        """Let another worker run the remaining tasks, and return the outcome."""
        self.go()
        worker = self.start(SOLO, name="last")
        self.outcome()
        kill(worker)
        return self.outcome()


@pytest.fixture
def site(cluster, jobs, workers, tmp_path):
    return Site(cluster.url, jobs, workers, tmp_path)


def once_each(count, again=()):
    return Counter([*range(count), *again])


@pytest.mark.parametrize(
    ("option", "settings"),
    [
        pytest.param(MAX_TASKS, {}, id="max_tasks"),
        pytest.param(MAX_MEMORY, NO_PREFETCH, id="max_memory"),
        pytest.param(AUTOSCALE, {}, id="autoscale"),
        pytest.param(MAX_TASKS, ONE_ATTEMPT, id="max_tasks-attempts"),
        pytest.param(MAX_MEMORY, LATE, id="max_memory-late"),
        pytest.param("--pool=threads", {}, id="threads"),
        pytest.param(GEVENT, {}, id="gevent"),
        pytest.param(SOLO, {}, id="solo"),
    ],
)
def test_every_task_runs_once_across_a_warm_shutdown(site, option, settings):
    site.configure(**settings)
    worker, _ = site.start_busy(option)
    site.begin_warm_shutdown(worker)
    site.go()
    assert worker.wait(PATIENCE_S) == 0
    assert site.finish() == (once_each(12), 0)
    assert "changed internals" not in site.log()


@pytest.mark.parametrize(
    ("option", "settings"),
    [
        pytest.param(MAX_TASKS, {}, id="max_tasks"),
        pytest.param(MAX_MEMORY, NO_PREFETCH, id="max_memory"),
        pytest.param(AUTOSCALE, {}, id="autoscale"),
        pytest.param("-Ofair", {"worker_pool_putlocks": False}, id="no_putlocks"),
        pytest.param(MAX_TASKS, LATE, id="max_tasks-late"),
    ],
)
def test_killed_worker_returns_prefetched_tasks_and_repeats_running_ones_only_with_acks_late(site, option, settings):
    site.configure(**settings)
    worker, running = site.start_busy(option)
    kill(worker)
    assert site.finish() == (once_each(12, again=running if settings is LATE else ()), 0)


def test_killed_worker_uses_up_an_attempt_of_only_its_running_task(site):
    site.configure(**ONE_ATTEMPT)
    worker, _ = site.start_busy(MAX_TASKS)
    kill(worker)
    assert site.finish() == (once_each(12), 1)


@pytest.mark.parametrize(("option", "settings"), [(MAX_TASKS, {}), (AUTOSCALE, LATE)], ids=["max_tasks", "autoscale"])
def test_cold_shutdown_returns_prefetched_tasks_and_repeats_running_ones_only_with_acks_late(site, option, settings):
    site.configure(**settings)
    worker, running = site.start_busy(option)
    worker.send_signal(signal.SIGQUIT)
    worker.wait(PATIENCE_S)
    assert site.finish() == (once_each(12, again=running if settings is LATE else ()), 0)


@pytest.mark.parametrize("phase", ["worker_process_shutdown", "worker_process_init"])
@pytest.mark.parametrize(
    ("option", "stop"),
    [(MAX_TASKS, signal.SIGKILL), (MAX_MEMORY, signal.SIGTERM), (MAX_MEMORY, signal.SIGQUIT)],
    ids=["max_tasks-killed", "max_memory-warm", "max_memory-cold"],
)
def test_every_task_runs_once_if_the_worker_stops_while_it_replaces_a_process(site, option, stop, phase):
    site.configure()
    worker, _ = site.start_busy(option)
    (site.directory / phase).touch()
    site.go()
    wait_until((site.directory / "lingering").exists, "the replacement")
    site.ask("ping")
    if stop == signal.SIGKILL:
        kill(worker)
    elif stop == signal.SIGTERM:
        site.begin_warm_shutdown(worker)
    else:
        worker.send_signal(stop)
    (site.directory / phase).unlink()
    worker.wait(PATIENCE_S)
    assert site.finish() == (once_each(12), 0)


@pytest.mark.parametrize("settings", [{}, LATE], ids=["early", "late"])
def test_task_that_reaches_its_process_during_a_warm_shutdown_runs_once_and_is_acknowledged(site, settings):
    site.configure(**settings)
    site.send([0])
    worker = site.start()
    site.outcome()
    wait_until(lambda: not site.ask("active"), "an idle process")
    (process,) = site.ask("stats")["pool"]["processes"]
    os.kill(process, signal.SIGSTOP)
    site.send([1])
    wait_until(lambda: site.ask("stats")["pool"]["writes"]["total"] == 2, "the task is in the process's pipe")
    site.begin_warm_shutdown(worker)
    os.kill(process, signal.SIGCONT)
    assert worker.wait(PATIENCE_S) == 0
    assert site.finish() == (once_each(2), 0)


def test_worker_that_has_lost_its_lease_runs_its_prefetched_tasks_once_after_it_reconnects(site):
    site.configure()
    worker, _ = site.start_busy(MAX_TASKS)
    worker.send_signal(signal.SIGSTOP)
    wait_until(lambda: not site.jobs.stats().reserved, "the end of the lease")
    worker.send_signal(signal.SIGCONT)
    wait_until(lambda: site.jobs.stats().reserved, "a new lease")
    site.go()
    wait_until(lambda: 11 in site.runs(), "the last task")
    assert site.outcome() == (once_each(12), 0)


def test_tasks_with_and_without_acks_late_start_in_the_order_of_the_queue(site):
    site.configure(task_annotations={"fail": {"acks_late": True}})
    for label in range(0, 8, 2):
        site.send([label])
        site.send([label + 1], "fail", how="reject", times=0)
    site.start(MAX_TASKS)
    wait_until(lambda: len(site.runs()) == 8, "all tasks")
    assert site.runs() == list(range(8))


def test_revoked_task_that_waits_for_a_process_does_not_hold_up_the_tasks_behind_it(site):
    site.configure()
    site.send([0], until="go")
    revoked = site.app.tasks["note"].delay(2)
    site.send([1])
    site.start()
    wait_until(site.runs, "the first task")
    wait_until(lambda: len(site.ask("reserved")) == 2, "the prefetch")
    site.app.control.revoke(revoked.id, destination=["first@test"], reply=True, timeout=PATIENCE_S)
    site.go()
    wait_until(lambda: len(site.runs()) == 2, "the last task")
    assert site.outcome() == (once_each(2), 0)


@pytest.mark.parametrize(
    ("settings", "again", "buried"),
    [
        pytest.param({}, [], 0, id="early"),
        pytest.param(LATE, [0, 0], 0, id="late"),
        pytest.param({**LATE, "broker_transport_options": {"attempts": 2}}, [0], 1, id="attempts"),
    ],
)
def test_task_that_kills_its_pool_process_is_repeated_only_as_the_settings_allow(site, settings, again, buried):
    site.configure(**settings)
    site.send([0], "fail", how="kill", times=2)
    site.send(range(1, 6))
    site.start()
    wait_until(lambda: 5 in site.runs(), "the last task")
    assert site.outcome() == (once_each(6, again), buried)


@pytest.mark.parametrize(
    ("pool", "how"),
    [("prefork", "kill"), ("prefork", "reject"), ("threads", "reject"), ("gevent", "reject"), ("solo", "reject")],
)
def test_task_that_is_requeued_five_times_lets_the_tasks_behind_it_run(site, pool, how):
    site.configure(**LATE, **NO_PREFETCH)
    site.send([0], "fail", how=how, times=6)
    site.send([1, 2])
    site.start(f"--pool={pool}")
    site.outcome()
    assert site.runs() == [0] * 5 + [1, 2, 0, 0]


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "solo"])
def test_task_that_is_requeued_during_a_warm_shutdown_finishes_once(site, pool):
    site.configure(**LATE)
    site.send([0], "fail", how="reject", times=1, until="go")
    worker = site.start(f"--pool={pool}")
    wait_until(site.runs, "the first run")
    site.begin_warm_shutdown(worker)
    site.go()
    assert worker.wait(PATIENCE_S) == 0
    assert site.finish() == (once_each(1, again=[0]), 0)
