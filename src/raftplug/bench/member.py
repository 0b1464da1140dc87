"""A node process of level `e2e`.  It executes tasks, lines of JSON on stdin, and prints a line of JSON for each.

It proposes in its own process, like a program with an embedded node.  At the end of stdin, also after the death of the
bench, it stops and removes its directory.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import sys
import time
from collections import deque
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from time import perf_counter
from typing import Any

from raftplug import codec
from raftplug.core import Future
from raftplug.errors import TransitionFailed
from raftplug.node.node import Node
from raftplug.state_machine import Snapshot, StateMachine

OPTIONS_VARIABLE = "BENCH_NODE_OPTIONS"
_PATIENCE_S = 10.0


class Counter(StateMachine):
    """Counts the transitions."""

    def __init__(self) -> None:
        self.value = 0

    def apply_transition(self, transition: Any) -> int:
        self.value += 1
        return self.value

    def create_snapshot(self, last_included_index: int, last_included_term: int) -> Snapshot:
        return Snapshot(last_included_index, last_included_term, self.value)

    def set_snapshot(self, snapshot: Snapshot) -> None:
        self.value = snapshot.data


def transition_of(payload_bytes: int) -> bytes:
    """A transition whose encoding has `payload_bytes` bytes, at least 3."""
    size = payload_bytes - 2
    while len(codec.encode(bytes(size))) > payload_bytes:
        size -= 1
    return bytes(size)


def _wait(future: Future) -> None:
    try:
        future.result(_PATIENCE_S)
    except TransitionFailed:  # It was written like any other.
        pass


class _Tasks:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._given: list[Any] = []

    def use(self, encoded: list[str]) -> None:
        """Propose these transitions from now on, in turn."""
        self._given = [codec.decode(bytes.fromhex(each)) for each in encoded]

    def _transitions(self, payload_bytes: int) -> Callable[[], Any]:
        return cycle(self._given or [transition_of(payload_bytes)]).__next__

    def state(self) -> dict[str, Any]:
        return {"leader": self._node.leader, "cpu_s": time.process_time()}

    def loop(self, count: int, payload_bytes: int) -> dict[str, Any]:
        """Propose one transition at a time."""
        transition, propose, elapsed = self._transitions(payload_bytes), self._node.propose, []
        for _ in range(count):
            begin = perf_counter()
            _wait(propose(transition()))
            elapsed.append(perf_counter() - begin)
        return {"elapsed": elapsed, "led": self._node.is_leader}

    def window(self, window: int, seconds: float, payload_bytes: int) -> dict[str, Any]:
        """Keep `window` transitions outstanding for `seconds`, and count the answers."""
        transition, propose = self._transitions(payload_bytes), self._node.propose
        waiting: deque[Future] = deque()
        count = 0
        begin = perf_counter()
        while (now := perf_counter()) < begin + seconds:
            for _ in range(window - len(waiting)):
                waiting.append(propose(transition(), timeout=_PATIENCE_S))
            _wait(waiting[0])
            while waiting and waiting[0].done():
                _wait(waiting.popleft())
                count += 1
        result = {"per_s": count / (now - begin), "count": count + len(waiting)}
        for future in waiting:
            _wait(future)
        return {**result, "led": self._node.is_leader}


def main() -> None:
    options = json.loads(sys.argv[1]) | json.loads(os.environ.get(OPTIONS_VARIABLE, "{}"))
    directory = Path(options["data_dir"])
    try:
        with Node(state_machine=None if "machine" in options else Counter(), bootstrap=True, **options) as node:
            tasks = _Tasks(node)
            for line in sys.stdin:
                task = json.loads(line)
                print(json.dumps(getattr(tasks, task.pop("task"))(**task)), flush=True)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
        with contextlib.suppress(OSError):
            directory.parent.rmdir()  # Fails while other nodes' directories are there.


if __name__ == "__main__":
    main()
