"""Stops a node.

A graceful shutdown begins in the thread that calls `Node.stop`, while the event loop is still running:

1. `hand_over` makes the groups log their time, and transfers each leadership to another node.
2. `save` makes the loop take a final snapshot of each group (see `shutdown`).

Then the loop ends.  The remaining steps also run after a fatal error:

3. `close`, in the event loop thread, answers the pending calls and closes everything.
4. `wait_for_observers`, in a thread that is waiting for the node, waits for the last events and callbacks.

State machines, services and callbacks are user code and may hang, so the waits for them have timeouts.  The exception
is a state machine's `close`: it may be writing files that the program reopens or copies after `Node.stop` returns.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from typing import Any, Final

from raftplug.base.constants import HIGHEST
from raftplug.base.ids import listed
from raftplug.base.operations import CloseSession
from raftplug.core import Future
from raftplug.errors import InvariantViolated, RaftplugError
from raftplug.inspection.foreign import can_trace, described, message_of, notes_of, type_name
from raftplug.machine.adapters import is_guarded
from raftplug.node.loop import NodeLoop
from raftplug.node.loop_thread import LoopThread
from raftplug.node.runtime import Runtime
from raftplug.node.shutdown import LIMIT_US, REPORT_US, Shutdown
from raftplug.replica.driver import Driver
from raftplug.runtime import threads
from raftplug.runtime.threads import Worker
from raftplug.storage.interface import Storage

_logger = logging.getLogger("raftplug")
_POLL_S: Final = 0.002
_POLL_S_PER_GROUP: Final = 0.00002  # A step of `Shutdown` examines every group, so many groups need longer pauses.
_MARGIN_S: Final = 1  # Added to `Shutdown`'s timeouts, so that `Shutdown` gives up first and can report why.
_REDIRECT_S: Final = 0.1  # After a leadership transfer, keep redirecting requests to the new leader for this long.


def _save_time(loop: NodeLoop, driver: Driver) -> Future[Any] | None:
    """Make a group's leader write its current time to the log, so that the time elapsed so far is not lost.

    Lease deadlines use the time in the log.  If this node is a follower in a quiesced group, it has to send a
    request to the leader, and the request's future is returned.  Otherwise the result is None.
    """
    if driver.ticks is None:
        return None
    if driver.leader == driver.id:
        loop.mark_ready(driver)
        driver.ticks.save()
        return None
    if not driver.raft.quiesced:
        return None
    # If the whole cluster is stopping, the leader may have lost its quorum by the time it stops itself.  So prompt it
    # to log the time now.  Leaders of every release do that before any proposal, so send a harmless one: closing a
    # session that does not exist.
    loop.mark_ready(driver)
    request: Future[Any] = Future()
    driver.requester.ask(CloseSession(HIGHEST), request, loop.now + 1000 * driver.settings.election_timeout_ms)
    return request


def _forbid_unguarded_snapshots(loop: NodeLoop) -> None:
    """Stop saving the states that an exiting program may have cleaned up, since a snapshot would replace the log."""
    for driver in loop.drivers.values():
        if not is_guarded(driver.applier.machine):
            loop.mark_ready(driver)
            driver.compaction.forbid()


class Teardown:
    """Stops one node.

    Args:
        runtime: the node's resources.
        patience_s: the maximum wait for state machines, and separately for observers and callbacks.
        on_failure: called with the error that ended the event loop.
    """

    def __init__(self, runtime: Runtime, patience_s: float, on_failure: Callable[[BaseException], None]) -> None:
        self._runtime = runtime
        self._patience_s = patience_s
        self._on_failure = on_failure
        self._shutdown: Shutdown | None = None
        self._are_machines_idle = False

    # ------------------------------------------------------- while the loop runs

    def hand_over(self, loop: NodeLoop) -> None:
        """Transfer this node's leaderships where that is possible now, and wait up to an election timeout for that.

        The groups then need not wait for their election timers once this node has stopped (Ongaro 2014 §3.10).

        If the program is exiting without having stopped the node, first forbid snapshots of the states that its cleanup
        may have changed.
        """
        runtime = self._runtime
        if runtime.is_ending():
            return
        if runtime.is_at_exit:  # Before the wait, in which a snapshot may fall due.
            loop.call(None, _forbid_unguarded_snapshots, loop)
        clock = runtime.clock
        transferring: list[Driver] = []
        requests: list[Future[Any]] = []
        has_begun = clock.event()

        def begin_transfers() -> None:
            for driver in loop.drivers.values():
                if (request := _save_time(loop, driver)) is not None:
                    requests.append(request)
                if driver.agreement.reports.leads_for_new_code():
                    # This leader runs the old code during a rollout with a state migration.  `Departure` transfers its
                    # leadership later, once the other voters have its state.
                    continue
                with contextlib.suppress(RaftplugError):  # The replica is not the leader, or has no successor.
                    if driver.leader == runtime.id:
                        loop.mark_ready(driver)
                    driver.raft.transfer(None)  # Without a target, Raft chooses the successor.
                    transferring.append(driver)
            has_begun.set()

        loop.call(None, begin_transfers)
        timeout_s = runtime.settings.election_timeout_ms / 1000  # Waiting longer would be no faster than an election.
        deadline = clock.monotonic() + timeout_s
        has_begun.wait(timeout_s)
        while clock.monotonic() < deadline and any(driver.leader in (None, runtime.id) for driver in transferring):
            clock.sleep(_POLL_S)
        while clock.monotonic() < deadline and not all(request.done() for request in requests):
            clock.sleep(_POLL_S)
        if transferring:
            clock.sleep(_REDIRECT_S)

    def save(self, loop: NodeLoop, thread: LoopThread) -> None:
        """Make the event loop take a final snapshot of each group, so that the next startup replays no entries."""
        runtime = self._runtime
        if runtime.is_ending():
            return
        done = runtime.clock.event()
        # `Shutdown` has its own timeouts, but they work only while the event loop runs.  So also give up after
        # `budget_s`, in case the loop hangs.  Each step that the loop runs resets the budget.  The budget is reduced by
        # this thread's nominal waiting time rather than by the elapsed time, since a single snapshot call may hold the
        # GIL for longer than the whole budget.
        budget_s = LIMIT_US / 1e6 + _MARGIN_S

        def step() -> None:
            nonlocal budget_s
            if done.is_set() or loop.calls.closed:
                done.set()
                return
            if self._shutdown is None:
                self._shutdown = Shutdown(loop)
            if self._shutdown.step():
                done.set()
            budget_s = self._shutdown.patience_us / 1e6 + _MARGIN_S

        pause_s = _POLL_S + _POLL_S_PER_GROUP * len(runtime.machines)
        while budget_s > 0 and not runtime.is_ending() and not thread.join(timeout_s=0):
            budget_s -= pause_s
            loop.call(None, step)
            if done.wait(pause_s):
                break
        done.set()  # Steps that are still queued now do nothing.
        self._log_unsaved_groups()

    def _log_unsaved_groups(self) -> None:
        if self._shutdown is None:
            return
        unsaved = dict(self._shutdown.unsaved)  # A copy, since the loop's thread may be in a step.
        for reason in dict.fromkeys(unsaved.values()):
            groups = listed(group for group in unsaved if unsaved[group] == reason)
            # A benchmark looks for "no final snapshot".
            text = "node %s made no final snapshot of %s, because %s: the next start replays the log"
            _logger.warning(text, self._runtime.id, groups, reason)

    # --------------------------------------------------- after the loop has ended

    def close(self, loop: NodeLoop, storage: Storage, store_worker: Worker, error: BaseException | None) -> None:
        """Close all of the node's resources in order, after its event loop has ended.

        `error` is the error that ended the loop, or None after `Node.stop`.
        """
        runtime = self._runtime
        if error is not None:
            self._report_failure(error)
        steps = (
            runtime.stop_services,
            self._wait_for_jobs,
            loop.joining.record,  # Updates the stored history of this run.
            loop.close,  # Sends the last responses, so it must run before the transport is closed.
            self._close_machines,
            store_worker.stop,  # Must run before the storage is closed, since a commit may be in progress.
            loop.leave,
            loop.cluster.close,
            loop.close_archive,
            storage.close,
            runtime.events.close,
        )
        for step in steps:
            try:
                step()
            except Exception as raised:  # The other steps must still run, or the data directory would stay locked.
                _logger.error("while node %s stopped: %s", runtime.id, described(raised))
        runtime.callbacks.stop(0)

    def _report_failure(self, error: BaseException) -> None:
        runtime = self._runtime
        self._on_failure(error)
        runtime.has_failed = True
        text = " ".join([message_of(error), *notes_of(error)])
        # An expected error's message says what to do.  Only a bug needs a traceback.
        is_bug = issubclass(type(error), InvariantViolated) or not issubclass(type(error), RaftplugError)
        trace = (type(error), error, error.__traceback__) if is_bug and can_trace(error) else None
        marker = {"is_node_failure": True}  # `raftplug node` drops this record, and logs the error itself.
        _logger.critical("node %s stops: %s: %s", runtime.id, type_name(error), text, exc_info=trace, extra=marker)
        runtime.events.publish("raftplug_stopped", node=runtime.id, error=f"{type_name(error)}: {text}")

    def _wait_for_jobs(self) -> None:
        """Wait, with a timeout, for the state machine jobs and commits that are still running in other threads."""
        runtime = self._runtime
        deadline = runtime.clock.monotonic()
        has_waited_already = self._shutdown is not None and self._shutdown.is_stuck
        if not has_waited_already:
            deadline += self._patience_s
        have_ended = [worker.stop(self._seconds_until(deadline)) for worker in runtime.machine_workers.values()]
        if runtime.thread is not None:
            have_ended.append(runtime.thread.join_jobs(self._seconds_until(deadline)))
        self._are_machines_idle = all(have_ended)
        if not self._are_machines_idle:
            text = "node %s: a state machine, or the disk, is still busy after %g s: not waiting for it"
            _logger.error(text, runtime.id, self._patience_s)

    def _close_machines(self) -> None:
        """Close the state machines, unless any is still busy: a state machine must never get two concurrent calls."""
        if self._are_machines_idle:
            self._runtime.machines.close()

    def wait_for_close(self, thread: LoopThread) -> None:
        """Wait until the event loop thread has closed everything, periodically logging what it is waiting for."""
        while not thread.join(REPORT_US / 1e6):
            group = self._runtime.machines.closing
            cause = "its files and connections" if group is None else f"the state machine of group {group}"
            _logger.warning("node %s still waits for %s to close", self._runtime.id, cause)

    def wait_for_observers(self) -> None:
        """Wait, with a timeout, for event observers and future callbacks to finish."""
        if threads.here.is_own:
            # The caller is one of the node's own threads, such as an observer.  It would wait for itself, or for a
            # thread that is waiting for it.
            return
        deadline = self._runtime.clock.monotonic() + self._patience_s
        self._runtime.events.close(self._patience_s)
        self._runtime.callbacks.join(self._seconds_until(deadline))

    def _seconds_until(self, deadline: float) -> float:
        return max(0.0, deadline - self._runtime.clock.monotonic())
