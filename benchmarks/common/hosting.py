"""Node processes that host the classes of a script here, orders to client processes, and the CPU time of servers."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import redis

from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

IDS = ("n1", "n2", "n3")


def plugin_path(directory: Path, module: str) -> str:
    """Register a module of benchmarks/ as a plugin in a directory.  Returns: the PYTHONPATH that finds it."""
    (info := directory / f"{module}-1.dist-info").mkdir(exist_ok=True)
    (info / "METADATA").write_text(f"Name: {module}\nVersion: 1\n")
    (info / "entry_points.txt").write_text(f"[raftplug]\n{module} = {module}\n")
    return os.pathsep.join(filter(None, (str(directory), str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH"))))


def three_nodes(stack: ExitStack, module: str, machine: str, **environment: str) -> NodeProcesses:
    """A cluster with a leader, which ends with the stack.  Its nodes get the variables in `environment`."""
    server = stack.enter_context(EmbeddedServer(real=True))
    cluster = stack.enter_context(NodeProcesses(machine, (), url=server.url))
    path = plugin_path(cluster.directory, module)
    for id in IDS:
        cluster.start(id, "--bootstrap", "--peers", ",".join(IDS), PYTHONPATH=path, **environment)
    cluster.wait_for(*IDS)
    cluster.client.members(60)
    return cluster


def ask(clients: list[Any], order: dict[str, Any], meanwhile: Callable[[], None] = lambda: None) -> list[float]:
    """Have client processes execute an order.  Returns: their latencies in seconds, sorted."""
    for each in clients:
        print(json.dumps(order), file=each.stdin, flush=True)
    meanwhile()
    return sorted(took for each in clients for took in json.loads(each.stdout.readline()))


def pids_of(cluster: NodeProcesses) -> list[int]:
    """Return the process ids of the Redis server and the nodes."""
    with redis.Redis.from_url(cluster.url) as server:
        return [int(server.info("server")["process_id"]), *(each.process.pid for each in cluster.nodes.values())]


def cpu_s(pids: Collection[int]) -> float:
    """The CPU time so far of these processes and their children, running or ended."""
    total = 0.0
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            pid, fields = int(folder.name), (folder / "stat").read_text().rpartition(")")[2].split()
            if pid in pids or int(fields[1]) in pids:
                total += time.clock_gettime(~pid << 3 | 2)  # As by clock_getcpuclockid: finer than the file's ticks.
                total += (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
    return total
