"""Benchmark level `e2e`: three node processes, each syncing its own data directory, and a real Redis server.

Each round starts a new cluster.  Within a round, closed-loop runs (one proposal at a time) alternate with runs of the
floor (the minimum cost of a durable commit), so that both runs of a pair see the same conditions.
"""

from __future__ import annotations

import tempfile
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from time import perf_counter, process_time
from typing import Final

from raftplug.base.constants import ENTRY_HEADER_BYTES
from raftplug.bench.floor import DISKS, Floor
from raftplug.bench.member import transition_of
from raftplug.bench.members import Members
from raftplug.bench.record import Report, present_cores
from raftplug.bench.settings import bench_settings
from raftplug.bench.workload import GROUP
from raftplug.client.client import Client
from raftplug.transport.embedded_server import EmbeddedServer

WINDOWS: Final = (64, 1024, 10_000)
_PAYLOAD: Final = 16
_ENTRY: Final = ENTRY_HEADER_BYTES + _PAYLOAD  # The size of a transition in the log, on the wire and on disk.
_WARM_UP: Final = 50

Runs = dict[tuple[str, str, int], list[float]]
"""The runs by name, unit and window."""


def steps(*, quick: bool) -> int:
    """The number of times that `measure` calls `step`."""
    return sum(rounds for _, _, rounds in _variants(quick))


def measure(
    report: Report,
    *,
    quick: bool,
    seconds: float | None = None,
    step: Callable[[], None],
    directory: Path | None = None,
) -> None:
    """Measure clusters alternately over TCP and a Unix socket, and on both cores.  The ratios use the faster core.

    Args:
        report: receives the records and the ratio e2e.w1.p50_over_floor.
        quick: TCP only, and fewer runs.
        seconds: the duration of one run.
        step: called after each round.
        directory: where to create the data directories; if None, the system's temporary directory.

    Raises:
        TransportError: no real server is installed.
        Unavailable: a cluster did not start, or a node process ended.
    """
    found: dict[tuple[str, str], Runs] = {}
    with EmbeddedServer(real=True) as server:
        report.machine["server"] = server.version
        variants = _variants(quick)
        for _ in range(max(rounds for _, _, rounds in variants)):
            for core, transport, _ in variants:
                url = server.url if transport == "tcp" else server.unix_url
                runs = found.setdefault((core, transport), defaultdict(list))
                # Each cluster gets its own directory.  If this process is killed, the last node to exit removes it.
                with tempfile.TemporaryDirectory(
                    prefix="raftplug-bench-", dir=directory, ignore_cleanup_errors=True
                ) as made:
                    _round(url, Path(made), core, runs, quick, seconds)
                step()
    merged: dict[tuple[str, str | None, str, int], list[float]] = defaultdict(list)
    for (core, transport), runs in found.items():
        for (name, unit, window), values in runs.items():
            own = None if name.startswith("floor") else core  # The floor is the same for both cores.
            merged[f"{transport}.{name}", own, unit, window] += values
    for (name, own, unit, window), values in merged.items():
        report.add("e2e", name, values, unit, core=own, payload_bytes=_PAYLOAD, window=window)
    best = found[_variants(quick)[0][:2]]
    loop = best["loop_p50", "us", 1]
    report.add_ratio("e2e.w1.p50_over_floor", loop, best["floor_sqlite_p50", "us", 1])
    report.add_ratio("e2e.w1.p50_over_fdatasync_floor", loop, best["floor_fdatasync_p50", "us", 1])
    report.add_ratio("e2e.w1.client_p50_over_floor", best["client_p50", "us", 1], best["floor_sqlite_p50", "us", 1])


def _variants(quick: bool) -> list[tuple[str, str, int]]:
    """Return the core, transport and number of rounds of each variant.  The ratios use the first variant."""
    best, *others = reversed(present_cores())
    if quick:
        return [(core, "tcp", 1) for core in (best, *others)]
    return [(best, "tcp", 3), (best, "unix", 3), *[(core, "tcp", 3) for core in others]]


def _round(url: str, directory: Path, core: str, runs: Runs, quick: bool, seconds: float | None) -> None:
    """Measure one new cluster: first pairs of floor and closed-loop runs, then the window sizes in rotation."""
    loop_s, window_s = (0.25, 0.5) if quick else (0.7, 2.0)
    with Members(url, directory, core) as members, ExitStack() as stack:
        client = stack.enter_context(Client(redis=url, group=GROUP, prefix=members.prefix, settings=bench_settings()))
        floors = {disk: stack.enter_context(Floor(url, directory / disk, disk, _ENTRY)) for disk in DISKS}
        _loops(members, floors, client, runs, 9, seconds or loop_s)
        for _ in range(3):
            for window in WINDOWS:
                before = members.cpu_s()
                answer = members.lead("window", window=window, seconds=seconds or window_s, payload_bytes=_PAYLOAD)
                runs["throughput", "entries/s", window].append(answer["per_s"])
                runs["cpu", "CPU s/M", window].append((members.cpu_s() - before) / answer["count"] * 1e6)
            _bulk(client, runs, 5_000 if quick else 50_000)


def _bulk(client: Client, runs: Runs, count: int) -> None:
    """Measure a client's throughput and CPU time, with one call per transition and with one `propose_many` call."""
    transitions = [transition_of(_PAYLOAD)] * count
    ways: dict[str, Callable[[], object]] = {
        "client_each": lambda: [future.result() for future in [client.propose_async(each) for each in transitions]],
        "client_many": lambda: client.propose_many(transitions),
    }
    for name, propose in ways.items():
        begin, cpu_s = perf_counter(), process_time()
        propose()
        runs[name, "entries/s", count].append(count / (perf_counter() - begin))
        runs[f"{name}_cpu", "CPU s/M", count].append((process_time() - cpu_s) / count * 1e6)


def _loops(members: Members, floors: dict[str, Floor], client: Client, runs: Runs, pairs: int, each_s: float) -> None:
    """Measure the latency of each floor, the leader and the client in rotation.  The first pass is a warm-up."""
    transition = transition_of(_PAYLOAD)

    def ask() -> float:
        begin = perf_counter()
        client.propose(transition)
        return perf_counter() - begin

    count = _WARM_UP
    for number in range(pairs + 1):
        elapsed = {f"floor_{disk}": [floor.exchange() for _ in range(count)] for disk, floor in floors.items()}
        before = members.cpu_s()
        answer = members.lead("loop", count=count, payload_bytes=_PAYLOAD)
        cpu_s = (members.cpu_s() - before) / count
        elapsed["loop"] = answer["elapsed"]
        elapsed["client"] = [ask() for _ in range(count)]
        if number == 0:
            count = max(20, int(each_s / (sum(elapsed["loop"]) / count)))
            continue
        runs["cpu", "CPU s/M", 1].append(cpu_s * 1e6)
        for name, times in elapsed.items():
            for share in (50, 99):
                runs[f"{name}_p{share}", "us", 1].append(_percentile(times, share) * 1e6)


def _percentile(values: Sequence[float], share: int) -> float:
    """The smallest value that `share` percent of the values do not exceed."""
    return sorted(values)[max(0, -(-len(values) * share // 100) - 1)]
