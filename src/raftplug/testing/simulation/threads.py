"""The threads of a node: where its commits and the jobs of its state machines run, and how long they take.

While the loop's thread is blocked, the events of all other processes run inside the blocking call.  A job that blocks
for longer than `LoopThread` allows ends the turn with `Superseded`, and finishes in a later event.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count
from typing import TYPE_CHECKING

from raftplug._util.threads import Done, Job, outcome_of, run_here
from raftplug.node.assembly import Executors
from raftplug.node.loop_thread import Superseded
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import Component, World

if TYPE_CHECKING:
    from raftplug.testing.simulation.process import NodeProcess

_STALLS = 0.01


class Threads(Component):
    """The executors and the clock of one incarnation of a process.

    Args:
        world: its time.
        process: the node's.
        check: checks the invariants of an unfinished turn.

    Attributes:
        heard: the incarnations that the node had accepted when its latest commit began.
    """

    def __init__(self, world: World, process: NodeProcess, check: Callable[[], None]) -> None:
        super().__init__(world)
        self.heard: dict[tuple[str | int, bytes], tuple[int, int]] = {}
        self._process = process
        self._check = check
        self._incarnation = process.incarnation
        self._paths = world.report.paths
        self._patience_us = self.plan.settings.heartbeat_ms * MS // 2
        self._job_began: int | None = None

    def executors(self) -> Executors:
        """Those of `Node`, or by the seed those that never block the loop."""
        if not self.plan.blocks:
            return Executors(commit=self._commit_beside, apply=self._apply_without_blocking)
        waits = count()
        return Executors(
            commit=self._commit_beside,
            commit_here=self._commit_here,
            apply=self._apply_here,
            own_thread=lambda group: self._apply_on_own_thread,
            used=lambda is_exact: (0, next(waits), 0, 0),  # A slow job waits, and uses no CPU time.
        )

    def clock(self) -> int:
        """The node's clock.  A job runs at the end of its duration, so its first reading is the time of its start."""
        if self._job_began is not None:
            began, self._job_began = self._job_began, None
            return began
        now = self._process.clock()
        if self._process.pauses is not None:
            self.pause_at("clock")
        return now

    def pause_at(self, place: str) -> None:
        """Block the turn here, if a fault has chosen this place."""
        process, world = self._process, self.world
        # Only in the outermost turn: the turns below it in the stack could not go on either.
        if process.pauses is not None and process.pauses[0] == place and world.turning == [process] and process.runs:
            (_, time), process.pauses = process.pauses, None
            if not world.quiet:
                self._paths["pause_in_turn"] += 1
                if place == "job":
                    self._check()
                self._block(time)

    def _is_alive(self) -> bool:
        return self._process.incarnation == self._incarnation and self._process.node is not None

    def _block(self, time: int) -> None:
        """Run the other events for at least `time` µs; raises Superseded if one of them kills the process."""
        over: list[None] = []
        self.world.after(time, over.append, None)
        self._process.runs = False
        while not over:
            self.world.step()
            if not self._is_alive():
                raise Superseded
        self._process.runs = True

    def _stall_time(self) -> int:
        """Mostly 0; the time by which a busy host delays a job in the loop, µs."""
        stalls = not self.world.quiet and self.random.random() < _STALLS
        return self.random.randint(1, 4 * self._patience_us) if stalls else 0

    def _hand_over(self, path: str) -> None:
        """End the turn; the watching thread takes the next one when its patience is over."""
        self._paths[path] += 1
        self._process.paused_until = max(self._process.paused_until, self.world.now + self._patience_us)
        raise Superseded

    def _hand_back(self, done: Done, error: BaseException | None) -> None:
        assert self._process.node is not None
        self._process.node.call(None, done, error)

    def _timed(self, job: Job) -> Job:
        """The job, which starts now by its own clock, whenever it runs."""
        began = self._process.clock()

        def timed() -> None:
            self._job_began = began
            runs, self._process.runs = self._process.runs, False  # No pause inside it.
            try:
                job()
            finally:
                self._job_began, self._process.runs = None, runs

        return timed

    # ---------------------------------------------------------------- commits

    def _begin_commit(self, job: Job) -> int:
        """Expose the commit to faults; returns its duration, µs."""
        self.heard = dict(self._process.heard_lives)
        self._process.job = self._timed(job)
        return max(1, int(self.random.expovariate(1 / self._process.disk_us)))

    def _end_commit(self, done: Done) -> None:
        job, self._process.job = self._process.job, None
        assert job is not None
        error = outcome_of(job)
        if isinstance(error, Violation):
            raise error
        self.world.note("synced", self._process.id, type(error).__name__ if error else "")
        done(error)

    def _end_commit_after(self, time: int, done: Done) -> None:
        process, job = self._process, self._process.job

        def complete() -> None:
            if self._is_alive() and process.job is job:
                self._end_commit(done)
                process.wake()

        process.complete = complete
        self.world.after(time, complete)

    def _commit_beside(self, job: Job, done: Done) -> None:
        self._paths["commit_in_thread"] += 1
        self._end_commit_after(self._begin_commit(job), done)

    def _commit_here(self, job: Job, done: Done) -> None:
        time = self._begin_commit(job) + self._stall_time()
        self.pause_at("job")
        if time > self._patience_us:
            self._end_commit_after(time, partial(self._hand_back, done))
            self._hand_over("handover_in_commit")
        self._paths["commit_in_loop"] += 1
        self._check()
        self._block(time)
        self._end_commit(done)

    # --------------------------------------------------------- state machines

    def _apply_time(self) -> int:
        return self.random.randint(1, self._process.apply_us) if self._process.apply_us else 0

    def _apply_here(self, job: Job, done: Done) -> None:
        job, time = self._timed(job), self._apply_time() + self._stall_time()
        self.pause_at("job")
        if time > self._patience_us:
            self._apply_after(time, job, partial(self._hand_back, done))
            self._hand_over("handover_in_job")
        self._paths["job_in_loop"] += 1
        if time:
            self._check()
            self._block(time)
        run_here(job, done)

    def _apply_on_own_thread(self, job: Job, done: Done) -> None:
        self._paths["job_in_thread"] += 1
        self._apply_after(self._apply_time(), self._timed(job), done)

    def _apply_without_blocking(self, job: Job, done: Done) -> None:
        if self._process.apply_us:
            self._apply_after(self._apply_time(), job, partial(self._hand_back, done))
        else:
            run_here(job, done)

    def _apply_after(self, time: int, job: Job, done: Done) -> None:
        process, world = self._process, self.world

        def finish() -> None:
            if not self._is_alive() or finish not in process.applies:
                return
            if world.now < process.paused_until:
                world.after(process.paused_until - world.now, finish)
                return
            process.applies.remove(finish)
            run_here(job, done)
            process.wake()

        process.applies.append(finish)
        world.after(time, finish)
        if process.apply_us >= 3_000 * MS and world.strikes("isolate"):  # A snapshot arrives while it is busy.
            world.faults.network.isolate(process.id, 3_000 * MS)
