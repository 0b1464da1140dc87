"""Level `comparison`: the pure-Python core beside the Cython core, from the rules to durable writes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from raftplug import core as cores
from raftplug.bench import parts, transports
from raftplug.bench.core import Group, entries_per_s
from raftplug.bench.record import Report, present_cores, rounds
from raftplug.bench.workload import Workload
from raftplug.errors import TransportError
from raftplug.transport.embedded_server import EmbeddedServer

SUITE: Final = "comparison"
_PAYLOAD: Final = bytes(16)


class Row(NamedTuple):
    """A figure's place on the screen.  With the unit "ms", less is better."""

    heading: str
    label: str
    unit: str


_LOG: Final = "Log replication: three nodes in one process, no disk"
_VOTES: Final = "Vote counting: five nodes"
_DURABLE: Final = "Durable writes: three node processes, each syncs its disk"
ROWS: Final = {
    "replication_single": Row(_LOG, "one entry at a time", "entries/s"),
    "replication_batch": Row(_LOG, "in batches of 1,024", "entries/s"),
    "election_votes": Row(_VOTES, "votes of an election", "tallies/s"),
    "commit_votes": Row(_VOTES, "acknowledgements of an entry", "commits/s"),
    "client_p50": Row(_DURABLE, "median latency of a client", "ms"),
    "throughput": Row(_DURABLE, "throughput, 1,024 at a time", "writes/s"),
    "class_calls": Row(_DURABLE, "the same, a Replicated class", "calls/s"),
}
_LEGEND: Final = (
    "The durable writes are what an application sees. --machine and --url",
    "measure them with your state machine and Redis; --full shows every figure.",
)
_LEGEND_OF_OWN: Final = ("The durable writes are what an application sees; --full shows every figure.",)


def stages(quick: bool) -> list[str]:
    """What `measure` does before each call of `step`."""
    return [*["durable writes"] * (_clusters(quick) * len(present_cores())), "log replication", "vote counting"]


def measure(
    report: Report,
    *,
    quick: bool,
    seconds: float | None = None,
    step: Callable[[], None],
    directory: Path | None = None,
    url: str | None = None,
    workload: Workload | None = None,
) -> None:
    """Measure every row on both cores alternately.  The arguments are those of level `e2e`.

    Args:
        url: the transport of the durable writes; None starts a server.
        workload: their state machine and transitions; None is a counter, with transitions of 16 bytes,
            and then a `Replicated` class.
    """
    warnings: list[str] = []
    with ExitStack() as stack:  # First: a wrong URL or machine is an error at once.
        if url is None:
            try:
                server = stack.enter_context(EmbeddedServer(real=True))
                url, report.machine["server"] = server.url, server.version
            except TransportError as error:
                report.skipped.append(f"durable writes: {error}")
        runs, each_s = [], seconds or (0.4 if quick else 1.0)
        for _, core in rounds(_clusters(quick), present_cores()):
            if url is not None:
                for load, value in transports.loads(url, core, directory, each_s, workload, warnings.append):
                    if load in ROWS:
                        runs.append((load, core, value / 1000 if ROWS[load].unit == "ms" else value))
                if workload is None:
                    rates = transports.class_calls(url, core, directory, seconds or 0.5)
                    runs += [("class_calls", core, rate) for rate in rates]
            step()
        _record(report, runs)
    report.warnings += warnings[-1:]
    _record(report, _replication(7 if quick else 15, seconds or 0.1))
    step()
    _record(report, _votes(7 if quick else 21))
    step()


def _clusters(quick: bool) -> int:
    return 1 if quick else 3


def _replication(count: int, seconds: float) -> Iterator[tuple[str, str, float]]:
    for name, window in (("replication_single", 1), ("replication_batch", 1024)):
        groups = {core: Group(cores.load(core)) for core in present_cores()}
        for _, core in rounds(count, list(groups)):
            yield name, core, entries_per_s(groups[core], window, _PAYLOAD, seconds)


def _votes(count: int) -> Iterator[tuple[str, str, float]]:
    for name, nanoseconds in (("election_votes", parts.vote_count_over(5)), ("commit_votes", parts.commit_over(5))):
        for _, core in rounds(count, present_cores()):
            yield name, core, 1e9 / nanoseconds(cores.load(core), _PAYLOAD)


def _record(report: Report, measured: Iterable[tuple[str, str, float]]) -> None:
    runs: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for name, core, value in measured:
        runs[name][core].append(value)
    for name, of in runs.items():
        for core, values in of.items():
            report.add(SUITE, name, values, ROWS[name].unit, core=core)
        if "cython" in of:
            above, below = ("python", "cython") if ROWS[name].unit == "ms" else ("cython", "python")
            report.add_ratio(f"{SUITE}.{name}.speedup", of[above], of[below])


def screen(report: Report) -> list[str]:
    """The lines of the comparison; none if it was not measured."""
    values = {(each.name, each.core): each.value for each in report.records if each.suite == SUITE}
    lines, heading = [f"{'':42}{'pure Python':>12}{'Cython':>12}{'speed-up':>12}"], ""
    for name, row in ROWS.items():
        if (name, "python") not in values:
            continue
        if row.heading != heading:
            lines += ["", heading := row.heading]
        python, cython, speedup = values[name, "python"], values.get((name, "cython")), "-"
        if python and cython:  # Not the median over pairs of runs, which could contradict the row.
            ratio = python / cython if row.unit == "ms" else cython / python
            speedup = f"{ratio:.{2 if ratio < 10 else 0}f}x"
        lines.append(f"  {f'{row.label}, {row.unit}':40}{_figure(python):>12}{_figure(cython):>12}{speedup:>12}")
    is_users_own = "urls" in report.machine and "load" in report.machine
    return [*lines, "", *(_LEGEND_OF_OWN if is_users_own else _LEGEND)] if values else []


def _figure(value: float | None) -> str:
    """Three significant digits."""
    if value is None:
        return "-"
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"
