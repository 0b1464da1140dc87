"""The check of keyed objects: each equals a single instance that gets the same calls and edits at the same times."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftplug._base.constants import LINEARIZABLE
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
        self._stage, self._keyed, self._editions, self._choice = stage, keyed, stage.editions, stage.random.choice
        self._singles: dict[str, Host] = {}
        self._earliest: dict[tuple[str, str], float] = {}  # By key and timer: when it may be due, µs.
        self._before = keyed.edition  # The edition to which a rollback returns.

    def play(self) -> None:
        """Play all steps, and compare some objects before each: a read loads an object into the cache."""
        stage = self._stage
        self._keyed.start()
        self._use()  # Without an object, no migration could fail.
        for step in range(_STEPS):
            end = stage.now + _STEP_MS * MS
            for key in self._singles:
                if self._choice((False, True)) or step == _STEPS - 1:
                    self._compare(key)
            for _ in range(self._choice((1, 1, 2))):
                self._choice([self._use, self._deploy] * 4 + [self._delete])()
            stage.wait((end - stage.now) // MS)

    def _result(self, host: Host, future: Future) -> Any:
        self._stage.wait(TIMEOUT_MS, future.done)
        if not future.done() or future.exception(0) is not None:
            raise Violation(f"liveness: {host.id} does not answer: {future.done() and future.exception(0)}")
        self._stage.report.acknowledged += 1
        return future.result(0)

    def _write(self, host: Host, key: str, *call: Any) -> None:
        self._stage.note(host.id, key, *call)
        self._result(host, host.ask("write", {"key": key, "call": [*call]} if host is self._keyed else [*call]))

    def _use(self) -> None:
        stage, key, edition = self._stage, self._choice("abc"), self._keyed.edition
        if key not in self._singles:
            if self._editions[edition].is_failing:
                return  # A new group would begin at the version that the keyed one cannot reach.
            setup = replace(stage.setup, kind=Kind.REPLICATED, voters=[key])
            self._singles[key] = Host(stage, key, setup, Network(stage))
            self._singles[key].start(edition)
            self._note_timers(key, edition)
        number = stage.random.randrange(100)
        for host in (self._singles[key], self._keyed):
            self._write(host, key, "use", number)

    def _delete(self) -> None:
        if len(self._singles) > 1:
            self._singles.pop(key := self._choice([*self._singles])).kill()
            self._earliest = {place: due for place, due in self._earliest.items() if place[0] != key}
            self._stage.note("deletes", key)
            self._result(self._keyed, self._keyed.ask("write", {DELETE: key}))

    def _note_timers(self, key: str, edition: str) -> None:
        for name, delay in self._editions[edition].delays().items():
            due = self._stage.now + delay * 1_000 * MS
            self._earliest[key, name] = min(due, self._earliest.get((key, name), due))

    def _deploy(self) -> None:
        editions, present = self._editions, self._keyed.edition
        draft, before = editions[present], editions[self._before]
        may_return = present != self._before and (draft.is_failing or draft.version == before.version)
        way = self._choice(["correction", *["rollback"] * may_return, *["rollout"] * 3 * (not draft.is_failing)])
        if way == "rollout":
            self._before, edition = present, editions.edit(present)
        else:
            edition = self._before if way == "rollback" else editions.correct(present)
        self._stage.fault(way, edition)
        for key in self._singles:
            self._note_timers(key, edition)
        for host in (*self._singles.values(), self._keyed):
            self._write(host, "other", "idle")  # It logs the time, which pauses from the last entry on.
            host.stop()
            host.start(edition)
            self._write(host, "other", "idle")

    def _compare(self, key: str) -> None:
        single, keyed = self._state(self._singles[key], key), self._state(self._keyed, key)
        require_equal(f"twins: the single instance and the keyed object {key}", single, keyed)

    def _state(self, host: Host, key: str) -> State:
        read = partial(state_of, key=key if host is self._keyed else None)
        state: State = self._result(host, host.ask(LINEARIZABLE, read))
        for (owner, name), earliest in self._earliest.items():
            if owner == key and repr(name) in state.values() and self._stage.now < earliest:
                raise Violation(f"early timer: {name} of {key} has run on {host.id}")
        return state | {"timers": sorted(each[1:] for each in state["timers"])}
