"""Tests for whether a real node runs its state machine in the event loop or in a dedicated thread."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import raftplug
from raftplug import core
from raftplug.replica.apply import pace
from raftplug.transport.embedded_server import EmbeddedServer
from support import servers
from support.waiting import wait_until

valkey_server = servers.valkey_server
PATIENCE_S = 60.0


class Counter(raftplug.StateMachine):
    def __init__(self) -> None:
        self.value = 0

    def apply_transition(self, transition: Any) -> int:
        if transition == "compute":
            began = time.thread_time()
            while time.thread_time() - began < 0.02:
                pass
        elif transition == "wait":
            time.sleep(0.2)
        self.value += 1
        return self.value


@contextmanager
def busy_host() -> Iterator[None]:
    """Keep the CPUs busy with more processes than there are cores, and with two threads of this process."""
    stopping = threading.Event()

    def compute() -> None:
        while not stopping.is_set():
            sum(range(1_000))

    others = [
        subprocess.Popen([sys.executable, "-c", "while True: pass"], stdin=subprocess.DEVNULL)
        for _ in range(2 * (os.cpu_count() or 1))
    ]
    threads = [threading.Thread(target=compute) for _ in range(2)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stopping.set()
        for thread in threads:
            thread.join()
        for other in others:
            other.kill()
            other.wait()


@pytest.fixture
def node(valkey_server: EmbeddedServer, tmp_path: Path) -> Iterator[raftplug.Node]:
    options: Any = {"redis": valkey_server.url, "data_dir": tmp_path / "n1", "state_machine": Counter()}
    with raftplug.Node("n1", peers=["n1"], bootstrap=True, **options) as node:
        node.propose(1, timeout=PATIENCE_S).result()
        yield node


@pytest.mark.slow
def test_fast_machine_is_not_judged_slow_on_a_busy_host(node: raftplug.Node) -> None:
    slow = node.subscribe("slow_apply")
    with busy_host():
        until = time.monotonic() + 8
        while time.monotonic() < until:
            node.propose(1, timeout=PATIENCE_S).result()
        assert node.status()["apply"] == "loop"
    assert slow.get(0) is None


@pytest.mark.slow
@pytest.mark.parametrize("how", ["compute", "wait"])
def test_slow_machine_moves_to_a_thread_and_returns_to_the_loop_when_fast_again(
    node: raftplug.Node, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.modules[core.Pace.__module__], "BACK_US", 1_000_000)
    for _ in range(2):
        node.propose(how, timeout=PATIENCE_S).result()
        wait_until(lambda: node.status()["apply"] == "thread", "it has a thread of its own")
        wait_until(
            lambda: node.propose(1).result(PATIENCE_S) and node.status()["apply"] == "loop", "it is back in the loop"
        )
    named = [each.name for each in threading.enumerate() if each.name.startswith("raftplug-apply")]
    assert named == ["raftplug-apply-n1-default"], "one thread, however often"


def test_used_by_thread_reports_cpu_time_and_wait_count_separately() -> None:
    used = pace.used_by_thread(lambda: 7)
    cpu, waits, held_up_us, _ = used(True)
    assert held_up_us >= 7
    began = time.monotonic()
    while time.thread_time() < cpu / 1e6 + 0.05 and time.monotonic() - began < PATIENCE_S:
        pass
    computed, *_ = used(True)
    assert 45_000 < computed - cpu < 80_000
    time.sleep(0.05)
    slept, later, *_ = used(True)
    assert slept - computed < 20_000 and later > waits


@pytest.mark.parametrize(("waits", "slack_us"), [(0, 30_000), (1, 0)])
def test_time_spent_descheduled_temporarily_raises_the_time_limit_of_later_machine_jobs(
    core: Any, waits: int, slack_us: int
) -> None:
    now, used = [1], [0, 0, 0, 0]
    measured = core.Pace(lambda: now[0], 50_000, lambda _: tuple(used))
    measured.begin()
    now[0], used[0], used[1] = now[0] + 31_000, 1_000, waits
    measured.end()
    assert measured.slack_us == slack_us
    for _ in range(200):
        measured.begin()
        measured.end()
    assert measured.slack_us == 0
    now[0] += 10**6
    measured.begin(1)
    assert measured.slack_us == 50_000
