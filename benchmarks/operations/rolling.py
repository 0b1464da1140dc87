"""A rolling restart under load: three nodes are stopped by SIGTERM and started again, one after another.

The nodes are `raftplug node` processes with synced directories over one embedded Valkey.  Meanwhile some threads write
through one `raftplug.Client`, one transition at a time each.

    python benchmarks/operations/rolling.py --rounds 10 --json FILE

It prints, over all restarts:

    restarts          their number
    gap_ms            the longest time without an acknowledged write, from a SIGTERM until the node is back: median,
                      99th percentile and largest
    slowest_ms        the same for the slowest single write
    writes_per_s      acknowledged writes, restarts included
    errors            writes that failed at the client
    terms             the increase of the term: one for each leader that handed over

With `--records N` the state machine is a `Replicated` class with N records, and only /readyz paces the restarts.  Each
round rolls out an edit that changes every write's outcome, the same code again, `strict_outcomes` off, and its
reset:

    edit_ms, same_ms      the longest time without an acknowledged write, in each rollout and the second after it
    same_us, vouched_us   the median latency of a lone write afterwards
    copies                how often a replica copied a state

With `--records N --migrate`, each round rolls out a version whose `migrate` converts every record to another unit:

    slowest_ms            the longest wait of a write in each rollout
    last_restart_ms       the time from the last node's SIGTERM until it is ready
"""

from __future__ import annotations

import contextlib
import itertools
import json
import shutil
import signal
import socket
import statistics
import tempfile
import threading
import time
import timeit
import urllib.request
from collections import defaultdict
from pathlib import Path
from typing import Any

import click
from raftplug_kv.demo.load import percentile
from rich.console import Console
from rich.progress import Progress

from raftplug import Client
from raftplug.bench.record import machine
from raftplug.errors import RaftplugError
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

IDS = ("n1", "n2", "n3")
PATIENCE_S = 60.0
LEDGER = """
import raftplug

class Ledger(raftplug.Replicated):
    def __init__(self):
        self.accounts = {}

    @raftplug.replicated
    def fill(self, count):
        self.accounts = {f"a{n}": {"owner": f"o{n}", "balance": n, "tags": ["new"]} for n in range(count)}

    @raftplug.replicated
    def deposit(self, name):
        self.accounts[name]["balance"] += %d
        return self.accounts[name]["balance"]
%s
@raftplug.hookimpl
def raftplug_state_machines():
    return {"ledger": Ledger}
"""
MIGRATE = """
    version = %d

    def migrate(self, old_version):
        for account in self.accounts.values():
            account["balance"] = account["balance"] // old_version * (old_version + 1)
"""
DEPOSIT = ["deposit", "a0"]


class Load:
    """Writer threads, which record when each write started and when it was acknowledged."""

    def __init__(self, client: Client, writers: int, transition: object = None) -> None:
        self.writes: list[tuple[float, float]] = []
        self.errors: list[str] = []
        self._client, self._transition = client, transition
        self._going = True
        self._threads = [threading.Thread(target=self._write, args=(number,)) for number in range(writers)]
        for thread in self._threads:
            thread.start()

    def _write(self, writer: int) -> None:
        while self._going:
            began = time.monotonic()
            transition = self._transition or {"op": "put", "key": f"writer{writer}", "value": began}
            try:
                self._client.propose(transition, timeout=PATIENCE_S)
            except RaftplugError as error:
                self.errors.append(f"{type(error).__name__}: {error}")
                continue
            self.writes.append((began, time.monotonic()))

    def end(self) -> None:
        self._going = False
        for thread in self._threads:
            thread.join()

    def longest_ms(self, since: float, until: float) -> tuple[float, float]:
        """The longest gap between two acknowledgements in that time, and the slowest write."""
        met = [(began, ended) for began, ended in self.writes if ended >= since and began <= until]
        times = sorted([since, *(ended for _, ended in met)])
        gap = max(later - earlier for earlier, later in itertools.pairwise(times))
        return 1000 * gap, 1000 * max(ended - began for began, ended in met)


def wait_for(client: Client, id: str | None = None) -> int:
    """Wait until there is a leader, and until node `id` reports its lag.

    Returns: the term.
    """
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        with contextlib.suppress(RaftplugError):
            status = client.status()
            lags = {row["id"]: row["lag"] for row in status["nodes"] if row["role"] is not None}
            if status["leader"] is not None and (id is None or lags.get(id) is not None):
                return int(status["term"])
        time.sleep(0.05)
    raise click.ClickException(f"{id or 'a leader'} is not there within {PATIENCE_S:.0f} s")


def spread(values: list[float]) -> dict[str, float]:
    """Median, 99th percentile (of fewer than 100 values the largest), and the largest; there must be one."""
    p99 = percentile(sorted(values), 99)
    assert p99 is not None
    return {"median": round(statistics.median(values), 1), "p99": round(p99, 1), "largest": round(max(values), 1)}


def measure(rounds: int, writers: int, directory: Path) -> dict[str, Any]:
    """The figures of `rounds` rolling restarts."""
    restarts: list[tuple[float, float]] = []
    with EmbeddedServer(real=True) as server, NodeProcesses("kv", IDS, url=server.url, directory=directory) as cluster:
        client = cluster.client
        term = wait_for(client)
        load = Load(client, writers)
        try:
            time.sleep(2)
            began = time.monotonic()
            with Progress(console=Console(stderr=True), transient=True) as progress:
                for id in progress.track(list(IDS) * rounds, description="restarts"):
                    since = time.monotonic()
                    if code := cluster.nodes[id].end(signal.SIGTERM):
                        raise click.ClickException(f"{id} ended with {code}")
                    cluster.start(id)
                    wait_for(client, id)
                    restarts.append((since, time.monotonic()))
                    time.sleep(0.5)
            elapsed = time.monotonic() - began
            terms = wait_for(client) - term
        finally:
            load.end()
    longest = [load.longest_ms(*restart) for restart in restarts]
    return {
        "restarts": len(restarts),
        "writers": writers,
        "gap_ms": spread([gap for gap, _ in longest]),
        "slowest_ms": spread([slowest for _, slowest in longest]),
        "writes_per_s": round(sum(began <= end for _, end in load.writes) / elapsed),
        "errors": load.errors,
        "terms": terms,
    }


def start_ledger(cluster: NodeProcesses, id: str, amount: int, is_strict: bool = True, migrates: bool = False) -> str:
    """Start a node whose deposits add that amount, and return its URL.  If it `migrates`, that is also its version."""
    site = cluster.directory / f"site-{amount}"
    if not (info := site / "ledger-1.dist-info").exists():
        info.mkdir(parents=True)
        (info / "METADATA").write_text("Name: ledger\nVersion: 1\n")
        (info / "entry_points.txt").write_text("[raftplug]\nledger = ledger\n")
        (site / "ledger.py").write_text(LEDGER % (amount, MIGRATE % amount if migrates else ""))
    with socket.create_server(("127.0.0.1", 0)) as free:
        url = f"http://127.0.0.1:{free.getsockname()[1]}"
    options = "--bootstrap", "--peers", ",".join(IDS), "--serve", f"{url}?insecure=yes"
    cluster.start(id, *options, PYTHONPATH=str(site), RAFTPLUG_STRICT_OUTCOMES=str(int(is_strict)))
    return url


def wait_until_ready(cluster: NodeProcesses, url: str) -> None:
    deadline = time.monotonic() + PATIENCE_S
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError), direct.open(f"{url}/readyz", timeout=PATIENCE_S):
            return
        time.sleep(0.1)
    logs = "\n".join(cluster.log(id)[-600:] for id in IDS)
    raise click.ClickException(f"{url} is not ready within {PATIENCE_S:.0f} s:\n{logs}")


def edits(rounds: int, writers: int, directory: Path, records: int) -> dict[str, Any]:
    """The figures of `rounds` rolling edits."""
    found: dict[str, list[Any]] = defaultdict(list)
    with EmbeddedServer(real=True) as server, NodeProcesses("ledger", (), url=server.url, directory=directory) as nodes:
        for url in [start_ledger(nodes, id, 1) for id in IDS]:
            wait_until_ready(nodes, url)
        nodes.client.propose(["fill", records], PATIENCE_S)
        for amount, kind in itertools.product(range(2, rounds + 2), ("edit", "same", "vouched", "reset")):
            since, load = time.monotonic(), Load(nodes.client, writers, DEPOSIT)
            try:
                for id in IDS:
                    if code := nodes.nodes[id].end(signal.SIGTERM):
                        raise click.ClickException(f"{id} ended with {code}")
                    wait_until_ready(nodes, start_ledger(nodes, id, amount, kind != "vouched"))
                time.sleep(1)
            finally:
                load.end()
            found[f"{kind}_ms"].append(load.longest_ms(since, time.monotonic())[0])
            found["errors"] += load.errors
            lone = timeit.repeat(lambda: nodes.client.propose(DEPOSIT, PATIENCE_S), number=1, repeat=200)
            found[f"{kind}_us"].append(1e6 * statistics.median(lone))
        return {**found, "copies": sum(nodes.log(id).count("has copied the state") for id in IDS)}


def migrations(rounds: int, writers: int, directory: Path, records: int) -> dict[str, Any]:
    """The figures of `rounds` rollouts of a `migrate`.  Each deposit must be converted exactly once."""
    found: dict[str, list[Any]] = defaultdict(list)
    deposits = 0
    with EmbeddedServer(real=True) as server, NodeProcesses("ledger", (), url=server.url, directory=directory) as nodes:
        for url in [start_ledger(nodes, id, 1) for id in IDS]:
            wait_until_ready(nodes, url)
        nodes.client.propose(["fill", records], PATIENCE_S)
        for version in range(2, rounds + 2):
            since = time.monotonic()
            load = Load(nodes.client, writers, DEPOSIT)
            try:
                for id in IDS:
                    stopped_at = time.monotonic()
                    if code := nodes.nodes[id].end(signal.SIGTERM):
                        raise click.ClickException(f"{id} ended with {code}")
                    wait_until_ready(nodes, start_ledger(nodes, id, version, migrates=True))
                found["last_restart_ms"].append(round(1000 * (time.monotonic() - stopped_at)))
                time.sleep(1)
            finally:
                load.end()
            found["slowest_ms"].append(round(load.longest_ms(since, time.monotonic())[1]))
            found["errors"] += load.errors
            balance = nodes.client.propose(DEPOSIT, PATIENCE_S)
            deposits += len(load.writes) + 1
            if balance != deposits * version:
                raise click.ClickException(f"{deposits} deposits of {version} give {balance}; errors: {load.errors}")
    return {**found, "writes": deposits}


@click.command()
@click.option("--rounds", type=click.IntRange(1), default=10, show_default=True, help="Each node so many times.")
@click.option("--writers", type=click.IntRange(1), default=4, show_default=True)
@click.option("--records", type=click.IntRange(1), help="Edit a Replicated class with so many records.")
@click.option("--migrate", is_flag=True, help="Roll out versions of that class with a migrate.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(rounds: int, writers: int, records: int | None, migrate: bool, file: Path | None) -> None:
    """Measure what a rolling restart costs."""
    directory = Path(tempfile.mkdtemp(prefix="raftplug-rolling-"))
    try:
        if migrate:
            figures = migrations(rounds, writers, directory, records or 1)
        elif records:
            figures = edits(rounds, writers, directory, records)
        else:
            figures = measure(rounds, writers, directory)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    click.echo(json.dumps(figures))
    if file is not None:
        file.write_text(json.dumps({"machine": machine(), "rolling": figures}, indent=2) + "\n")


if __name__ == "__main__":
    main()
