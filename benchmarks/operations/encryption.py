"""Measures the put rate with an encrypting cluster key, divided by the rate with a signing key.

    python benchmarks/operations/encryption.py [--pairs N] [--turn SECONDS] [--client-key] [--json FILE]

Two clusters of three nodes run on one Redis throughout.  They take short turns under load, in a shuffled order, so that
both meet the same changes of the host.  The ratio is the median over the pairs of turns.  With --client-key, two
clients of one encrypting cluster take turns: one has the cluster key, and the other a client key.
"""

from __future__ import annotations

import random
import secrets
import statistics
import sys
import time
from collections import deque
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from raftplug import Client
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.wire.client_key import derive
from raftplug.wire.cluster_key import cluster_keys
from raftplug.wire.permissions import Permissions

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import spread, write
from common.hosting import IDS

KEYS = {"signing": secrets.token_hex(32), "encrypting": f"encrypt:{secrets.token_hex(32)}"}
WINDOWS = (256, 1)
PATIENCE_S = 60
PUTS = [{"op": "put", "key": f"key {number}", "value": secrets.token_bytes(100)} for number in range(1_000)]


def start_cluster(stack: ExitStack, url: str, kind: str) -> Client:
    key = KEYS[kind]
    cluster = stack.enter_context(NodeProcesses("kv", (), url=url, prefix=kind))
    for id in IDS:
        cluster.start(id, "--bootstrap", "--peers", ",".join(IDS), RAFTPLUG_CLUSTER_KEY=key)
    cluster.wait_for(*IDS)
    return stack.enter_context(Client(url, prefix=kind, key=key))


def puts_per_s(client: Client, window: int, seconds: float) -> float:
    in_flight: deque[Any] = deque()
    count = 0
    began = time.perf_counter()
    while time.perf_counter() < began + seconds:
        put = PUTS[count % len(PUTS)]
        count += 1
        if window == 1:
            client.propose(put, timeout=PATIENCE_S)
        else:
            in_flight.append(client.propose_async(put, timeout=PATIENCE_S))
            if len(in_flight) == window:
                in_flight.popleft().result()
    for future in in_flight:
        future.result()
    return count / (time.perf_counter() - began)


def compare(clients: dict[str, Client], window: int, pairs: int, turn_s: float) -> dict[str, Any]:
    for client in clients.values():
        puts_per_s(client, window, turn_s)  # Warms up, and awaits the first leader.
    rates: dict[str, list[float]] = {kind: [] for kind in clients}
    for _ in range(pairs):
        for kind in random.sample(list(clients), len(clients)):
            rates[kind].append(puts_per_s(clients[kind], window, turn_s))
    ratios = [second / first for first, second in zip(*rates.values(), strict=True)]
    return {**{kind: round(statistics.median(each)) for kind, each in rates.items()}, "ratio": spread(ratios)}


@click.command()
@click.option("--pairs", type=click.IntRange(1), default=81, show_default=True, help="Pairs of turns for each load.")
@click.option("--turn", type=click.FloatRange(0.01), default=0.25, show_default=True, help="Seconds of one turn.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
@click.option("--client-key", is_flag=True, help="Compare a client key with its cluster key instead.")
def main(pairs: int, turn: float, client_key: bool, file: Path | None) -> None:
    """Compare an encrypting cluster key with a signing one."""
    with ExitStack() as stack:
        url = stack.enter_context(EmbeddedServer(real=True)).url
        clients = {kind: start_cluster(stack, url, kind) for kind in (["encrypting"] if client_key else KEYS)}
        if client_key:
            key = derive(cluster_keys(KEYS["encrypting"])[0], Permissions("benchmark+default=write")).text()
            clients["client key"] = stack.enter_context(Client(url, prefix="encrypting", key=key))
        figures = {f"{window} in flight": compare(clients, window, pairs, turn) for window in WINDOWS}
    for load, found in figures.items():
        lowest, median, highest = found["ratio"]
        rates = ", ".join(f"{kind} {found[kind]:,}/s" for kind in clients)
        click.echo(f"{load}: {rates}, ratio {median} ({lowest} to {highest})")
    write(file, figures)


if __name__ == "__main__":
    main()
