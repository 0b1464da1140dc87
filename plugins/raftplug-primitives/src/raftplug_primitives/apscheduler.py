"""`LeaderOnly`: runs an APScheduler 3 scheduler in several processes, with only the elected one running jobs."""

from __future__ import annotations

import copy
import logging
import math
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from time import monotonic, time
from typing import Any, Final

from apscheduler.events import EVENT_SCHEDULER_RESUMED, EVENT_SCHEDULER_SHUTDOWN, EVENT_SCHEDULER_STARTED
from apscheduler.job import Job
from apscheduler.jobstores.base import JobLookupError
from apscheduler.jobstores.memory import MemoryJobStore
from apscheduler.schedulers.base import STATE_RUNNING, BaseScheduler

from raftplug.errors import InvalidArgument, RaftplugError
from raftplug_primitives.contender import Holder
from raftplug_primitives.election import AsyncElection, Election
from raftplug_primitives.ownership.tickets import Ticket

__all__ = ["LeaderOnly"]

_logger = logging.getLogger("raftplug.primitives")

_PAUSE_S: Final = 1.0
"""Seconds between campaign attempts, and between a standby scheduler's checks for leadership."""
_POLL_S: Final = 0.5
"""Seconds between the leader's polls for jobs that other processes added.

This is within APScheduler's default `misfire_grace_time` of 1 s.
"""
_WAIT_S: Final = 1.0
"""Seconds for which a running scheduler waits in the election's queue, so that a paused leader notices it."""
_WATCH_S: Final = 0.2
"""Seconds between a paused leader's checks of that queue."""
_MAX_BACKOFF_S: Final = 300.0
"""The longest time between two such waits."""
_DEFAULT_GRACE_S: Final = 1
"""APScheduler's default `misfire_grace_time`."""
_MARGIN_S: Final = 10.0
"""Seconds beyond the TTL for which a dead leader may still be seen, since an election among the nodes delays expiry."""
_MAX_FAILOVER_S: Final = 300.0
"""Seconds without a leader beyond which jobs are skipped as usual: a job for 09:00 should not run at 15:00."""


class _Executor:
    """Wraps an APScheduler executor, so that `prepare(job, run_times)` chooses the job object to submit."""

    def __init__(self, executor: Any, prepare: Callable[[Job, list[datetime]], Job]) -> None:
        self._executor = executor
        self._prepare = prepare

    def __getattr__(self, name: str) -> Any:
        return getattr(self._executor, name)

    def submit_job(self, job: Job, run_times: list[datetime]) -> None:
        """Submit the job that `prepare` returns."""
        self._executor.submit_job(self._prepare(job, run_times), run_times)


class LeaderOnly:
    """Lets a scheduler run jobs only while this process is the leader of an election.

    A background thread campaigns for leadership while the scheduler is running.  The schedulers should share one job
    store, so that the next leader finds the jobs that are due.  Create this object before you start the scheduler::

        scheduler = BackgroundScheduler(jobstores={"default": SQLAlchemyJobStore(url)})
        LeaderOnly(scheduler, Election(client, "scheduler"))
        scheduler.start()

    A job that falls due during a failover runs late, if it has APScheduler's default `misfire_grace_time` of 1 second.
    It is at most five minutes plus the TTL late.  Any other grace time applies as usual.  So does the default in a
    `MemoryJobStore`, from which a new leader cannot tell whether the job has already run.

    A scheduler that is elected while it is paused resigns as soon as a running scheduler campaigns.  A leader that is
    paused later stays the leader, so no jobs run until it resumes.

    Args:
        scheduler: any APScheduler 3 scheduler.
        election: an `Election` or `AsyncElection` that nothing else uses.  The leadership is released when the
            election's client closes or the process exits, as with `release_on_close`.
    """

    def __init__(self, scheduler: BaseScheduler, election: Election | AsyncElection) -> None:
        """Hook into `scheduler`, so that it campaigns in `election` and runs jobs only while it is the leader."""
        if not hasattr(election, "is_leader"):
            raise InvalidArgument(f"election must be an Election or an AsyncElection, not {type(election).__name__}")
        self._scheduler = scheduler
        self._election = election
        # Resign automatically at exit, because a web server ends its workers without shutting their schedulers down.
        election._release_on_close = True
        # Check the leadership inside the scheduler's own loop, rather than calling `scheduler.pause` when it is lost.
        # If the process was suspended, the scheduler's thread could wake up and run jobs before the loss is reported.
        self._process_jobs = scheduler._process_jobs
        scheduler._process_jobs = self._process_if_leader
        # Extend the grace time as each job is submitted.  A longer default would miss the jobs that are already stored.
        find_executor = scheduler._lookup_executor
        scheduler._lookup_executor = lambda alias: _Executor(find_executor(alias), self._with_grace)
        # These times are on the wall clock, like the jobs' run times.
        self._led_at = time()  # When this process last saw any leader, or else when the scheduler started.
        self._failover = (0.0, 0.0)  # The period before this process's term in which no leader may have run jobs.
        self._term: Ticket | None = None  # The ticket of the term that `_failover` precedes.
        self._stopped = threading.Event()
        self._woken = threading.Event()  # Ends the pause between campaigns.
        self._thread = threading.Thread()
        # A *stand-in* has campaigned while it was paused, and was not resumed since.  It leads only while no running
        # scheduler wants to.  It cannot just abstain, since its program may wait for `is_leader` before `resume`.
        self._is_stand_in = False
        # The current leader's token, when this scheduler first saw it, and when to wait in the queue behind it again.
        self._token: int | None = None
        self._seen_at = self._wait_at = 0.0
        # Campaign immediately after `resume`, or a job that is due would exceed its `misfire_grace_time`.
        scheduler.add_listener(lambda _: self._woken.set(), EVENT_SCHEDULER_RESUMED)
        scheduler.add_listener(self._start, EVENT_SCHEDULER_STARTED)
        scheduler.add_listener(self._stop, EVENT_SCHEDULER_SHUTDOWN)
        if scheduler.running:
            self._start(None)

    def _process_if_leader(self) -> float:
        """Start the jobs that are due, if this process is the leader.  Returns the seconds until the next call."""
        # A stand-in may be about to resign.  After `resume`, the background thread ends that role, and wakes us.
        if self._is_stand_in or not self._election.is_leader():
            return _PAUSE_S
        if (term := self._election._hold) is not self._term:
            led_at = max(self._led_at, time() - _MAX_FAILOVER_S)
            self._term, self._failover = term, (led_at - self._election._ttl - _MARGIN_S, time())
        self._led_at = time()
        try:
            delay: float | None = self._process_jobs()
        except JobLookupError:  # Another process removed a job while it was being started.
            return _POLL_S
        except Exception:  # If it propagated, the scheduler's thread would die while this process stays leader.
            _logger.exception("the job store failed; a job that was started may run again")
            return float(self._scheduler.jobstore_retry_interval)
        return _POLL_S if delay is None else min(delay, _POLL_S)

    def _with_grace(self, job: Job, run_times: list[datetime]) -> Job:
        """Return `job`, or a copy with a longer grace time if the default would skip a run because of the failover."""
        begin, end = self._failover
        if job.misfire_grace_time != _DEFAULT_GRACE_S or not any(begin <= due.timestamp() <= end for due in run_times):
            return job
        if isinstance(self._scheduler._lookup_jobstore(job._jobstore_alias), MemoryJobStore):
            return job
        late = copy.copy(job)  # The scheduler stores `job` again, and must not store the longer grace time.
        late._scheduler, late._jobstore_alias = job._scheduler, job._jobstore_alias
        late.misfire_grace_time = math.ceil(time() - begin)
        return late

    def _start(self, _: Any) -> None:
        self._led_at = time()
        self._stopped.clear()
        self._thread = threading.Thread(target=self._contend, name="raftplug-leader-only", daemon=True)
        self._thread.start()

    def _stop(self, _: Any) -> None:
        """Stop the background thread that campaigns for leadership.  Called when the scheduler shuts down."""
        self._stopped.set()
        self._woken.set()
        self._thread.join(_WAIT_S + _PAUSE_S)  # Give the thread time to resign: the program may close the client next.

    def _contend(self) -> None:
        election = self._election
        while not self._stopped.is_set():
            try:
                if self._scheduler.state == STATE_RUNNING:
                    self._campaign()
                else:
                    self._stand_in()
            except RaftplugError as error:
                _logger.warning("this process does not run the jobs of %r: %s", election.name, error)
            self._woken.wait(_WATCH_S if self._is_stand_in and election.is_leader() else _PAUSE_S)
            self._woken.clear()
        with suppress(RaftplugError):
            self._call("resign")

    def _campaign(self) -> None:
        """Try to become the leader, as a running scheduler."""
        was_stand_in, self._is_stand_in = self._is_stand_in, False
        if self._election.is_leader():
            is_new = was_stand_in
        else:
            leader = self._leader()
            is_new = leader is None and self._call("campaign", 0)
            if not is_new and self._should_wait_behind(leader):
                is_new = self._call("campaign", _WAIT_S)
        if is_new and self._scheduler.running:
            _logger.info("this process runs the jobs of %r from now on", self._election.name)
            self._scheduler.wakeup()

    def _should_wait_behind(self, leader: Holder | None) -> bool:
        """Return whether to wait in the election's queue now, which makes the leader resign if it is a stand-in.

        Each wait costs two commits.  So wait behind a new leader, and then at doubling intervals in case it has missed
        that.  `leader` is None if another scheduler has only just won.
        """
        now = monotonic()
        if leader is None or leader.token != self._token:
            self._token, self._seen_at = leader.token if leader else None, now
        elif now < self._wait_at:
            return False
        self._wait_at = now + min(now - self._seen_at, _MAX_BACKOFF_S)
        return True

    def _stand_in(self) -> None:
        """As a paused scheduler, lead if nobody else does, and resign if a running scheduler waits."""
        if not self._election.is_leader():
            self._is_stand_in, self._token = True, None
            if self._leader() is None and self._call("campaign", 0):
                _logger.info("this process leads %r, but runs no jobs while it is paused", self._election.name)
        elif self._is_stand_in:
            self._led_at = time()
            if len(self._call("contenders")) > 1:
                self._call("resign")

    def _leader(self) -> Holder | None:
        """Return the election's leader.  If there is one, note the time."""
        leader: Holder | None = self._call("leader")
        if leader is not None:
            self._led_at = time()
        return leader

    def _call(self, method: str, *arguments: Any) -> Any:
        """Call the election's method named `method` in its blocking form, even if it is an `AsyncElection`.

        The caller is the background thread that campaigns for leadership, which has no event loop.
        """
        if isinstance(self._election, AsyncElection):
            return getattr(Election, method)(self._election, *arguments)
        return getattr(self._election, method)(*arguments)
