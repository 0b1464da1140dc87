"""The state shared by a node's API (`node`), its startup (`startup`) and its shutdown (`teardown`)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftplug.base.constants import NEVER
from raftplug.base.ids import Id
from raftplug.base.settings import Settings
from raftplug.node.loop import NodeLoop
from raftplug.node.loop_thread import LoopThread
from raftplug.node.machines import Machines
from raftplug.node.monitoring.events import Events
from raftplug.runtime.threads import Clock, Done, Executor, Job, Worker
from raftplug.storage.interface import Storage
from raftplug.transport.cluster import Cluster

if TYPE_CHECKING:
    from raftplug.node.services import Services


_ROWS: Final = "row writer"  # Keys in `machine_workers`.  They cannot collide with group names, which have no spaces.
_SCRUBBER: Final = "file scrubber"
_CHECKS: Final = "file check"


@dataclass(kw_only=True, slots=True, eq=False)
class Runtime:
    """One node's resources and lifecycle state.  Any thread may read it.

    Attributes:
        id: the node's id.
        settings: the timeouts and limits.
        clock: the source of time and threads; a virtual one in tests.
        events: delivers the node's events to subscribers and plugins.
        machines: the state machine of each group.
        services: the servers that plugins provide; None if the node has none.
        callbacks: the thread for future callbacks, which may block and so must not run in the event loop.
        storage: the storage; None until startup, unless the program passed an open one.
        cluster: the transport; None until startup, unless the program passed an open one.
        loop: the event loop; None until startup.  It is replaced if a node without data discovers a cluster to join.
        thread: runs the event loop; None until startup, and again after a failed startup.
        machine_workers: by group, the threads of state machines that are too slow to run in the event loop.  Also
            holds the shared threads that write checkpoint rows and check files.
        is_stopping: whether the event loop has been told to end.
        is_at_exit: whether the node is stopping because the program is exiting, and so may already have cleaned up.
        warns_of_sigterm: whether to warn if the program has no SIGTERM handler.
        has_failed: whether an error has ended the event loop.
    """

    id: Id
    settings: Settings
    clock: Clock
    events: Events
    machines: Machines
    services: Services | None
    callbacks: Worker
    storage: Storage | None
    cluster: Cluster | None
    loop: NodeLoop | None = None
    thread: LoopThread | None = None
    machine_workers: dict[str, Worker] = field(default_factory=dict)
    is_stopping: bool = False
    is_at_exit: bool = False
    warns_of_sigterm: bool = True
    has_failed: bool = False

    def is_ending(self) -> bool:
        """Return whether the event loop has ended or is about to, so that nobody should wait for it to run a call."""
        return self.is_stopping or self.has_failed

    def machine_executor(self, group: str) -> Executor:
        """Return an executor that runs jobs in a thread dedicated to `group`.  The thread starts on first use.

        Raises Unavailable if the thread cannot be started.
        """
        worker = self.machine_workers.get(group)
        if worker is None:
            worker = Worker(f"raftplug-apply-{self.id}-{group}", may_wait=False, clock=self.clock)
            worker.start()
            self.machine_workers[group] = worker
        return worker.submit

    def write_rows(self, job: Job, done: Done) -> None:
        """Run `job` in the thread that writes all groups' checkpoints.  Raises Unavailable if it cannot start."""
        self.machine_executor(_ROWS)(job, done)

    def check_files(self, job: Job, done: Done) -> None:
        """Run `job` in the thread that verifies all state machines' files.  Raises Unavailable if it cannot start."""
        self.machine_executor(_CHECKS)(job, done)

    def scrub(self, job: Job, done: Done) -> None:
        """Run `job` in the thread that scans stored data for corruption, where it may take minutes.

        Raises Unavailable if the thread cannot be started.
        """
        self.machine_executor(_SCRUBBER)(job, done)

    def stop_services(self, timeout_s: float = 0.0) -> None:
        """Cancel the servers that plugins run on this node, if any, and wait up to `timeout_s` seconds for them."""
        if self.services is not None:
            self.services.stop(timeout_s)

    def idle_until(self) -> int:
        """Return when a group or the archiver next has work, µs.  A test's virtual clock may skip ahead until then."""
        if self.loop is None or self.loop.calls.closed:
            return NEVER
        archive_at = NEVER if self.loop.archiver is None else self.loop.archiver.due()
        return min([archive_at, *(driver.idle_until() for driver in self.loop.drivers.values())])
