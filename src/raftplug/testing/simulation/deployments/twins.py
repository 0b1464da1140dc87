"""The scenario "twins": a keyed object must equal a single instance that gets the same calls and edits.

A single instance of a `Replicated` class is in memory, so each edit of its class applies immediately.  A keyed object
is on disk, and may catch up on several edits only when it is next loaded.  A bug there would affect all replicas alike,
so comparing replicas cannot find it.  Here each key has a *twin*: a separate group with a single instance.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftplug.base.constants import LINEARIZABLE
from raftplug.classes.calls import DELETE
from raftplug.core import Future
from raftplug.testing.simulation.deployments.editions import Kind
from raftplug.testing.simulation.deployments.host import TIMEOUT_MS, Host
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.deployments.states import State, require_equal, state_of
from raftplug.testing.simulation.network import Network
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation

_STEPS: Final = 12
_STEP_MS: Final = 1_000  # Timers are due half a step later, so the groups' clocks may differ a little.


class Twins:
    """Runs a group of keyed objects, and a group for each key.  Each group has one member."""

    def __init__(self, stage: Stage, keyed: Host) -> None:
        self._stage = stage
        self._keyed = keyed
        self._editions = stage.editions
        self._choice = stage.random.choice
        self._singles: dict[str, Host] = {}  # The twin of each key.
        self._earliest: dict[tuple[str, str], float] = {}  # By key and timer: the earliest due time, in µs.
        self._before = keyed.edition  # The edition to which a rollback returns.

    def play(self) -> None:
        """Run all steps.  Each step writes to objects, deletes them or deploys an edition.

        Only some objects are compared before each step, since a read loads an object, and some objects should stay
        unloaded across several edits.
        """
        stage = self._stage
        self._keyed.start()
        self._use()  # Without an object, no migration could fail.
        for step in range(_STEPS):
            end = stage.now + _STEP_MS * MS
            for key in self._singles:
                if (self._choice((False, True)) or step == _STEPS - 1) and self._serves():
                    self._compare(key)
            for _ in range(self._choice((1, 1, 2))):
                action = self._choice([self._use, self._deploy] * 4 + [self._delete])
                if action == self._deploy or self._serves():
                    action()
            stage.wait((end - stage.now) // MS)

    def _serves(self) -> bool:
        """Return whether the groups should answer.  After a failed migration they wait for a correction or rollback."""
        return not self._editions[self._keyed.edition].is_failing

    def _result(self, host: Host, future: Future) -> Any:
        """Wait for the result of a call, which must succeed."""
        self._stage.wait(TIMEOUT_MS, future.done)
        if not future.done() or future.exception(0) is not None:
            outcome = f"raised {future.exception(0)!r}" if future.done() else "is still pending"
            raise Violation(f"liveness: every call must succeed within {TIMEOUT_MS} ms, but one on {host.id} {outcome}")
        self._stage.report.acknowledged += 1
        return future.result(0)

    def _write(self, host: Host, key: str, *call: Any) -> None:
        self._stage.note(host.id, key, *call)
        request = {"key": key, "call": [*call]} if host is self._keyed else [*call]
        self._result(host, host.ask("write", request))

    def _use(self) -> None:
        """Make the same write to a keyed object and to its twin.  The first write to a key creates both."""
        stage = self._stage
        key = self._choice("abc")
        edition = self._keyed.edition
        if key not in self._singles:
            setup = replace(stage.setup, kind=Kind.REPLICATED, voters=[key])
            self._singles[key] = Host(stage, key, setup, Network(stage))
            self._singles[key].start(edition)
            self._note_timers(key, edition)
        number = stage.random.randrange(100)
        for host in (self._singles[key], self._keyed):
            self._write(host, key, "use", number)

    def _delete(self) -> None:
        """Delete a keyed object and its twin, unless it is the last one."""
        if len(self._singles) <= 1:
            return
        key = self._choice([*self._singles])
        self._singles.pop(key).kill()
        self._earliest = {(owner, timer): due for (owner, timer), due in self._earliest.items() if owner != key}
        self._stage.note("deletes", key)
        self._result(self._keyed, self._keyed.ask("write", {DELETE: key}))

    def _note_timers(self, key: str, edition: str) -> None:
        """Record how soon the timers of an edition's `__init__` may run, if an object gets that edition now."""
        for name, delay in self._editions[edition].delays().items():
            due = self._stage.now + delay * 1_000 * MS
            self._earliest[key, name] = min(due, self._earliest.get((key, name), due))

    def _deploy(self) -> None:
        """Restart all groups with an edit, a correction of the last edit, or the edition before it."""
        way = self._choice(self._allowed_deployments())
        present = self._keyed.edition
        if way == "rollout":
            self._before = present
            edition = self._editions.edit(present)
        elif way == "rollback":
            edition = self._before
        else:
            edition = self._editions.correct(present)
        self._stage.fault(way, edition)
        for key in self._singles:
            self._note_timers(key, edition)
        for host in (*self._singles.values(), self._keyed):
            self._log_time(host)
            host.stop()
            host.start(edition)
            self._log_time(host)

    def _log_time(self, host: Host) -> None:
        """Make the group log its time, so that the groups' logged times stay close across a restart.

        Logged time stands still from a group's last entry until its restart.  If the edition's migration fails, no
        write is possible, so only wait for the failure to be reported.
        """
        if not self._editions[host.edition].is_failing:
            self._write(host, "other", "idle")
        elif not self._stage.poll(TIMEOUT_MS, lambda: "migration_failed" in host.problems(), pause_ms=5):
            raise Violation(
                f"liveness: a failed migration must be reported within {TIMEOUT_MS} ms, but {host.id} reports only "
                f"{host.problems()}"
            )

    def _allowed_deployments(self) -> list[str]:
        """Return the deployments that can follow the current edition, repeated according to their weights."""
        present = self._keyed.edition
        draft = self._editions[present]
        ways = ["correction"]
        # Once a higher version has taken effect, the earlier code cannot return.
        is_reversible = draft.is_failing or draft.version == self._editions[self._before].version
        if present != self._before and is_reversible:
            ways.append("rollback")
        if not draft.is_failing:  # A failing migration must be corrected or rolled back first.
            ways += ["rollout"] * 3
        return ways

    def _compare(self, key: str) -> None:
        single = self._state(self._singles[key], key)
        keyed = self._state(self._keyed, key)
        require_equal(f"twins: the single instance and the keyed object {key}", single, keyed)

    def _state(self, host: Host, key: str) -> State:
        """Read the state of an object, and check that none of its timers has run early."""
        read = partial(state_of, key=key if host is self._keyed else None)
        state: State = self._result(host, host.ask(LINEARIZABLE, read))
        for (owner, name), earliest in self._earliest.items():
            if owner == key and repr(name) in state.values() and self._stage.now < earliest:
                raise Violation(
                    f"early timer: a timer must not run before it is due, but {name} of {key} ran on {host.id} at "
                    f"least {earliest - self._stage.now} us early"
                )
        # A timer's first field, its due time, depends on the group's clock.
        return state | {"timers": sorted(timer[1:] for timer in state["timers"])}
