"""raftplug-grpc beside etcd, in turns, under the loads of etcd_calls.go on the leader of three nodes.

CPU time is that of the process that answers, and of the whole cluster.  It needs Go and the source of etcd's client:
apt-get install golang-go golang-etcd-server-dev.
"""

from __future__ import annotations

import subprocess
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import click
import grpc
from aetcd import rpc
from figures import write
from gateway import processes, start_ours
from peers import _built, start_etcd

LOADS = ("put", "put_deadline", "range", "range_deadline", "renewal", "event")


def leader(urls: list[str]) -> str:
    for address in (url.partition("//")[2] for url in urls):
        with grpc.insecure_channel(address) as channel:
            rpc.KVStub(channel).Range(rpc.RangeRequest(key=b"a"), wait_for_ready=True, timeout=60)
            status = rpc.MaintenanceStub(channel).Status(rpc.StatusRequest())
            if status.leader == status.header.member_id:
                return address
    raise click.ClickException("the leader changed during the start")


def run(program: str, address: str, load: str, seconds: float, pids: set[int]) -> dict[str, float]:
    command = [program, f"-endpoint={address}", f"-load={load}", f"-for={seconds}s"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        assert client.stdout is not None
        assert client.stdin is not None
        if client.stdout.readline() != "ready\n":
            raise click.ClickException(f"the load {load} has failed")
        before, began = processes(), time.monotonic()
        print(file=client.stdin, flush=True)
        count, lost = map(int, client.stdout.readline().split())
        took, after = time.monotonic() - began, processes()
    used = [(after[pid] - before[pid]) / count * 1e6 for pid in pids]
    return {"per_s": count / took, "server_us": max(used), "cluster_us": sum(used), "lost": lost}


def measure(runs: int, seconds: float, loads: tuple[str, ...], program: str | None) -> dict[str, list[float]]:
    figures = defaultdict(list)
    with ExitStack() as stack:
        made = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        program = program or _built("etcd_calls", made)
        ours, our_pids = start_ours(stack, made, "etcd"), set(processes())
        theirs = start_etcd(stack, made)
        servers = {"raftplug": (leader(ours), our_pids), "etcd": (leader(theirs), processes().keys() - our_pids)}
        turns = [(load, seconds) for load in loads if load != "leases"] * runs
        for load, length in turns + [("leases", 20 * seconds)] * ("leases" in loads):
            for name, (address, pids) in servers.items():
                for what, value in run(program, address, load, length, pids).items():
                    figures[f"{load}.{name}.{what}"].append(round(value, 1))
    return figures


@click.command()
@click.option("--json", "file", type=click.Path(path_type=Path), help="Write the figures there.")
@click.option("--seconds", default=3.0, show_default=True, help="Of each run; leases are kept for 20 times as long.")
@click.option("--runs", default=3, show_default=True)
@click.option("--only", type=click.Choice([*LOADS, "leases"]), multiple=True)
@click.option("--program", help="etcd_calls.go, if it is built already.")
def main(file: Path | None, seconds: float, runs: int, only: tuple[str, ...], program: str | None) -> None:
    """Measure both servers."""
    figures = measure(runs, seconds, only or (*LOADS, "leases"), program)
    for name, values in figures.items():
        print(name, *values)
    write(file, {"calls": figures})


if __name__ == "__main__":
    main()
