"""Runs state machine jobs (such as applying entries or answering reads) in the event loop or a dedicated thread.

A *job* is any work that calls the state machine: applying entries, answering reads, capturing or loading a snapshot.
State machines are not thread-safe, so jobs never overlap.  They normally run in the event loop, which avoids a thread
switch.  But a slow job would delay heartbeats and cause elections.  So `Pace` measures the jobs, and a slow state
machine moves to a dedicated thread until it is fast again.  A job's result is always handled in the event loop.
"""

import logging
from collections.abc import Callable
from threading import get_ident
from typing import Any

from raftplug.base.ids import Name
from raftplug.base.statuses import Status
from raftplug.core import _cy as cython
from raftplug.errors import MachineFailed, Unavailable
from raftplug.runtime.threads import Executor

if not cython.compiled:
    from raftplug.core import Raft
    from raftplug.replica.apply.applier import Applier
    from raftplug.replica.apply.headroom import Headroom
    from raftplug.replica.apply.pace import Pace
    from raftplug.replica.apply.results import Results
    from raftplug.replica.apply.transition_states import TransitionStates
    from raftplug.replica.environment import Context
    from raftplug.replica.replica_status import ReplicaStatus

_logger = logging.getLogger("raftplug")


@cython.final
@cython.cclass
@cython.infer_types(True)
class MachineJob:
    """Runs one state machine job at a time, and passes its result or error back to the event loop thread.

    Args:
        context: what the parts of a replica share.
        applier: holds the state machine.
        states: reports transition states to the hooks after a job.
        headroom: the `Headroom`, which says which entries get more stack.
        name_entry: annotates a job's error with the entry at which the job stopped.
        stop: stops this replica with an error.

    Attributes:
        pace: measures the jobs.
        since: when the current job began, in µs; None if no job is running.
        thread: the id of the thread that executes the current job; None until that thread has begun.
        is_overdue: whether the job's current read or entry is taking too long.  Set by the node's `Hangs`.
        wanted: a function that starts a job for another part of the replica.  Only `Execution` may call it, because a
            slow job hands the event loop to another thread, which is safe only at the end of a loop iteration.
        entries_us: the total duration of the jobs that have applied entries.  Updated by `Execution`.
    """

    since: int | None = cython.declare(object, visibility="readonly")
    thread: int | None = cython.declare(object, visibility="readonly")
    is_overdue: bool = cython.declare(cython.bint, visibility="public")
    entries_us: int = cython.declare(cython.longlong, visibility="public")
    wanted: Callable[[], None] | None = cython.declare(object, visibility="public")
    pace: Pace = cython.declare(Pace, visibility="readonly")
    headroom: "Headroom" = cython.declare(object, visibility="readonly")
    stop: Callable[[BaseException], None] = cython.declare(object, visibility="readonly")
    _group: Name
    _raft: Raft
    _replica_status: ReplicaStatus
    _results: Results
    _applier: Applier
    _executor: Executor
    _loop_executor: Executor
    _own_thread: Callable[[str], Executor] | None
    _states: TransitionStates
    _on_event: Callable[..., None]
    _job: Callable[[], Any] | None
    _then: Callable[[Any], None] | None
    _result: Any
    _clock: Callable[[], int]
    _asked_at: cython.longlong  # When the job was handed to the dedicated thread; 0 for a job in the event loop.
    _name_entry: Callable[[BaseException], None]

    def __init__(
        self,
        context: Context,
        applier: Applier,
        states: TransitionStates,
        headroom: Any,
        name_entry: Callable[[BaseException], None],
        stop: Callable[[BaseException], None],
    ) -> None:
        self._name_entry = name_entry
        self.stop = stop
        self.since = None
        self.thread = None
        self.is_overdue = False
        self.wanted = None
        self.entries_us = 0
        self._group = context.group
        self._raft = context.raft
        self._results = context.results
        self._applier = applier
        self.pace = applier.pace
        self.headroom = headroom
        self._executor = self._loop_executor = context.environment.executor
        self._own_thread = context.environment.own_thread
        self._states = states
        self._on_event = context.on_event
        self._job = None
        self._then = None
        self._result = None
        self._clock = context.environment.clock
        self._asked_at = 0
        self._replica_status = context.replica_status

    @cython.ccall
    def run(self, job: Callable[[], Any], then: Callable[[Any], None]) -> None:
        """Run `job` on the executor, and then call `then` with its result in the event loop thread.

        Raises:
            BaseException: the job failed in a way that stops the whole node (see `failure.py`).  This is raised here
                only if the executor runs the job synchronously.
        """
        self._job = job
        self._then = then
        self.since = self._raft.now
        self._asked_at = self._clock() if self.pace.on_thread else 0
        self._executor(self._run, self._end)

    def _run(self) -> None:
        """Run and time the job.  Called in the executor's thread."""
        assert self._job is not None
        self.thread = get_ident()
        self.pace.begin(self._asked_at)
        self._result = self._job()
        self.pace.end()

    def _end(self, error: BaseException | None) -> None:
        """Handle the end of the job, in the event loop thread.  `error` is the exception that it raised, if any."""
        then = self._then
        result = self._result
        self._job = self._then = self._result = self.since = self.thread = None
        self.is_overdue = False
        # If the node has shut down meanwhile, its storage is closed, so drop the result.  A closed replica never has
        # `may_write`, and checking that flag first is cheaper.
        is_closed: cython.bint = not self._replica_status.may_write and self._replica_status.has(Status.CLOSED)
        if then is None or is_closed:
            return
        if error is not None:
            error = self._results.stopping(self._group, self._applier.machine, error)
            self._name_entry(error)
            self.stop(error)
            return
        try:
            then(result)
        except MachineFailed as changed:  # Replayed entries gave different results than before the restart.
            self.stop(changed)
            return
        if self._applier.listener.told:
            self._states.tell_observers()
        if self._own_thread is not None and self.pace.judge():
            self._change_thread(self._own_thread)

    def _change_thread(self, own_thread: Callable[[str], Executor]) -> None:
        """Move later jobs to a dedicated thread if they have become slow, or back to the event loop if they are fast.

        `pace` has already made that decision.  `own_thread` creates the executor for the dedicated thread.
        """
        if not self.pace.on_thread:
            self._executor = self._loop_executor
            _logger.info("group %s: the state machine is fast again; moving it back to the event loop", self._group)
            return
        try:
            self._executor = own_thread(self._group)
        except Unavailable as error:
            self.pace.stay()
            text = "group %s: %s, but it stays in the event loop: %s"
            _logger.error(text, self._group, self.pace.describe(), error)
            return
        if self.pace.is_pinned:
            return  # This state machine always runs in a thread, however fast it is, so do not warn.
        _logger.warning("group %s: %s; moving it to its own thread", self._group, self.pace.describe())
        self._on_event("raftplug_slow_apply", index=self._applier.applied, took_ms=self.pace.took_ms)
