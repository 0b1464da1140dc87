"""Two independent Redis servers beside one: throughput, and the slowest write when one is lost.

python benchmarks/redundancy.py --json FILE
"""

from __future__ import annotations

import contextlib
import json
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from pathlib import Path

import click
from figures import write
from rolling import IDS, Load, wait_for

from raftplug import Client, Future
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

WINDOWS = (1, 32, 256)


@contextlib.contextmanager
def cluster(count: int) -> Iterator[tuple[Client, EmbeddedServer]]:
    """Three node processes on `count` servers.  Yields a client and the first server."""
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(EmbeddedServer(real=True)) for _ in range(count)]
        more = [f"--url={each.url}" for each in servers[1:]]
        stack.enter_context(NodeProcesses("kv", IDS, url=servers[0].url, options=lambda id: more))
        client = stack.enter_context(Client([each.url for each in servers]))
        for id in IDS:
            wait_for(client, id)
        yield client, servers[0]


def puts_per_s(client: Client, window: int, seconds: float) -> float:
    began, count, pending = time.monotonic(), 0, deque[Future]()
    while time.monotonic() < began + seconds:
        count += 1
        pending.append(client.propose_async({"op": "put", "key": f"k{count % 1000}", "value": bytes(1000)}))
        if len(pending) == window:
            pending.popleft().result()
    for future in pending:
        future.result()
    return count / (time.monotonic() - began)


def lose(client: Client, fail: Callable[[], object], repair: Callable[[], object], seconds: float) -> list[float]:
    """The slowest write in ms, elections and errors, during an outage and the server's return."""
    term, load, since = wait_for(client), Load(client, 4), time.monotonic()
    try:
        for action, share in ((fail, 5), (repair, 2)):  # Long enough for connections to time out.
            action()
            time.sleep(share * seconds)
    finally:
        load.end()
    return [round(load.longest_ms(since, time.monotonic())[1]), wait_for(client) - term, len(load.errors)]


@click.command()
@click.option("--rounds", default=5, show_default=True)
@click.option("--seconds", default=1.0, show_default=True, help="Of each throughput run.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(rounds: int, seconds: float, file: Path | None) -> None:
    """Measure what a second Redis costs, and what losing one costs."""
    rates: dict[int, tuple[list[int], list[int]]] = defaultdict(lambda: ([], []))
    with cluster(1) as (one, _), cluster(2) as (two, server):
        faults = {"killed": (server.kill, server.start), "frozen": (server.pause, server.resume)}
        for window in WINDOWS * rounds:
            for runs, client in zip(rates[window], (one, two), strict=True):
                runs.append(round(puts_per_s(client, window, seconds)))
        figures = {"rates": rates, "lost": {name: lose(two, *actions, seconds) for name, actions in faults.items()}}
    click.echo(json.dumps(figures))
    write(file, figures)


if __name__ == "__main__":
    main()
