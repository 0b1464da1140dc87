"""One blocking client of raftplug-kv and of etcd, each with and without TLS.  Needs aetcd, etcd and openssl.

    python benchmarks/beside_etcd/tls.py [--rounds N] [--json FILE]

With TLS, all connections use it: those to Redis, and etcd's client and peer connections.  The four
clusters run throughout, and take turns of 0.4 s in a shuffled order.  CPU time covers the client and all servers.
"""

from __future__ import annotations

import importlib
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import click
from raftplug_kv import KV

from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write
from common.hosting import cpu_s, pids_of

from beside_etcd.peers import etcd_commands, free_ports

VALUE = os.urandom(1024)
TURN_S = 0.4
PATIENCE_S = 60


class Certificate(NamedTuple):
    pem: Path
    key: Path


class System(NamedTuple):
    pids: list[int]
    put: Callable[[bytes], object]
    get: Callable[[bytes], object]


def make_certificate(directory: Path) -> Certificate:
    words = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=benchmark"
    words += " -addext subjectAltName=IP:127.0.0.1 -keyout key -out pem"
    subprocess.run(words.split(), cwd=directory, check=True, capture_output=True)
    return Certificate(directory / "pem", directory / "key")


def start_raftplug(stack: ExitStack, certificate: Certificate | None) -> System:
    if certificate is None:
        url = stack.enter_context(EmbeddedServer(real=True)).url
    else:
        [port] = free_ports(1)
        options = ["--tls-port", str(port), "--tls-auth-clients", "no"]
        options += ["--tls-cert-file", str(certificate.pem), "--tls-key-file", str(certificate.key)]
        stack.enter_context(EmbeddedServer(arguments=options))
        url = f"rediss://127.0.0.1:{port}?ssl_ca_certs={certificate.pem}"
    cluster = stack.enter_context(NodeProcesses("kv", url=url))
    store = KV(cluster.client, PATIENCE_S)
    return System(pids_of(cluster), lambda key: store.put(key, VALUE), store.get)


def start_etcd(stack: ExitStack, certificate: Certificate | None) -> System:
    grpc = importlib.import_module("grpc")
    rpc = importlib.import_module("aetcd.rpc")  # Its stubs also serve a blocking channel.
    pids, channels = [], []
    for url, command in etcd_commands(Path(stack.enter_context(tempfile.TemporaryDirectory()))).items():
        address = url.removeprefix("http://")
        if certificate is None:
            channel = grpc.insecure_channel(address)
        else:
            channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(certificate.pem.read_bytes()))
            command = [word.replace("http://", "https://") for word in command]
            command += [f"--cert-file={certificate.pem}", f"--key-file={certificate.key}", "--peer-auto-tls"]
        process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
        stack.callback(process.kill)
        pids.append(process.pid)
        channels.append(stack.enter_context(channel))

    def leads(channel: Any) -> bool:
        status = rpc.MaintenanceStub(channel).Status(rpc.StatusRequest(), PATIENCE_S, wait_for_ready=True)
        return bool(status.leader == status.header.member_id)

    store = rpc.KVStub(next(filter(leads, channels)))
    return System(
        pids,
        lambda key: store.Put(rpc.PutRequest(key=key, value=VALUE)),
        lambda key: store.Range(rpc.RangeRequest(key=key)),
    )


def turn(system: System, call: Callable[[bytes], object]) -> dict[str, float]:
    times = []
    cpu_before = cpu_s(system.pids) + time.process_time()
    end = time.perf_counter() + TURN_S
    while (began := time.perf_counter()) < end:
        call(b"key/%d" % random.randrange(100))
        times.append(time.perf_counter() - began)
    used_s = time.process_time() + cpu_s(system.pids) - cpu_before
    return {"p50_ms": 1e3 * statistics.median(times), "cpu_us": 1e6 * used_s / len(times)}


@click.command()
@click.option("--rounds", type=click.IntRange(1), default=21, show_default=True, help="Turns of each system and call.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(rounds: int, file: Path | None) -> None:
    """Measure what TLS costs one blocking client."""
    figures: dict[str, dict[str, dict[str, list[float]]]] = {}
    with ExitStack() as stack:
        certificate = make_certificate(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        systems = {
            "raftplug": start_raftplug(stack, None),
            "raftplug_tls": start_raftplug(stack, certificate),
            "etcd": start_etcd(stack, None),
            "etcd_tls": start_etcd(stack, certificate),
        }
        for call in ("put", "get"):
            figures[call] = {name: defaultdict(list) for name in systems}
            for _ in range(rounds):
                for name, system in random.sample(list(systems.items()), len(systems)):
                    for what, value in turn(system, getattr(system, call)).items():
                        figures[call][name][what].append(value)
            for name, runs in figures[call].items():
                medians = ", ".join(f"{what} {statistics.median(each):.2f}" for what, each in runs.items())
                click.echo(f"{call}, {name}: {medians}")
    write(file, figures)


if __name__ == "__main__":
    main()
