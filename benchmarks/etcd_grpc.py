"""raftplug-grpc beside etcd and beside a grpcio server whose handlers do nothing, in turns.

One client keeps 64 calls in flight on one connection, to the leader of three nodes.  CPU time is that of the process
that answers, and of the whole cluster.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click
import grpc
from aetcd import rpc
from figures import write
from gateway import processes, start_ours
from peers import start_etcd

KEYS = [b"key/%d" % number for number in range(64)]
REQUESTS = {
    "Put": [rpc.PutRequest(key=key, value=bytes(1024)) for key in KEYS],
    "Range": [rpc.RangeRequest(key=key) for key in KEYS],
}


class Empty(rpc.rpc_pb2_grpc.KVServicer):  # type: ignore[misc]
    async def Put(self, request: Any, context: Any) -> Any:
        return rpc.PutResponse()

    async def Range(self, request: Any, context: Any) -> Any:
        return rpc.RangeResponse()


async def serve_empty() -> None:
    server = grpc.aio.server()
    rpc.rpc_pb2_grpc.add_KVServicer_to_server(Empty(), server)
    print(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}", flush=True)
    await server.start()
    await server.wait_for_termination()


async def leader(urls: list[str]) -> str:
    for address in (url.partition("//")[2] for url in urls):
        async with grpc.aio.insecure_channel(address) as channel:
            await rpc.KVStub(channel).Range(REQUESTS["Range"][0], wait_for_ready=True, timeout=60)
            status = await rpc.MaintenanceStub(channel).Status(rpc.StatusRequest())
            if status.leader == status.header.member_id:
                return address
    raise click.ClickException("the leader changed during the start")


async def load(address: str, method: str, seconds: float, pids: set[int]) -> dict[str, float]:
    async def repeat(request: Any) -> int:
        count = 0
        while not count or time.monotonic() < began + seconds:
            await call(request)
            count += 1
        return count

    async with grpc.aio.insecure_channel(address) as channel:
        call = getattr(rpc.KVStub(channel), method)
        await call(REQUESTS[method][0], wait_for_ready=True, timeout=60)
        before, began = processes(), time.monotonic()
        count = sum(await asyncio.gather(*map(repeat, REQUESTS[method])))
        took, after = time.monotonic() - began, processes()
    used = [(after[pid] - before[pid]) / count * 1e6 for pid in pids]
    return {"per_s": count / took, "server_us": max(used), "cluster_us": sum(used)}


async def measure(runs: int, seconds: float) -> dict[str, list[float]]:
    figures = defaultdict(list)
    with ExitStack() as stack:
        made = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        empty = stack.enter_context(subprocess.Popen([sys.executable, __file__, "--empty"], stdout=subprocess.PIPE))
        stack.callback(empty.kill)
        assert empty.stdout is not None
        ours, our_pids = start_ours(stack, made, "etcd"), processes().keys()
        theirs = start_etcd(stack, made)
        servers = {
            "raftplug": (await leader(ours), our_pids - {empty.pid}),
            "etcd": (await leader(theirs), processes().keys() - our_pids),
            "empty": (empty.stdout.readline().decode().strip(), {empty.pid}),
        }
        for method in [*REQUESTS] * runs:
            for name, (address, pids) in servers.items():
                for what, value in (await load(address, method, seconds, pids)).items():
                    figures[f"{method}.{name}.{what}"].append(round(value, 1))
    return figures


@click.command()
@click.option("--json", "file", type=click.Path(path_type=Path), help="Write the figures there.")
@click.option("--seconds", default=1.0, show_default=True, help="Of each run.")
@click.option("--runs", default=3, show_default=True)
@click.option("--empty", is_flag=True, hidden=True)
def main(file: Path | None, seconds: float, runs: int, empty: bool) -> None:
    """Measure the three servers."""
    if empty:
        asyncio.run(serve_empty())
        return
    figures = asyncio.run(measure(runs, seconds))
    for name, values in figures.items():
        print(name, *values)
    write(file, {"calls": figures})


if __name__ == "__main__":
    main()
