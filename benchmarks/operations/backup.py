"""How long `raftplug backup` delays a write, on three nodes with several kv groups.

    python benchmarks/operations/backup.py [--groups N] [--backups N] [--json FILE]

Two writers make one call at a time, each in its own group.  The longest call while the command runs is compared with
the longest call while `raftplug status` runs, which has a similar startup, and pauses nothing.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import click
from raftplug_kv import KV

from raftplug import Client
from raftplug.testing import NodeProcesses

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write
from common.hosting import IDS

PATIENCE_S = 120


def longest_write_ms(stores: list[KV], *words: str) -> float:
    """Write to each store while a command runs, and return the duration of the longest write."""

    def longest_s(store: KV) -> float:
        longest = 0.0
        while command.poll() is None:
            began = time.perf_counter()
            store.put(b"key", b"value")
            longest = max(longest, time.perf_counter() - began)
            time.sleep(0.002)
        return longest

    with (
        subprocess.Popen([sys.executable, "-m", "raftplug", *words], stdout=subprocess.DEVNULL) as command,
        ThreadPoolExecutor() as pool,
    ):
        longest = max(pool.map(longest_s, stores))
    if command.returncode:
        raise click.ClickException(f"raftplug {words[0]} has failed")
    return 1e3 * longest


def measure(stack: ExitStack, directory: Path, groups: int, backups: int) -> dict[str, float]:
    names = [f"g{number}" for number in range(groups)]
    cluster = stack.enter_context(NodeProcesses("kv", (), directory=directory))
    options = ["--url", cluster.url, "--peers", ",".join(IDS), "--bootstrap", *(f"--group={name}=kv" for name in names)]
    for id in IDS:
        cluster.launch(id, "node", "--id", id, "--data-dir", str(directory / id), *options)
    cluster.wait_for(*IDS)
    stores = [KV(stack.enter_context(Client(cluster.url, name)), PATIENCE_S) for name in (names[0], names[-1])]
    for store in stores:
        store.put(b"key", b"value")
    alone, during = [], []
    for _ in range(backups):
        alone.append(longest_write_ms(stores, "status", "--url", cluster.url, "--group", names[0]))
        during.append(longest_write_ms(stores, "backup", str(directory / "file"), "--force", "--url", cluster.url))
    return {
        "median_alone_ms": statistics.median(alone),
        "median_during_ms": statistics.median(during),
        "longest_alone_ms": max(alone),
        "longest_during_ms": max(during),
    }


@click.command()
@click.option("--groups", type=click.IntRange(2), default=2, show_default=True, help="Groups in the cluster.")
@click.option("--backups", type=click.IntRange(1), default=10, show_default=True, help="Backups to take.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(groups: int, backups: int, file: Path | None) -> None:
    """Measure the longest write during each of several backups, and during another command."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        figures = measure(stack, Path(directory), groups, backups)
    click.echo(", ".join(f"{name} {value:.4g}" for name, value in figures.items()))
    write(file, figures)


if __name__ == "__main__":
    main()
