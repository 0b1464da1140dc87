"""Simulates the threads of a node, in a simulation that has only one thread and a virtual clock.

A turn of a node's event loop starts two kinds of jobs: a commit to the disk, and a call into a state machine.  A real
node runs each job in one of three ways (node/loop_thread.py), simulated as follows:

    the real node                               the simulation
    gives the job to another thread             runs it in a later event, and wakes the node
    runs it in the loop's thread, which blocks  runs the events of all other processes inside the blocking call
    runs it there, but it takes so long that    ends the turn by raising `Superseded`, as the real thread does, and
    a watchdog thread takes the loop over       runs the job in a later event

So turns nest: while one node is blocked, another node's turn may run further up the same stack.

A job's duration is drawn from the seed.  The job itself takes no virtual time, and runs at the *end* of that duration,
so that a fault can still strike before it has any effect.  All times are in µs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count
from typing import TYPE_CHECKING

from raftplug.node.assembly import Executors
from raftplug.node.loop_thread import Superseded
from raftplug.runtime.threads import Done, Job, outcome_of, run_here
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import Component, World

if TYPE_CHECKING:
    from raftplug.testing.simulation.process import NodeProcess

_STALL_CHANCE = 0.01  # The probability that a busy host delays a job in the loop's thread.
_SLOW_MACHINE_US = 3_000 * MS


class Threads(Component):
    """The executors and the clock of a simulated node, for one incarnation of its process.

    Args:
        world: provides the virtual time and the event queue.
        process: the simulated process.  The faults read and set its attributes, such as `disk_us` and `job`.
        check: checks the invariants.  It is called before a turn blocks, since others see the node in that state.

    Attributes:
        heard: the newest incarnation of each peer that this node knew when its latest commit began.  The checks
            treat these as durable once the commit has ended.
    """

    def __init__(self, world: World, process: NodeProcess, check: Callable[[], None]) -> None:
        super().__init__(world)
        self.heard: dict[tuple[str | int, bytes], tuple[int, int]] = {}
        self._process = process
        self._check = check
        self._incarnation = process.incarnation
        self._paths = world.report.paths  # Counts how often each case has occurred, for the report.
        self._takeover_us = self.plan.settings.heartbeat_ms * MS // 2  # When the watchdog thread takes the loop over.
        self._job_began: int | None = None  # See `clock`.

    def executors(self) -> Executors:
        """Return executors that behave like those of `Node`, or for some seeds, executors that never block the loop."""
        if not self.plan.blocks:
            return Executors(commit=self._commit_in_thread, apply=self._apply_without_blocking)
        waits = count()
        return Executors(
            commit=self._commit_in_thread,
            commit_here=self._commit_in_loop,
            apply=self._apply_in_loop,
            own_thread=lambda group: self._apply_in_thread,
            # The counters by which a node judges a slow job: no CPU time, and one more wait at each reading.
            used=lambda is_exact: (0, next(waits), 0, 0),
        )

    def clock(self) -> int:
        """Return the time by the node's clock.

        A job measures its duration by reading the clock twice.  A simulated job runs at the end of its duration, so its
        first reading returns the time at which the job was submitted.
        """
        if self._job_began is not None:
            began = self._job_began
            self._job_began = None
            return began
        now = self._process.clock()
        if self._process.pauses is not None:
            self.pause_at("clock")
        return now

    def pause_at(self, place: str) -> None:
        """Suspend the process within its turn, if a fault has chosen this place: "input", "clock" or "job"."""
        process = self._process
        if process.pauses is None or not process.runs:
            return
        chosen_place, duration_us = process.pauses
        # Suspend only the outermost turn.  Suspending a nested turn would also hold up the turns below it in the stack.
        if chosen_place != place or self.world.turning != [process]:
            return
        process.pauses = None
        if not self.world.quiet:  # The last phase of a run has no faults.
            self._paths["pause_in_turn"] += 1
            if place == "job":
                self._check()
            self._block(duration_us)

    def _is_alive(self) -> bool:
        """Return whether the process has neither ended nor restarted since this object was created."""
        return self._process.incarnation == self._incarnation and self._process.node is not None

    def _block(self, duration_us: int) -> None:
        """Run other events for at least `duration_us`.  Raise `Superseded` if one of them kills the process."""
        elapsed: list[None] = []
        self.world.after(duration_us, elapsed.append, None)
        self._process.runs = False
        while not elapsed:
            self.world.step()
            if not self._is_alive():
                raise Superseded
        self._process.runs = True

    def _stall_us(self) -> int:
        """Return a random delay that a busy host adds to a job in the loop's thread; usually 0."""
        stalls = not self.world.quiet and self.random.random() < _STALL_CHANCE
        return self.random.randint(1, 4 * self._takeover_us) if stalls else 0

    def _hand_over(self, path: str) -> None:
        """End the turn by raising `Superseded`.  The next turn begins when the watchdog thread would take over."""
        self._paths[path] += 1
        self._process.paused_until = max(self._process.paused_until, self.world.now + self._takeover_us)
        raise Superseded

    def _hand_back(self, done: Done, error: BaseException | None) -> None:
        """Queue a job's `done` callback for a later turn, as a thread does after the loop was taken from it."""
        assert self._process.node is not None
        self._process.node.call(None, done, error)

    def _timed(self, job: Job) -> Job:
        """Wrap a job so that its first clock reading returns the time of this call, however late the job runs."""
        began = self._process.clock()

        def timed() -> None:
            self._job_began = began
            was_running = self._process.runs
            self._process.runs = False  # So that `pause_at` does not suspend the job.
            try:
                job()
            finally:
                self._job_began = None
                self._process.runs = was_running

        return timed

    # ---------------------------------------------------------------- commits

    def _begin_commit(self, job: Job) -> int:
        """Store a commit in `process.job`, where faults can interrupt it, and return a random duration for it."""
        self.heard = dict(self._process.heard_lives)
        self._process.job = self._timed(job)
        return max(1, int(self.random.expovariate(1 / self._process.disk_us)))

    def _end_commit(self, done: Done) -> None:
        """Run the pending commit, and report its result to the node."""
        job = self._process.job
        self._process.job = None
        assert job is not None
        error = outcome_of(job)
        if isinstance(error, Violation):  # A broken invariant must end the run, not look like a failed write.
            raise error
        self.world.note("synced", self._process.id, type(error).__name__ if error else "")
        done(error)

    def _end_commit_after(self, duration_us: int, done: Done) -> None:
        process = self._process
        job = process.job

        def complete() -> None:
            if self._is_alive() and process.job is job:
                self._end_commit(done)
                process.wake()

        process.complete = complete  # The last phase of a run calls it early, as if the disk were fast again.
        self.world.after(duration_us, complete)

    def _commit_in_thread(self, job: Job, done: Done) -> None:
        self._paths["commit_in_thread"] += 1
        self._end_commit_after(self._begin_commit(job), done)

    def _commit_in_loop(self, job: Job, done: Done) -> None:
        """Block the turn for the duration of a commit, or hand the loop over if that is too long."""
        duration_us = self._begin_commit(job) + self._stall_us()
        self.pause_at("job")
        if duration_us > self._takeover_us:
            self._end_commit_after(duration_us, partial(self._hand_back, done))
            self._hand_over("handover_in_commit")  # It raises.
        self._paths["commit_in_loop"] += 1
        self._check()
        self._block(duration_us)
        self._end_commit(done)

    # --------------------------------------------------------- state machines

    def _apply_us(self) -> int:
        """Return a random duration for a state machine job; 0 unless a fault has slowed the state machine down."""
        return self.random.randint(1, self._process.apply_us) if self._process.apply_us else 0

    def _apply_in_loop(self, job: Job, done: Done) -> None:
        """Block the turn for the duration of a state machine job, or hand the loop over if that is too long."""
        job = self._timed(job)
        duration_us = self._apply_us() + self._stall_us()
        self.pause_at("job")
        if duration_us > self._takeover_us:
            self._apply_after(duration_us, job, partial(self._hand_back, done))
            self._hand_over("handover_in_job")  # It raises.
        self._paths["job_in_loop"] += 1
        if duration_us:
            self._check()
            self._block(duration_us)
        run_here(job, done)

    def _apply_in_thread(self, job: Job, done: Done) -> None:
        self._paths["job_in_thread"] += 1
        self._apply_after(self._apply_us(), self._timed(job), done)

    def _apply_without_blocking(self, job: Job, done: Done) -> None:
        if self._process.apply_us:
            self._apply_after(self._apply_us(), job, partial(self._hand_back, done))
        else:
            run_here(job, done)

    def _apply_after(self, duration_us: int, job: Job, done: Done) -> None:
        """Run a state machine job in a later event, unless the process has ended by then."""
        process = self._process
        world = self.world

        def finish() -> None:
            if not self._is_alive() or finish not in process.applies:
                return
            if world.now < process.paused_until:  # A suspended process runs none of its threads.
                world.after(process.paused_until - world.now, finish)
                return
            process.applies.remove(finish)
            run_here(job, done)
            process.wake()

        process.applies.append(finish)  # The last phase of a run ends these jobs early.
        world.after(duration_us, finish)
        # Sometimes isolate the node now, so that it falls behind and gets a snapshot while its state machine is busy.
        if process.apply_us >= _SLOW_MACHINE_US and world.strikes("isolate"):
            world.faults.network.isolate(process.id, _SLOW_MACHINE_US)
