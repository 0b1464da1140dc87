"""Measures how the time and the memory of `raftplug restore --archive` grow with the number of entries.

    python benchmarks/operations/replay.py --writes 80000

One kv node overwrites 1,000 keys with values of 100 bytes, so its state keeps its size.  The command then replays none
of the writes, `--writes` of them, and ten times as many.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

KEYS = 1_000
URL = "memory://replay"


def build(root: Path, counts: list[int]) -> list[int]:
    """Make a backup and an archive.  Return the log's index after each number of writes."""
    from raftplug import Client, Node, Settings

    batch = [{"op": "put", "key": f"key-{number}", "value": "x" * 100} for number in range(KEYS)]
    settings = Settings(archive_dir=str(root / "archive"))
    node = Node(
        "n1", url=URL, peers=["n1"], groups={"kv": "kv"}, data_dir=root / "n1", bootstrap=True, settings=settings
    )
    indexes = []
    with node, Client(URL, "kv") as client:
        client.propose_many(batch)
        client.backup(root / "all.backup")
        written = 0
        for count in counts:
            while written < count:
                client.propose_many(batch)
                written += KEYS
            indexes.append(node.status()["applied"])
    return indexes


def measure(root: Path, index: int) -> str:
    """Restore up to an index, and return the cost as text."""
    command = [sys.executable, "-m", "raftplug", "restore", "all.backup", "--archive=archive", f"--before={index + 1}"]
    command += ["--id=past", "--peers=past", f"--data-dir=past-{index}"]
    began = time.monotonic()
    with subprocess.Popen(command, cwd=root, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        sys.exit("the restore failed")
    cpu_s = usage.ru_utime + usage.ru_stime
    return f"{time.monotonic() - began:.1f} s, {cpu_s:.1f} s of CPU, {usage.ru_maxrss / 1024:.0f} MiB"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--writes", type=int, default=80_000)
    writes = parser.parse_args().writes
    counts = [0, writes, 10 * writes]
    with tempfile.TemporaryDirectory() as root:
        # A child inherits its parent's peak memory, so the node must not run in this process.
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            indexes = pool.submit(build, Path(root), counts).result()
        for count, index in zip(counts, indexes, strict=True):
            print(f"{count:>12,} writes: {measure(Path(root), index)}", flush=True)


if __name__ == "__main__":
    main()
