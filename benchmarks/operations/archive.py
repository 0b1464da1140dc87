"""Measures the put rate and the nodes' CPU time per put with `archive_dir`, divided by those without it.

    python benchmarks/operations/archive.py [--pairs N] [--turn SECONDS] [--json FILE]

Two clusters of three nodes run on one Redis throughout, and take short turns under load, in a shuffled order.  The
archive shares the nodes' disk.  The ratios are those of the totals, since a median would hide the turns that have a
snapshot or write a file of the archive.  CPU time also counts what a cluster does between its turns.  Linux only.
"""

from __future__ import annotations

import os
import random
import secrets
import statistics
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import click

from raftplug import Client
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write
from common.hosting import IDS

from operations.encryption import WINDOWS, puts_per_s


class Side(NamedTuple):
    client: Client
    pids: list[int]

    def cpu_s(self) -> float:
        rows = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in self.pids)
        return sum(int(row[11]) + int(row[12]) for row in rows) / os.sysconf("SC_CLK_TCK")  # User and system time.


def start_cluster(stack: ExitStack, url: str, prefix: str, archive_dir: str) -> Side:
    key = secrets.token_hex(32)
    variables = {"RAFTPLUG_CLUSTER_KEY": key, "RAFTPLUG_ARCHIVE_DIR": archive_dir}
    cluster = stack.enter_context(NodeProcesses("kv", (), url=url, prefix=prefix))
    for id in IDS:
        cluster.start(id, "--bootstrap", "--peers", ",".join(IDS), **variables)
    cluster.wait_for(*IDS)
    pids = [node.process.pid for node in cluster.nodes.values()]
    return Side(stack.enter_context(Client(url, prefix=prefix, key=key)), pids)


def compare(sides: dict[str, Side], window: int, pairs: int, turn_s: float) -> dict[str, Any]:
    for side in sides.values():
        puts_per_s(side.client, window, turn_s)  # Warms up, and awaits the first leader.
    began = {name: side.cpu_s() for name, side in sides.items()}
    rates: dict[str, list[float]] = {name: [] for name in sides}
    for _ in range(pairs):
        for name in random.sample(list(sides), len(sides)):
            rates[name].append(puts_per_s(sides[name].client, window, turn_s))
    mean = {name: statistics.mean(each) for name, each in rates.items()}
    cost = {name: (side.cpu_s() - began[name]) / mean[name] for name, side in sides.items()}
    differences = [on - off for on, off in zip(rates["on"], rates["off"], strict=True)]
    return {
        **{name: round(rate) for name, rate in mean.items()},
        "ratio": round(mean["on"] / mean["off"], 3),
        "standard_error": round(statistics.stdev(differences) / pairs**0.5 / mean["off"], 3),
        "cpu_ratio": round(cost["on"] / cost["off"], 3),
    }


@click.command()
@click.option("--pairs", type=click.IntRange(2), default=200, show_default=True, help="Pairs of turns for each load.")
@click.option("--turn", type=click.FloatRange(0.01), default=0.125, show_default=True, help="Seconds of one turn.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(pairs: int, turn: float, file: Path | None) -> None:
    """Compare a cluster that archives with one that does not."""
    with ExitStack() as stack:
        url = stack.enter_context(EmbeddedServer(real=True)).url
        archive = stack.enter_context(tempfile.TemporaryDirectory())
        sides = {"off": start_cluster(stack, url, "off", "off"), "on": start_cluster(stack, url, "on", archive)}
        figures = {f"{window} in flight": compare(sides, window, pairs, turn) for window in WINDOWS}
        archived_mb = sum(path.stat().st_size for path in Path(archive).rglob("*.log")) / 1e6
    for load, found in figures.items():
        rates = f"off {found['off']:,}/s, on {found['on']:,}/s, ratio {found['ratio']} ± {found['standard_error']}"
        click.echo(f"{load}: {rates}; ratio of CPU time per put {found['cpu_ratio']}")
    click.echo(f"archived {archived_mb:.0f} MB")
    write(file, figures)


if __name__ == "__main__":
    main()
