"""Counts the system calls per commit, by process.  Noise on the host hardly affects this figure.

    python benchmarks/commits/calls.py [--unix] [--json FILE]

Three node processes commit one transition after the other, over an embedded server.  perf counts the system calls of
each process, which does not slow it down: under strace a commit takes ten times as long, and timers come between.

    leader, followers, server    system calls of one commit; followers is the sum of both
    switches                     how often a process gave up the CPU, in all of them

Needs perf (Debian: linux-perf) and the right to trace.
"""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import click
import redis

from raftplug.bench.members import Members
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write

WARM_UP, COMMITS = 200, 1000
NAMES = (
    *("futex", "poll", "epoll_wait", "sendto", "recvfrom", "read", "write", "writev"),
    *("pwrite64", "fdatasync", "getrusage", "clock_gettime", "newfstat"),
)


class Counter:
    """perf, attached to a process and its threads."""

    def __init__(self, pid: int, file: Path) -> None:
        self._file = file
        events = [f"syscalls:sys_enter_{name}" for name in NAMES] + ["raw_syscalls:sys_enter", "sched:sched_switch"]
        command = ["perf", "stat", "-x,", "-o", str(file), "-e", ",".join(events), "-p", str(pid)]
        self._process = subprocess.Popen(command)

    def end(self) -> dict[str, int]:
        """How often each event happened; "sys_enter" has all system calls."""
        self._process.send_signal(signal.SIGINT)
        self._process.wait()
        rows = re.findall(r"^(\d+),[^,]*,\w+:(\w+),", self._file.read_text(), re.MULTILINE)
        return {name.removeprefix("sys_enter_"): int(count) for count, name in rows}


@click.command()
@click.option("--unix", is_flag=True, help="Reach the server by a unix socket, not by TCP.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Write the figures there.")
def main(unix: bool, file: Path | None) -> None:
    """Count the system calls of a commit."""
    figures: dict[str, float] = {}
    with EmbeddedServer(real=True) as server, tempfile.TemporaryDirectory() as name:
        url = server.unix_url if unix else server.url
        directory = Path(name) / "nodes"
        directory.mkdir()
        with Members(url, directory, "cython") as members, redis.Redis.from_url(url) as client:
            members.lead("loop", count=WARM_UP, payload_bytes=16)
            pids = {"server": int(client.info("server")["process_id"]), **members.pids()}
            counters = {role: Counter(pid, Path(name) / role) for role, pid in pids.items()}
            time.sleep(1.0)  # perf attaches.
            began = time.monotonic()
            members.lead("loop", count=COMMITS, payload_bytes=16)
            took = time.monotonic() - began
            counts = {role: counter.end() for role, counter in counters.items()}
    for role, found in counts.items():
        place = role if role == "server" else "leader" if role == members.leader else "followers"
        figures[place] = figures.get(place, 0) + found["sys_enter"] / COMMITS
        figures["switches"] = figures.get("switches", 0) + found["sched_switch"] / COMMITS
        common = sorted(((count / COMMITS, name) for name, count in found.items()), reverse=True)
        click.echo(f"{role:8} {', '.join(f'{name} {count:.2f}' for count, name in common if count > 0.1)}")
    figures["all"] = sum(count for place, count in figures.items() if place != "switches")
    figures = {role: round(count, 1) for role, count in figures.items()}
    click.echo(f"{figures}, {took / COMMITS * 1000:.2f} ms a commit")
    write(file, figures)


if __name__ == "__main__":
    main()
