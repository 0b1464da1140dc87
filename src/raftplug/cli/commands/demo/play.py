"""The demo's script: put the nodes under load, kill the leader and then the server, and verify the history."""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Iterator
from typing import Any, Final

import click

from raftplug import system
from raftplug.cli import options, output
from raftplug.cli.commands.demo.screen import Screen
from raftplug.cli.commands.demo.stage import NODES, RECOVER_S, Stage
from raftplug.cli.commands.demo.web import open_page, page_urls
from raftplug.cli.commands.demo.workload import History, Verdict
from raftplug.errors import InvalidArgument

_MIN_DURATION_S: Final = 5.0
_UNDER_WAY: Final = {24: 0.125, 256: 0.25}
"""The load phases: the number of concurrent operations, and the fraction of the run time at which the phase ends."""
_DARK_S: Final = 0.5  # Delay between killing the server and restarting it.


@click.command("demo")
@click.option(
    "--redis",
    "--url",
    "redis",
    metavar="URL",
    multiple=True,
    help="Use this Redis server, under a unique key prefix, and do not kill it. Default: start a temporary server.",
)
@click.option(
    "--servers",
    type=click.IntRange(1, 3),
    default=1,
    show_default=True,
    help="Number of independent temporary servers. With two, killing one causes no pause.",
)
@click.option(
    "--seconds",
    type=options.SECONDS,
    metavar="DURATION",
    default=20.0,
    show_default=True,
    help="Duration of the load, in seconds or with a unit (2m).",
)
@click.option(
    "--core",
    type=click.Choice(["cython", "python"]),
    help="Implementation of the Raft core in the nodes. Environment: RAFTPLUG_CORE.",
)
@click.option("--web", is_flag=True, help="Also serve the status page. Requires raftplug-http.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object, as the last line of stdout.")
def command(redis: tuple[str, ...], servers: int, seconds: float, core: str | None, web: bool, as_json: bool) -> None:
    """Demonstrate failover of a replicated key-value store.

    Three node processes, each with its own data directory, replicate the kv plugin through a temporary Valkey or Redis
    server. Clients run YCSB-A (50% reads, 50% updates, Zipfian keys, 1 KB values) while first the leader and then the
    server are killed with SIGKILL and restarted. Finally, every acknowledged write is verified on every node.

    The exit code is 0 only if no write was lost or duplicated, no read was stale, and all replicas are equal. The demo
    takes a few seconds longer than the load, and removes its processes, keys and files.

    \b
    Examples:
      raftplug demo
      raftplug demo --servers 2
      raftplug demo --seconds 60 --core python --json
      raftplug demo --seconds 120 --web
    """
    system.require_posix()
    if seconds < _MIN_DURATION_S:
        raise InvalidArgument(
            f"--seconds must be from {_MIN_DURATION_S:.0f} to 86400: the demo needs time to kill and restart processes"
        )
    if redis and servers > 1:
        raise InvalidArgument("--servers starts temporary servers: to use several of your own, repeat --redis")
    stage = Stage(redis, core, Screen(to_stderr=as_json), page_urls(NODES) if web else {}, servers)
    with _signals_end(stage):
        try:
            result, in_words = _play(stage, seconds)
        except click.exceptions.Exit:
            stage.say("interrupted; stopping the processes and removing their files")
            raise
        finally:
            stage.close()
    good = result["replicas_equal"] and not result["lost"] + result["duplicated"] + result["stale_reads"]
    if as_json:
        output.emit_json(result)
    else:
        for line in in_words.splitlines():
            output.say(line)
    if not good:
        raise click.exceptions.Exit(1)


def _play(stage: Stage, seconds: float) -> tuple[dict[str, Any], str]:
    """Run the demo.  Return the result as the object that --json prints, and as text."""
    stage.open()
    if stage.pages:
        page = next(url for node, url in stage.pages.items() if node != stage.leader())  # The leader will be killed.
        stage.say(f"the page of the cluster: {page}")
        open_page(page)
    load = stage.begin_load()
    history, keys = load.history, load.keys
    stage.say(f"writing {len(keys.names):,} keys with 1 KB values")
    for written in load.insert():
        stage.wait(written.done, RECOVER_S, "a key was not written")
    stage.say("starting the YCSB-A workload: 50% reads, 50% updates")
    begun = time.monotonic()

    def until(share: float, rest_s: float = 0.0) -> None:
        """Wait until the fraction `share` of the run time has passed, but at least `rest_s` seconds."""
        end = max(begun + share * seconds, time.monotonic() + rest_s)
        stage.pause(end - time.monotonic())

    rates = {}
    for workers, share in _UNDER_WAY.items():
        load.grow(workers)
        marks: list[int] = []
        load.recent_ms(marks)
        since, done = time.monotonic(), load.done()
        until(share)
        rate = (load.done() - done) / (time.monotonic() - since)
        p50, p99 = load.recent_ms(marks)
        rates[workers] = {"per_s": round(rate, 1), "p50_ms": _rounded(p50), "p99_ms": _rounded(p99)}
        stage.say(f"{workers} concurrent operations: {rate:,.0f} per second, p50 {_rounded(p50)} ms")
    leader = stage.leader()
    stage.say(f"killing the leader, {leader}, with SIGKILL")
    origin = time.monotonic()
    stage.kill(leader)
    recovery = history.recovery(origin)
    stage.wait(recovery.done.is_set, RECOVER_S, "no write was acknowledged after the leader had been killed")
    failover_ms = recovery.seconds * 1000.0
    stage.say(f"failover: writes resumed {failover_ms:,.0f} ms after the kill")
    if stage.server_name.startswith("fakeredis"):
        stage.say("failover took an election timeout: unlike Redis, fakeredis does not report closed connections")
    until(0.5, 0.05 * seconds)
    outage = _kill_server(stage, history)
    until(0.7, 0.05 * seconds)
    stage.say(f"restarting {leader} with its existing data directory")
    stage.run(leader)
    until(1.0)
    load.stop()
    stage.wait(lambda: load.join(0.0), 40.0, "the demo's reads and writes did not finish")
    stage.say("load finished; verifying every acknowledged write on all nodes")
    states = stage.states(load)
    verdict = history.judge(states)
    p50, p99 = load.latencies_ms()
    result = {
        "nodes": len(NODES),
        "core": stage.core_in_use(),
        "server": stage.server_name,
        "embedded": stage.server is not None,
        "acknowledged": history.acknowledged,
        "lost": verdict.lost,
        "duplicated": verdict.duplicated,
        "reads": history.reads,
        "stale_reads": history.stale_reads,
        "leader_kills": 1,
        "server_kills": int(stage.server is not None),
        "failover_ms": [round(failover_ms, 1)],
        "under_way": rates,
        "throughput_per_s": round(load.done() / load.seconds(), 1),
        "latency_ms": {"p50": _rounded(p50), "p99": _rounded(p99)},
        "replicas_equal": verdict.equal,
        **outage,
    }
    return result, _in_words(result, history, verdict, len(states[NODES[0]]))


def _kill_server(stage: Stage, history: History) -> dict[str, float]:
    """Kill a server, if the demo started it, and restart it if it was the only one.  Return extra result fields."""
    if stage.server is None:
        return {}
    is_last = stage.servers == 1
    stage.say(f"killing {'the Redis server' if is_last else 'one Redis server'} ({stage.server_name}) with SIGKILL")
    origin = time.monotonic()
    stage.server.kill()
    if is_last:
        stage.pause(_DARK_S)
        stage.server.start()
    recovery = history.recovery(origin)
    stage.say("restarted the server at the same address, with no data" if is_last else "leaving that server down")
    stage.wait(recovery.done.is_set, RECOVER_S, "no write was acknowledged after the server had been killed")
    how = "the nodes reconnected automatically: writes resumed" if is_last else "a new write was acknowledged"
    stage.say(f"{how} {recovery.seconds * 1000.0:,.0f} ms after the kill")
    return {} if is_last else {"server_loss_ms": round(recovery.seconds * 1000.0, 1)}


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 2)


def _in_words(result: dict[str, Any], history: History, verdict: Verdict, keys: int) -> str:
    """The result as text."""
    equal = "hold exactly the same" if verdict.equal else "DIFFER in their"
    latency = result["latency_ms"]
    server = (
        "The server was also killed, and restarted with no data."
        if result["server_kills"]
        else "Your server was not killed."
    )
    if "server_loss_ms" in result:
        server = f"One server was killed and left down: the next write took {result['server_loss_ms']:,.0f} ms."
    lines = [
        "",
        f"{result['acknowledged']:,} writes acknowledged, {result['lost']:,} lost, {result['duplicated']:,} executed "
        f"twice; {result['reads']:,} reads, {result['stale_reads']:,} stale; "
        f"the {result['nodes']} nodes {equal} {keys:,} keys.",
        f"The leader was killed: writes resumed after {result['failover_ms'][0]:,.0f} ms. {server}",
        f"{result['throughput_per_s']:,.0f} operations per second, outages included, on the {result['core']} core over "
        f"{result['server']}; p50 {latency['p50']} ms, p99 {latency['p99']} ms.",
    ]
    if history.unknown or history.refused:
        lines.append(
            f"{history.unknown:,} writes ended with an unknown outcome and {history.refused:,} were refused: "
            "unknown writes may have been applied, but refused writes must not be."
        )
    return "\n".join(lines)


@contextlib.contextmanager
def _signals_end(stage: Stage) -> Iterator[None]:
    """Within the block, a signal aborts the stage's current wait, or its next one.

    The handler only sets a flag.  An exception raised from it could be lost in a destructor, or caught by a plugin.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = {number: signal.signal(number, lambda number, _: stage.end(number)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
