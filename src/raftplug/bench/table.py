"""The result table of benchmark level `comparison`: the rows and speed-ups for both the terminal and the plot."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import quantiles
from typing import Final, NamedTuple

from raftplug.bench.record import Record, Report

SUITE: Final = "comparison"


class Row(NamedTuple):
    """The heading, label and unit of a table row.  If the unit is "ms", lower is better."""

    heading: str
    label: str
    unit: str


_LOG: Final = "Log replication: three nodes in one process, no disk"
_VOTES: Final = "Vote counting: five nodes"
_DURABLE: Final = "Durable writes: three node processes, each syncs its disk"
ROWS: Final = {
    "replication_single": Row(_LOG, "one entry at a time", "entries/s"),
    "replication_batch": Row(_LOG, "in batches of 1,024", "entries/s"),
    "elections": Row(_VOTES, "votes for a candidate", "elections/s"),
    "commit_votes": Row(_VOTES, "acks of an entry", "commits/s"),
    "client_p50": Row(_DURABLE, "median latency of a client", "ms"),
    "throughput": Row(_DURABLE, "throughput, 1,024 at a time", "writes/s"),
    "class_calls": Row(_DURABLE, "the same, a Replicated class", "calls/s"),
    "trivial_throughput": Row(_DURABLE, "the same, a trivial machine", "writes/s"),
}
_SPREAD: Final = "The spread covers the middle 50% of the speed-ups in paired, alternating runs."
_WHY_THEY_DIFFER: Final = (
    "Only raftplug is compiled: your state machine is equally fast on both cores,",
    "so the more work it does, the lower its speed-up compared with the trivial one.",
)
_LEGEND: Final = (
    "Durable writes show what an application can expect. Use --machine and --url to",
    "measure them with your state machine and Redis; --full shows every figure.",
)
_LEGEND_OF_OWN: Final = ("Durable writes show what an application can expect; --full shows every figure.",)


class Result(NamedTuple):
    """A table row with its measurements.  `cython` is None if that core is not installed."""

    row: Row
    python: Record
    cython: Record | None

    def speedup(self) -> tuple[str, str]:
        """Return the speed-up and its spread, as strings.

        The speed-up is the ratio of the two values shown in the row, because the median ratio of paired runs could
        contradict them.  The spread is the smallest range that contains the speed-up and the quartiles of those ratios.
        """
        if self.cython is None:
            return "-", "-"
        above, below = (self.python, self.cython) if self.row.unit == "ms" else (self.cython, self.python)
        ratio = above.value / below.value
        pairs = [over / under for over, under in zip(above.runs, below.runs, strict=True)]
        covered = [ratio, *quantiles(pairs, method="inclusive")]
        decimals = 2 if max(covered) < 9.995 else 1 if ratio < 10 else 0  # At most four characters each.
        return f"{ratio:.{decimals}f}x", f"{min(covered):.{decimals}f}-{max(covered):.{decimals}f}"


def results(records: Sequence[Record]) -> list[Result]:
    """The rows that were measured, in the table's order."""
    found = {(each.name, each.core): each for each in records if each.suite == SUITE}
    measured = [name for name in ROWS if (name, "python") in found]
    return [Result(ROWS[name], found[name, "python"], found.get((name, "cython"))) for name in measured]


def explanation(rows: Sequence[Result]) -> list[str]:
    """The lines that say how to read the speed-ups, if there are any."""
    compared = [result.cython.name for result in rows if result.cython]
    if "trivial_throughput" in compared:
        return [*_WHY_THEY_DIFFER, _SPREAD]
    return [_SPREAD] if compared else []


def screen(report: Report) -> list[str]:
    """Return the comparison table as lines for the terminal, or an empty list if it was not measured."""
    rows = results(report.records)
    if not rows:
        return []
    lines = [f"{'pure Python':>49}{'Cython':>11}{'speed-up':>9}{'spread':>11}"]
    heading = ""
    for result in rows:
        if result.row.heading != heading:
            heading = result.row.heading
            lines += ["", heading]
        label = f"{result.row.label}, {result.row.unit}"
        speedup, spread = result.speedup()
        lines.append(f"  {label:37} {figure(result.python):>9} {figure(result.cython):>10} {speedup:>8} {spread:>10}")
    legend = _LEGEND_OF_OWN if "load" in report.machine else _LEGEND
    return [*lines, "", *explanation(rows), *legend]


def figure(record: Record | None) -> str:
    """Format a record's value with three significant digits."""
    if record is None:
        return "-"
    rounded = float(f"{record.value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"
