"""Draws a benchmark report: a panel for each row of the comparison table, then curves and bars for other levels.

python -m raftplug.bench.plot bench.json bench.svg
"""

from __future__ import annotations

import json
import math
import re
import sys
import textwrap
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from raftplug.bench import table
from raftplug.bench.record import Record, Report, caption, subject
from raftplug.errors import Unavailable

_WINDOW: Final = "transitions outstanding"
_GROWTH: Final = "µs of CPU an entry"
_WIDTH, _HEIGHT = 4.4, 2.9  # The size of one set of axes, in inches at 100 dpi.
_COLOURS: Final = {"python": "#c8553d", "pysyncobj": "#c8553d", "etcd": "#588157"}
_COLOUR: Final = "#1f5f99"  # For the compiled core, and for raftplug when compared with other systems.
_ROW_HEIGHT: Final = 1.25  # The height of a comparison panel.
_LINE_HEIGHT: Final = 0.15  # The height of a footer line.
_FOOTER_COLUMNS: Final = 140
_SOCKETS: Final = {"tcp": "over Redis", "unix": "over Redis, Unix socket"}  # Level `e2e` uses no other transport.
_DASHES: Final = ("-", "--", ":")


_Lines = dict[str, list[tuple[float, list[float]]]]
"""Maps each line's name to its points.  A point is an x value and the results of the runs at that x."""


class _Panel(NamedTuple):
    """One set of axes, and the records that it shows.

    Attributes:
        title, x, y: the title and the axis labels.
        suite, names: the benchmark level of the records, and a regular expression for their names.
        scale: a factor by which the values are multiplied.
    """

    title: str
    x: str
    y: str
    suite: str
    names: str
    scale: float = 1.0


_PANELS: Final = (
    _Panel("The core, three voters in one process", _WINDOW, "entries a second", "core", "commit"),
    _Panel("Three durable nodes", _WINDOW, "transitions a second", "e2e", r"\w+\.throughput"),
    _Panel("The core beside etcd's raft library", _WINDOW, "entries a second", "peers", r"raftplug_core|etcd_raft"),
    _Panel("Three nodes beside peers", _WINDOW, "transitions a second", "peers", r"raftplug|pysyncobj|etcd"),
    _Panel("CPU of three nodes and the server", _WINDOW, "µs a transition", "e2e", r"\w+\.cpu"),
    _Panel("Acknowledgements that commit an entry", "voters", "ns of CPU an entry", "parts", r"commit\.\d+"),
    _Panel("Length of the log", "entries in the log", _GROWTH, "growth", r"log_length\.\d+", 1e-3),
    _Panel("Voters", "voters", _GROWTH, "growth", r"voters\.\d+", 1e-3),
    _Panel("Payload", "bytes", _GROWTH, "growth", r"payload\.\d+", 1e-3),
    _Panel("Busy groups", "groups in a process, all busy", _GROWTH, "growth", r"groups\.\d+", 1e-3),
    _Panel("Idle groups", "groups in a process, one busy", _GROWTH, "growth", r"idle_groups\.\d+", 1e-3),
)


class _Bars(NamedTuple):
    """One set of axes with a bar for each core, and the records that it shows.

    Attributes:
        title, unit: the title and the x-axis label.
        suite, names: the benchmark level of the records, and a regular expression for their names.
    """

    title: str
    unit: str
    suite: str
    names: str


_BARS: Final = (
    _Bars("Transports: throughput of a counter", "writes a second", "transports", r".+\.throughput"),
    _Bars("Transports: latency of a counter", "µs; less is better", "transports", r".+\.client_p50"),
)


def check_installed() -> None:
    """Raise Unavailable if matplotlib is not installed."""
    if find_spec("matplotlib") is None:
        raise Unavailable("plotting needs matplotlib: pip install 'matplotlib>=3.8'")


def draw(report: Report, file: Path, *, full: bool = True) -> None:
    """Write an SVG file with the panels for which the report has results, two per row.

    If `full` is false, only the comparison is drawn.

    Raises:
        Unavailable: matplotlib is not installed.
    """
    check_installed()
    import matplotlib
    from matplotlib.figure import Figure

    results = table.results(report.records)
    others = report.records if full else []
    shown = [(panel, lines) for panel in _PANELS if (lines := _lines(panel, others))]
    charts = [(bars, records) for bars in _BARS if (records := _matching(bars, others))]
    table_rows = math.ceil(len(results) / 2)
    heights = [_ROW_HEIGHT] * table_rows + [_HEIGHT] * math.ceil((len(charts) + len(shown)) / 2) or [_HEIGHT]
    footer = [*table.explanation(results), caption(report.machine), *subject(report.machine)]
    for warning in report.warnings:  # The picture may be shared without the command's output.
        footer += textwrap.wrap(f"Warning: {warning}", _FOOTER_COLUMNS)
    style = {"font.size": 9, "svg.fonttype": "path", "svg.hashsalt": "raftplug", "legend.fontsize": 8}
    with matplotlib.rc_context(style):  # A fixed hash salt makes the same results produce identical files.
        figure = Figure((2 * _WIDTH, sum(heights) + _LINE_HEIGHT * (len(footer) + 1)), dpi=100, layout="constrained")
        grid = figure.add_gridspec(len(heights), 2, height_ratios=heights, hspace=0.1)
        for number, result in enumerate(results):
            _draw_result(figure.add_subplot(grid[number]), result)
        for number, (bars, records) in enumerate(charts, 2 * table_rows):
            _draw_bars(figure.add_subplot(grid[number]), bars, records)
        for number, (panel, lines) in enumerate(shown, 2 * table_rows + len(charts)):
            _draw_panel(figure.add_subplot(grid[number]), panel, lines)
        figure.supxlabel("\n".join(footer).replace("$", r"\$"), fontsize=7.5, color="#666666")
        figure.savefig(file, format="svg", metadata={"Date": None})


def _draw_result(axes: Any, result: table.Result) -> None:
    """Draw one row of the comparison table on its own scale: a bar for each core, and the speed-up."""
    row = result.row
    for name, record in (("pure Python", result.python), ("Cython", result.cython)):
        if record is not None:
            bar = axes.barh(name, record.value, 0.75, color=_COLOURS.get(str(record.core), _COLOUR))
            axes.bar_label(bar, [f"{table.figure(record)} {row.unit}"], padding=3, fontsize=8)
    axes.set(xlim=(0, 1.5 * axes.get_xlim()[1]), ylim=(1.6, -0.6), xticks=[])  # With room for the labels.
    axes.tick_params(length=0)
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    label = row.label.replace("the same,", "throughput of")  # A panel has no row above it for "the same" to refer to.
    axes.set_title(f"{row.heading.partition(':')[0]}: {label}", loc="left", fontweight="bold", fontsize=9, pad=16)
    notes = ["speed-up {}, spread {}".format(*result.speedup())] if result.cython else []
    if row.unit == "ms":
        notes.append("shorter is better")
    axes.annotate("; ".join(notes), (0, 1), (0, 4), xycoords="axes fraction", textcoords="offset points")


def _draw_bars(axes: Any, bars: _Bars, records: Sequence[Record]) -> None:
    """Draw a group of bars for each measurement, with one bar for each core."""
    names = list(dict.fromkeys(record.name for record in records))
    cores = list(dict.fromkeys(str(record.core) for record in records))
    height = 0.7 / len(cores)
    for position, core in enumerate(cores):
        own = [record for record in records if record.core == core]
        offset = (position - (len(cores) - 1) / 2) * height
        drawn = axes.barh(
            [names.index(record.name) + offset for record in own],
            [record.value for record in own],
            height,
            xerr=[
                [record.value - min(record.runs) for record in own],
                [max(record.runs) - record.value for record in own],
            ],
            color=_COLOURS.get(core, _COLOUR),
            ecolor="#999999",
            label=core,
        )
        axes.bar_label(drawn, [_short(float(f"{record.value:.3g}")) for record in own], padding=3, fontsize=8)
    labels = [name.rpartition(".")[0] for name in names]
    axes.set_yticks(range(len(names)), [textwrap.fill(label, 16) for label in labels], fontsize=8)
    axes.set_ylim(len(names) - 0.4, -0.9)  # From top to bottom, with room for the legend.
    axes.set_xlim(0, 1.25 * max(max(record.runs) for record in records))
    axes.set(xlabel=bars.unit, xticks=[])
    axes.set_title(bars.title, loc="left", fontweight="bold", fontsize=9.5)
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    axes.legend(frameon=False, loc="upper right", ncols=len(cores))


def _matching(panel: _Panel | _Bars, records: Sequence[Record]) -> list[Record]:
    return [record for record in records if record.suite == panel.suite and re.fullmatch(panel.names, record.name)]


def _draw_panel(axes: Any, panel: _Panel, lines: _Lines) -> None:
    drawn: dict[str, int] = {}
    for name, points in lines.items():
        family = re.split(r"\W|_", name)[0]
        colour, dash = _COLOURS.get(family, _COLOUR), _DASHES[drawn.get(family, 0) % len(_DASHES)]
        drawn[family] = drawn.get(family, 0) + 1
        xs, runs = [x for x, _ in points], [[run * panel.scale for run in runs] for _, runs in points]
        axes.vlines(xs, list(map(min, runs)), list(map(max, runs)), color=colour, linewidth=4, alpha=0.3)
        axes.plot(xs, list(map(median, runs)), color=colour, linestyle=dash, marker="o", markersize=3, label=name)
    axes.set(xscale="log", yscale="log", xlabel=panel.x, ylabel=panel.y)
    axes.set_title(panel.title, loc="left", fontweight="bold", fontsize=9.5)
    ticks = sorted({x for points in lines.values() for x, _ in points})
    axes.set_xticks(ticks, [_short(tick) for tick in ticks])
    values = [run * panel.scale for points in lines.values() for _, runs in points for run in runs]
    low = math.floor(math.log10(min(values)))
    powers = range(low, max(low + 1, math.ceil(math.log10(max(values)) - 1e-9)) + 1)
    axes.set_ylim(10.0 ** powers[0], 10.0 ** powers[-1])
    axes.set_yticks([10.0**power for power in powers], [_short(10.0**power) for power in powers])
    axes.minorticks_off()
    axes.grid(axis="y", color="#dddddd", linewidth=0.7)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, handlelength=2.2, labelspacing=0.3)


def _lines(panel: _Panel, records: Sequence[Record]) -> _Lines:
    """Return the lines of a panel.  x is the number at the end of a record's name, or else the record's window."""
    lines: _Lines = {}
    for record in _matching(panel, records):
        last = record.name.rpartition(".")[2]
        x = float(last) if last.isdigit() else float(record.window or 1)
        lines.setdefault(_line(record), []).append((x, record.runs))
    return lines


def _line(record: Record) -> str:
    if record.suite == "peers":
        return record.name.replace("_", " ")
    more = {"e2e": _SOCKETS.get(record.name.partition(".")[0], ""), "growth": ""}.get(
        record.suite, f"{record.payload_bytes} B"
    )
    return f"{record.core} {more}".strip()


def _short(value: float) -> str:
    """Format a number for a label: 1024 as "1,024", and 1e6 as "1 M"."""
    if value >= 1e6:
        return f"{value / 1e6:.3g} M"
    return f"{value:,.0f}" if value >= 100 else f"{value:g}"


def main(source: str, target: str) -> None:
    """Draw what `raftplug bench --json` or `benchmarks/commits/growth.py --json` wrote."""
    data = json.loads(Path(source).read_text())
    records = [Record(**record) for record in data["records"]]
    draw(Report(records, warnings=data.get("warnings", []), machine=data["machine"]), Path(target))


if __name__ == "__main__":
    main(*sys.argv[1:])
