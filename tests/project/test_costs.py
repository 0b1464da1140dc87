"""Limits the cost of a commit in counts that host noise cannot affect: bytecodes, system calls and Redis commands.

Lower the limits when a change reduces the counts.  A change that raises them needs a justification.
"""

from __future__ import annotations

import importlib.util
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

import pytest
import redis

from raftplug import core
from raftplug.transport.embedded_server import EmbeddedServer
from support import servers

valkey_server = servers.valkey_server
COMMITS = 100
SYSTEM_CALLS = {"fdatasync", "getrusage", "poll", "pwrite", "recv", "recv_into", "send", "thread_time_ns"}
LIMITS = {
    ("leader", 0): (500, 3, 8.5),
    ("followers", 0): (680, 5, 8.5),
    ("leader", 1): (1150, 5, 17),
    ("followers", 1): (1700, 9, 17),
}
"""Per write, by role and `strict_outcomes`: the bytecodes, the system calls that Python makes, and the Redis commands.

Both followers count together.  The commands are those of all nodes.  With `strict_outcomes`, a write takes two commits.
"""


def benchmark(name: str) -> ModuleType:
    """Import a script in benchmarks/ as a module."""
    folder = Path(__file__).parents[2] / "benchmarks"
    spec = importlib.util.spec_from_file_location(name, folder / f"{name}.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.path.insert(0, str(folder))
    try:
        spec.loader.exec_module(module)
    finally:
        sys.path.remove(str(folder))
    return module


@pytest.mark.slow
@pytest.mark.server
@pytest.mark.parametrize(("role", "strict_outcomes"), LIMITS)
@pytest.mark.every_commit
def test_commit_stays_within_its_budget_of_bytecodes_system_calls_and_redis_commands(
    role: str, strict_outcomes: int, valkey_server: EmbeddedServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if core.name != "cython":
        pytest.skip("the rules are compiled where it matters")
    bytecodes, calls = 0, Counter[str]()
    begun = False

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal bytecodes
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        bytecodes += event == "opcode"
        return trace

    def profile(_: FrameType, event: str, called: Any) -> None:
        if event == "c_call" and called.__name__ in SYSTEM_CALLS:
            calls[called.__name__] += 1

    @contextmanager
    def measured(part: str) -> Iterator[None]:
        if begun and part == role:
            sys.settrace(trace)
            sys.setprofile(profile)
        try:
            yield
        finally:
            sys.setprofile(None)
            sys.settrace(None)

    instructions = benchmark("commits/instructions")
    instructions.postpone_periodic_work(monkeypatch.setattr)
    trio = instructions.Trio(valkey_server.url, tmp_path, measured, strict_outcomes=strict_outcomes)
    for _ in range(20):
        trio.commit(1)
    begun, before = True, commands(valkey_server)
    for _ in range(COMMITS):
        trio.commit(1)
    most_bytecodes, most_calls, most_commands = LIMITS[role, strict_outcomes]
    assert bytecodes / COMMITS <= most_bytecodes
    assert calls.total() / COMMITS <= most_calls, calls
    assert (commands(valkey_server) - before) / COMMITS <= most_commands


def commands(server: EmbeddedServer) -> int:
    """Return the number of XADD and XREAD commands since the server started."""
    with redis.Redis.from_url(server.url) as client:
        found = client.info("commandstats")
    return sum(found.get(f"cmdstat_{name}", {"calls": 0})["calls"] for name in ("xadd", "xread"))
