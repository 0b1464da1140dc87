"""Asks a state machine to verify its files, by calling its optional method `verify_state_files`.

A scrub runs this check at a bounded rate.  The check also runs at full speed whenever replicas with the same code
diverge, because one of them may have a corrupt file and must not be copied.  The check starts in a state machine job.
Its steps then run in another thread, concurrently with transitions and heartbeats.  Corruption that they find is passed
to `Failure`, just like corruption that a call runs into.

If a scrub finds corruption, the rebuilt files are checked too.  This distinguishes a bad disk from a faulty check.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from raftplug.base.constants import NEVER
from raftplug.base.statuses import Status
from raftplug.errors import Unavailable
from raftplug.inspection.foreign import described
from raftplug.machine.failures import damage_in, is_denial
from raftplug.replica.environment import Context
from raftplug.replica.snapshots.install import Installer
from raftplug.runtime.threads import run_here

if TYPE_CHECKING:
    from raftplug.core import Applier, MachineJob

_logger = logging.getLogger("raftplug")


@dataclass(slots=True)
class _Pass:
    """One pass over the files.

    Attributes:
        is_urgent: whether the pass was started because corruption was suspected, rather than for a scrub.
        loaded: the index of the last snapshot that the state machine had loaded when the pass started.
        steps: the iterator from `verify_state_files`; None before it is created, and once it is exhausted.
        due: when the next step may start, in µs.
    """

    is_urgent: bool
    loaded: int
    steps: Iterator[int] | None = None
    due: int = 0


class FileCheck:
    """Checks a state machine's files for corruption.  A *pass* is one complete check, which runs in small steps.

    Event loop thread only.

    Attributes:
        needs_job: whether `Execution` should call `begin` as soon as the state machine is idle.
        is_running: whether the state machine's verification code is running, so that its files must not be removed.
        is_beginning: whether the job started by `begin` is running.  A state machine may do its whole check in it.
        doubts_finding: takes the error that a scrub found, and returns True if the error must not cause a rebuild.
        on_intact: called when the files have passed the check.
    """

    def __init__(self, context: Context, applier: Applier, job: MachineJob, installer: Installer) -> None:
        self.needs_job = False
        self.is_running = False
        self.is_beginning = False
        self.doubts_finding: Callable[[BaseException], bool] = lambda error: False
        self.on_intact: Callable[[], None] = lambda: None
        self._checks_rebuilt_files = False
        self._context = context
        self._damage = context.damage
        self._applier = applier
        self._job = job
        self._installer = installer
        self._pass: _Pass | None = None
        self._bytes_per_s = 1
        self._on_scrubbed: Callable[[bool], None] | None = None

    def scrub(self, bytes_per_s: int, done: Callable[[bool], None]) -> None:
        """Start checking the files at the given rate.

        `done` is called with True if the check reached a verdict: the files are intact, or corruption was reported.
        """
        self._bytes_per_s = bytes_per_s
        self._on_scrubbed = done
        self._context.touch()

    def deadline(self) -> int:
        """Return when the check needs its next call of `turn`, in µs."""
        if self.is_running or self.needs_job:
            return NEVER
        if self._pass is None:
            return 0 if self._is_wanted() else NEVER
        return 0 if self._is_outdated(self._pass) else self._pass.due

    def turn(self, now: int) -> None:
        """If a check is wanted, ask for `begin` to be called once the state machine is idle, or run the next step."""
        if self.is_running or not self._is_wanted():
            return
        replica_status = self._context.replica_status
        if replica_status.is_witness is not False or not self._applier.abilities.verifies_files:
            self._end(has_verdict=True)
        elif not replica_status.may_vote or replica_status.has(Status.UNLOADED):
            self._end(has_verdict=self._damage.is_rebuilding())
        elif self._pass is None or self._is_outdated(self._pass):
            self._pass = None
            self.needs_job = True
        elif now >= self._pass.due:
            self._run_step(self._pass)

    def begin(self) -> None:
        """Begin a pass by calling `verify_state_files`, which returns its steps.  The state machine must be idle."""
        current = self._pass = _Pass(self._damage.is_suspected, self._applier.loaded)

        def capture() -> Exception | None:
            try:
                current.steps = iter(self._applier.machine.verify_state_files())
            except Exception as error:  # A bug in the check itself must not stop the replica.
                return error
            return None

        self.needs_job = False
        self.is_running = True
        self.is_beginning = True
        self._job.run(capture, partial(self._end_step, current))

    def cancel(self) -> None:
        """Abandon the current pass, because the state machine is about to be reset."""
        self._pass = None

    def _is_wanted(self) -> bool:
        if self._checks_rebuilt_files and not self._damage.is_rebuilding():
            return True
        return self._damage.is_suspected or self._on_scrubbed is not None

    def _is_outdated(self, current: _Pass) -> bool:
        """Return whether a pass must start over, because the files were replaced or corruption is now suspected.

        A routine pass in progress cannot rule out the suspected corruption: it may already be past the corrupt data.
        """
        return self._is_of_replaced_files(current) or (self._damage.is_suspected and not current.is_urgent)

    def _is_of_replaced_files(self, current: _Pass) -> bool:
        return self._installer.loading is not None or self._applier.loaded != current.loaded

    def _run_step(self, current: _Pass) -> None:
        """Run the next step of a pass, in another thread if possible.  Routine passes keep to `_bytes_per_s`."""
        environment = self._context.environment

        def step() -> None:
            assert current.steps is not None
            try:
                size = next(current.steps)
            except StopIteration:
                current.steps = None
                return
            if not current.is_urgent:
                current.due = environment.clock() + 1_000_000 * size // self._bytes_per_s

        self.is_running = True
        done = partial(self._end_step, current)
        try:
            environment.file_checker(step, done)
        except Unavailable:  # No thread can be started.
            run_here(step, done)

    def _end_step(self, current: _Pass, error: BaseException | None) -> None:
        """Handle the end of a step, which raised `error` if that is not None.  End the pass if it has a result."""
        self.is_running = False
        self.is_beginning = False
        self._context.touch()
        if self._context.replica_status.has(Status.CLOSED):
            return
        if self._is_of_replaced_files(current):
            self._pass = None  # The checked files have been replaced, so the result is irrelevant.
        elif error is not None and self._is_damage(error):
            self._job.stop(error)
            self._end(has_verdict=True)
            if not current.is_urgent:
                self._checks_rebuilt_files = self._damage.is_rebuilding()
        elif error is not None:
            _logger.error("group %s: verify_state_files failed: %s", self._context.group, described(error))
            self._end(has_verdict=False)
        elif current.steps is None and not self._is_outdated(current):
            self.on_intact()
            self._end(has_verdict=True)

    def _is_damage(self, error: BaseException) -> bool:
        """Return whether an error from the check shows that the files are corrupt and must be rebuilt."""
        if damage_in(error) is None or is_denial(error):
            return False
        # `doubts_finding` guards against a faulty check, which rejects even freshly rebuilt files.  But if replicas
        # with the same code have diverged (`is_suspected`), that confirms the corruption.
        return self._damage.is_suspected or not self.doubts_finding(error)

    def _end(self, has_verdict: bool) -> None:
        if not self._damage.is_rebuilding():
            self._checks_rebuilt_files = False
        done = self._on_scrubbed
        self._on_scrubbed = None
        self._pass = None
        self.needs_job = False
        self._damage.is_suspected = False
        if done is not None:
            done(has_verdict)
