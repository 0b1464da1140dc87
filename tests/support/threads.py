"""A minimal event loop on a `LoopThread`, and context managers that record or prevent thread starts."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from raftplug.node.loop_thread import LoopThread

PATIENCE_S = 30.0


class Loop:
    """A loop that iterates until it is stopped.  Each iteration passes one of `jobs` to `LoopThread.execute`."""

    def __init__(
        self, end: Callable[[BaseException | None], None] = lambda error: None, patience_s: float = 0.01
    ) -> None:
        self.turns = 0
        self.inside = 0
        self.together = 0
        self.calls: list[tuple[Any, Any]] = []
        self.jobs: list[tuple[Any, Any]] = []
        self.stopping = False
        self.each_turn: Callable[[], None] = lambda: None
        self.turned = threading.Condition()
        self.thread = LoopThread(
            "test",
            run=self.run,
            end=end,
            hand_back=lambda done, error: self.calls.append((done, error)),
            patience_s=patience_s,
        )

    def run(self) -> None:
        while not self.stopping:
            self.each_turn()
            with self.turned:
                self.turns += 1
                self.inside += 1
                self.together = max(self.together, self.inside)
                self.turned.notify_all()
            while self.calls:
                done, error = self.calls.pop(0)
                done(error)
            job = self.jobs.pop(0) if self.jobs else None
            with self.turned:
                self.inside -= 1
                self.turned.wait(0.001)
            if job is not None:
                self.thread.execute(*job)

    def more_turns(self, count: int) -> None:
        with self.turned:
            until = self.turns + count
            has_turned = self.turned.wait_for(lambda: self.turns >= until, PATIENCE_S)
            assert has_turned, f"timed out after {PATIENCE_S:g} s waiting for iteration {until}; it is at {self.turns}"


def assert_(condition: bool) -> None:
    assert condition


@contextmanager
def threads_started(also_by=()):
    """Yield the names of the threads started by this thread or by `also_by`.  Nodes may start others at any time."""
    original, starters, names = threading.Thread.start, {threading.current_thread(), *also_by}, []

    def start(thread):
        if threading.current_thread() in starters:
            names.append(thread.name)
        original(thread)

    with patch.object(threading.Thread, "start", start):
        yield names


@contextmanager
def no_threads(most: int | None = None) -> Iterator[list[str]]:
    """Let raftplug start no thread, or only `most` more.  Yield the names of the threads that it tries to start."""
    original, wanted, started = threading.Thread.start, list[str](), list[str]()

    def start(thread: threading.Thread) -> None:
        if thread.name.startswith(("raftplug", "test")):
            wanted.append(thread.name)
            if most is None or len(started) >= most:
                raise RuntimeError("can't start new thread")
            started.append(thread.name)
        original(thread)

    threading.Thread.start = start  # type: ignore[method-assign]
    try:
        yield wanted
    finally:
        threading.Thread.start = original  # type: ignore[method-assign]
