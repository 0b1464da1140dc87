"""Many groups on three nodes: the time for their elections, and their cost while they are quiesced.

Three processes over one embedded Valkey carry all groups, which bootstrap at the same time.

    python benchmarks/operations/groups.py --groups 1000 --groups 10000 --json FILE

It prints, for each number of groups, the figure of the worst node:

    loaded_s        from the start of the processes until the last node has bootstrapped and loaded its groups
    elected_s       the same until every node knows a leader of every group
    elections       repeated elections: the sum over all groups of the term minus one
    frames          sent by all nodes until then
    election_cpu_s  CPU of the node until then
    quiet_s         from the start until every group was quiesced on every node
    quiet_cpu       fraction of one CPU that a node uses with all groups quiesced
    group_kb        memory of a quiesced group on one node: resident set, less that of a node with one group

With --replace it prints instead the seconds from the start of a node on a new directory until it votes in all groups:

    lost_volume_s   n3 is killed, and returns with auto_join
    auto_join_s     n4 starts with auto_join
    replace_s       n4 starts with join, and `raftplug members replace n1 n4` runs to its end
"""

from __future__ import annotations

import contextlib
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import click

from raftplug.bench.member import Counter
from raftplug.bench.members import Processes
from raftplug.bench.record import machine
from raftplug.node.node import Node
from raftplug.transport.embedded_server import EmbeddedServer

IDS = ("n1", "n2", "n3")
PATIENCE_S = 600.0
WAYS = {"lost_volume_s": ("n3", "auto_join"), "auto_join_s": ("n4", "auto_join"), "replace_s": ("n4", "join")}


@click.command()
@click.option("--groups", "counts", type=click.IntRange(2), multiple=True, default=(1000,), show_default=True)
@click.option("--core", default="cython", show_default=True)
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
@click.option("--replace", is_flag=True, help="Compare `members replace` with an automatic join.")
def main(counts: tuple[int, ...], core: str, file: Path | None, replace: bool) -> None:
    """Measure what many groups cost."""
    report: dict[str, Any] = {"machine": machine(), "core": core, "groups": []}
    alone = 0 if replace else measure(1, core)["rss_kb"]
    for count in counts:
        if replace:
            figures: dict[str, Any] = {
                "groups": count,
                **{name: admit(count, core, *way) for name, way in WAYS.items()},
            }
        else:
            figures = measure(count, core)
            figures["group_kb"] = round((figures.pop("rss_kb") - alone) / (count - 1), 2)
        report["groups"].append(figures)
        click.echo(json.dumps(figures))
    if file is not None:
        file.write_text(json.dumps(report, indent=2) + "\n")


def measure(count: int, core: str, idle_s: float = 15.0) -> dict[str, Any]:
    """The figures of three nodes that carry `count` groups."""
    directory = Path(tempfile.mkdtemp(prefix="raftplug-groups-"))
    try:
        with EmbeddedServer(real=True) as server:
            at = time.monotonic()
            options = {"redis": server.url, "directory": str(directory), "groups": count, "at": at}
            commands = {id: [sys.executable, __file__, "child", json.dumps({**options, "id": id})] for id in IDS}
            with Members(commands, {"RAFTPLUG_CORE": core}) as members:
                return members.measure(count, at, idle_s)
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def admit(count: int, core: str, id: str, start: str) -> float:
    """The seconds until a node votes in all groups: by itself with "auto_join", in the place of n1 with "join"."""
    with tempfile.TemporaryDirectory(prefix="raftplug-groups-") as directory, EmbeddedServer(real=True) as server:
        options, environment = {"redis": server.url, "directory": directory, "groups": count}, {"RAFTPLUG_CORE": core}

        def command(id: str, start: str = "bootstrap") -> list[str]:
            return [sys.executable, __file__, "child", json.dumps({**options, "id": id, "start": start})]

        with Members({id: command(id) for id in IDS}, environment) as members:
            members._until(lambda told: told["quiesced"] == count, 0.5)
            if id in IDS:
                members._processes[id].kill()
                members._processes[id].wait()
                shutil.rmtree(Path(directory) / id)
            began = time.monotonic()
            with Members({id: command(id, start)}, environment) as new:
                if start == "join":
                    program = [sys.executable, "-m", "raftplug"]
                    replace = [*program, "members", "replace", "n1", id, "--redis", server.url]
                    subprocess.run(replace, env={**os.environ, **environment}, stdout=subprocess.DEVNULL, check=True)
                new._until(lambda told: told["voting"] == count, 0.2)
                return round(time.monotonic() - began, 2)


class Members(Processes):
    """Three nodes of many groups."""

    def _wait_for_leader(self) -> str:
        return ""  # Each group has a separate leader.

    def measure(self, count: int, started: float, idle_s: float) -> dict[str, Any]:
        """Measure from the start until some time after all groups are quiesced."""
        loaded = max(told["loaded_at"] for told in self._all()) - started
        told = self._until(lambda told: told["known"] == count, 0.2)
        figures = {
            "groups": count,
            "loaded_s": round(loaded, 2),
            "elected_s": round(time.monotonic() - started, 2),
            "elections": max(each["terms"] for each in told) - count,
            "frames": sum(each["frames"] for each in told),
            "election_cpu_s": round(max(each["cpu_s"] for each in told), 2),
            "led_by_each": [each["led"] for each in told],
        }
        before = self._until(lambda told: told["quiesced"] == count, 0.5)
        figures["quiet_s"] = round(time.monotonic() - started, 2)
        figures["elections_until_quiet"] = max(each["terms"] for each in before) - count
        before, begin = self._all(), time.monotonic()
        time.sleep(idle_s)
        after, elapsed = self._all(), time.monotonic() - begin
        parts = [(b["cpu_s"] - a["cpu_s"]) / elapsed for a, b in zip(before, after, strict=True)]
        figures["quiet_cpu"] = round(max(parts), 4)
        frames = sum(each["frames"] for each in after) - sum(each["frames"] for each in before)
        figures["quiet_frames_per_s"] = round(frames / elapsed, 1)
        figures["still_quiet"] = min(each["quiesced"] for each in after)
        figures["rss_kb"] = max(each["rss_kb"] for each in after)
        return figures

    def _all(self) -> list[dict[str, Any]]:
        return [self.tell(id, "state") for id in self.ids]

    def _until(self, fits: Any, pause_s: float) -> list[dict[str, Any]]:
        deadline = time.monotonic() + PATIENCE_S
        while True:
            told = self._all()
            if all(fits(each) for each in told):
                return told
            if time.monotonic() > deadline:
                raise click.ClickException(f"not within {PATIENCE_S:.0f} s: {told}")
            time.sleep(pause_s)


def child(options: dict[str, Any]) -> None:
    """One node, which prints its state for each line on stdin."""
    names = [f"group{number:05}" for number in range(options["groups"])]
    start = options.get("start", "bootstrap")
    node = Node(
        options["id"],
        peers=IDS,
        url=options["redis"],
        data_dir=Path(options["directory"]) / options["id"],
        groups={name: Counter() for name in names},
        bootstrap=start == "bootstrap",
        join=start == "join",
        auto_join=start == "auto_join",
    )
    with node:
        loaded_at, loop = time.monotonic(), node._loop
        assert loop is not None
        for line in sys.stdin:
            assert json.loads(line)["task"] == "state"
            rafts = [driver.raft for driver in loop.drivers.values()]
            told = {
                "loaded_at": loaded_at,
                "known": sum(raft.leader is not None for raft in rafts),
                "led": sum(raft.leader == node.id for raft in rafts),
                "quiesced": sum(raft.quiesced for raft in rafts),
                "voting": sum(
                    node.id in raft.configuration.voters
                    and raft.configuration.directory_ids.get(node.id) == raft.directory_id
                    for raft in rafts
                ),
                "terms": sum(raft.term for raft in rafts),
                "frames": loop._sender.sequence,
                "cpu_s": time.process_time(),
                "rss_kb": rss_kb(),
            }
            print(json.dumps(told), flush=True)


def rss_kb() -> float:
    """Return the current resident set size of this process."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * resource.getpagesize() / 1024


if __name__ == "__main__":
    if sys.argv[1:2] == ["child"]:
        with contextlib.suppress(KeyboardInterrupt):
            child(json.loads(sys.argv[2]))
        os._exit(0)
    main()
