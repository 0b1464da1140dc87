"""Explores every interleaving of two threads that hand a node's loop to each other: see `node.loop_thread`."""

from __future__ import annotations

import logging
import math
import random
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from raftplug import codec, core
from raftplug.base.constants import REPLY
from raftplug.base.ids import names_digest
from raftplug.base.settings import Settings
from raftplug.client.assembly import make_loop
from raftplug.client.loop import ClientLoop
from raftplug.core import Future
from raftplug.errors import Unavailable
from raftplug.machine.state_machine import StateMachine
from raftplug.node import loop_thread
from raftplug.node.assembly import Executors
from raftplug.node.loop import NodeLoop
from raftplug.node.loop_thread import LoopThread, UnfinishedTurn
from raftplug.runtime.threads import run_here
from raftplug.storage.interface import Write
from raftplug.storage.records import RecordStorage
from raftplug.storage.rows import MemoryRows
from raftplug.transport.memory import MemoryCluster, MemoryHub
from raftplug.wire.frames import decode_frame

GROUPS = ("g0", "g1")
FIRST, SECOND, ONLY = range(3)
PATIENCE_S = 30.0
MOST_STEPS = 200


class Schedule:
    """Runs two threads, one at a time, each from one point to its next.

    Where both can run, there is a choice: FIRST, and in a later schedule SECOND; or ONLY the first thread, if another
    schedule reached the same state before and explored both continuations.

    Args:
        choices: the initial choices.
        seen: the states in which there was a choice.

    Attributes:
        state: describes all that the threads share.
        turn: the turn that was offered last.
        is_woken: whether the loop need not sleep.
    """

    def __init__(self, choices: Sequence[int], seen: set[str]) -> None:
        self.choices = list(choices)
        self.state: Callable[[], object] = lambda: None
        self.turn: Turn | None = None
        self.is_woken = False
        self._steps = 0  # Choices that were made.
        self.threads: list[threading.Thread] = []
        self._seen = seen
        self._at: list[str] = []  # The last point of each thread, and the one before.
        self._go = [threading.Semaphore(0), threading.Semaphore(0)]
        self._is_over = threading.Event()
        self._here = threading.local()

    def start(self, name: str, target: Callable[..., object], *arguments: Any) -> threading.Thread:
        """Replaces `threads.start`, and allows only two threads."""
        number = len(self._at)
        if number == 2:
            raise Unavailable("no thread could be started")
        self._at.append("start")

        def run() -> None:
            self._here.number = number
            self._go[number].acquire()
            target(*arguments)
            self._at[number] = "end"
            self._go_on()

        self.threads.append(threading.Thread(target=run, name=name, daemon=True))
        self.threads[-1].start()
        return self.threads[-1]

    def point(self, what: str) -> None:
        """Mark a scheduling point: the other thread may run before this one continues."""
        number = getattr(self._here, "number", None)
        if number is not None and not self._is_over.is_set():
            self._at[number] = f"{what} after {self._at[number].split()[0]}"
            if self._go_on() != number:
                self._go[number].acquire()

    def run(self) -> None:
        """Run the threads until neither can continue."""
        self._go[0].release()  # The watchdog thread: it has nothing to take over yet.
        assert self._is_over.wait(PATIENCE_S), self._at
        for go in self._go:
            go.release()

    def next_choices(self) -> list[int]:
        """Return the choices of the next interleaving, or an empty list after the last one."""
        choices = self.choices[:]
        while choices and choices[-1] != FIRST:
            choices.pop()
        return [*choices[:-1], SECOND] if choices else []

    def _go_on(self) -> int | None:
        """Choose a thread, let it run, and return its number."""
        able = [number for number, what in enumerate(self._at) if self._can_go_on(what)]
        if len(able) == 2:
            self._steps += 1
            if self._steps > len(self.choices):
                state = f"{self._at} {self.state()}"
                self.choices.append(ONLY if state in self._seen else FIRST)
                self._seen.add(state)
            if self.choices[self._steps - 1] == SECOND:
                able.reverse()
        if not able or self._steps > MOST_STEPS:
            self._is_over.set()
            return None
        if able[0] != getattr(self._here, "number", None):
            self._go[able[0]].release()
        return able[0]

    def _can_go_on(self, what: str) -> bool:
        if what.startswith("watch"):
            return self.turn is not None and UnfinishedTurn.is_open(self.turn)
        return what != "end" and (self.is_woken or not what.startswith("sleep"))


class Turn(UnfinishedTurn):
    """A turn whose shared steps are scheduling points."""

    schedule: Schedule

    def __init__(self, since: float) -> None:
        super().__init__(since)
        self.schedule.turn = self

    def is_open(self) -> bool:
        self.schedule.point("watch")
        return super().is_open()

    def take(self) -> bool:
        self.schedule.point("take")
        return super().take()


class Link(MemoryCluster):
    """A transport that sleeps by the schedule; no time passes."""

    schedule: Schedule

    def wait(self, timeout_s: float) -> None:
        if timeout_s > 0:
            self.schedule.point("sleep")
        self.schedule.is_woken = False

    def wake(self) -> None:
        self.schedule.is_woken = True


class Disk(RecordStorage):
    """Remembers what was committed; `meanwhile` happens during the next commit."""

    schedule: Schedule
    written: list[tuple[str, int]]
    meanwhile: Callable[[], None] | None = None

    def commit(self, writes: Sequence[Write], *arguments: Any) -> None:
        self.schedule.point("commit")
        if self.meanwhile is not None:
            happen, self.meanwhile = self.meanwhile, None
            happen()
        super().commit(writes, *arguments)
        self.written += [(write.group, write.first) for write in writes if write.block]


class Adder(StateMachine):
    stable_transitions = True  # A transition then takes one write.

    def __init__(self, schedule: Schedule) -> None:
        self.schedule = schedule
        self.executed: list[int] = []

    def apply_transition(self, transition: Any) -> int:
        self.schedule.point("apply")
        self.executed.append(transition)
        return sum(self.executed)


class Lone:
    """A node that leads two groups, alone, and has a transition for each in its inbox; another one arrives later."""

    def __init__(self, schedule: Schedule) -> None:
        self.schedule = schedule
        self.now = 1_000_000
        self.replies: Counter[Any] = Counter()
        self.thread: LoopThread | None = None
        self.stopping = False
        self.errors: list[BaseException | None] = []
        settings, hub, names = Settings(), MemoryHub(drop=self._see), names_digest(",".join(GROUPS), ["n1"])
        self.disk = Disk(MemoryRows(), "n1", cluster=names, bootstrap=True)
        self.disk.schedule, self.disk.written = schedule, []
        self.disk.create_all(GROUPS, codec.encode(core.Configuration(["n1"]).plain()))
        link = Link(hub, "n1", names)
        link.schedule = schedule
        self.machines = {group: Adder(schedule) for group in GROUPS}
        self.loop = NodeLoop(
            storage=self.disk,
            cluster=link,
            machines=self.machines,
            settings=settings,
            executors=Executors(commit=run_here, commit_here=self._execute, apply=self._execute),
            clock=lambda: self.now,
            generator=random.Random(1),
            core=core,
        )
        self.clients = [
            make_loop(
                cluster=MemoryCluster(hub, f"~{group}"),
                own_id=f"~{group}",
                group=group,
                settings=settings,
                generator=random.Random(group),
            )
            for group in GROUPS
        ]
        first = [self._ask(client, 1) for client in self.clients]
        while not all(future.done() for future in first):
            self.now += 10_000
            self.loop.turn()
            self._turn_clients()
        self.futures = [self._ask(client, 2) for client in self.clients]
        self._turn_clients()
        self.replies.clear()
        self.disk.written.clear()
        self.disk.meanwhile = self._ask_more  # So that one transition is applied while another one is to be written.

    def _see(self, source: Any, target: Any, message: bytes) -> bool:
        if source == "n1":
            self.replies.update(target for item in decode_frame(message).items if item.kind == REPLY)
        self.schedule.is_woken = self.schedule.is_woken or target == "n1"
        return False

    def _execute(self, job: Any, done: Any) -> None:
        (run_here if self.thread is None else self.thread.execute)(job, done)

    def _ask(self, client: ClientLoop, transition: int) -> Future:
        future = Future()
        client.propose(codec.encode(transition), future, self.now + 60_000_000)
        return future

    def _ask_more(self) -> None:
        self.futures.append(self._ask(self.clients[0], 3))
        self.clients[0].turn(self.now)

    def _turn_clients(self) -> None:
        for client in self.clients:
            client.turn(self.now)

    def run(self) -> None:
        """Answer the clients, in two threads, until there is nothing to do."""
        self.schedule.state = self._state
        thread = self.thread = LoopThread(
            "test",
            run=self._run,
            end=self.errors.append,
            hand_back=self._hand_back,
            patience_s=-1.0,  # Every job takes too long.
        )
        thread.start()
        self.schedule.run()
        self.stopping = True
        assert thread.join(PATIENCE_S)
        for each in self.schedule.threads:
            each.join(PATIENCE_S)
        assert self.errors == [None]

    def _state(self) -> object:
        executed = [machine.executed for machine in self.machines.values()]
        view = self.loop.inspect()
        return executed, self.disk.written, self.replies, view.held, view.unwritten, self.schedule.is_woken

    def _run(self) -> None:
        self.schedule.point("run")
        while not self.stopping:
            self.loop.turn()
            self.loop.sleep()

    def _hand_back(self, done: Any, error: BaseException | None) -> None:
        self.schedule.point("hand_back")
        self.loop.call(None, done, error)

    def check(self) -> None:
        """Each transition was written, executed and answered once."""
        assert sorted(group for group, _ in set(self.disk.written)) == ["g0", "g0", "g1"]
        assert len(self.disk.written) == 3
        assert [machine.executed for machine in self.machines.values()] == [[1, 2, 3], [1, 2]]
        assert self.replies == {"~g0": 2, "~g1": 1}
        self._turn_clients()
        assert [future.result(0) for future in self.futures] == [3, 3, 6]


@pytest.mark.slow
def test_transition_is_applied_once_in_every_interleaving_of_two_threads_handing_over_the_loop(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "raftplug")
    monkeypatch.setattr(loop_thread, "UnfinishedTurn", Turn)
    monkeypatch.setattr("raftplug.runtime.threads.RETRY_S", math.inf)
    schedule, seen = None, set[str]()
    while schedule is None or schedule.next_choices():
        schedule = Schedule(schedule.next_choices() if schedule is not None else (), seen)
        monkeypatch.setattr("raftplug.runtime.threads.start", schedule.start)
        monkeypatch.setattr(Turn, "schedule", schedule, raising=False)
        node = Lone(schedule)
        node.run()
        node.check()
