"""Usage billing on three nodes: how long calls wait during a month's end, a migration and a rolling restart.

    python benchmarks/classes/months_end.py [--accounts N] [--until PHASE] [--rate N] [--logs DIR] [--json FILE]

Each account is a keyed object with an indexed plan, an API key, and a timer that emits its invoice into a lane.  The
nodes have an encrypting key and default settings.  One process starts calls at a fixed rate: each looks up an API key,
and then charges or reads that account.  It also makes one search by plan at a time.  Another process drains the outbox.

    quiet      nothing else happens
    close      all accounts close at one instant; until the worker has every invoice
    migrate    each node restarts with a class whose `migrate` changes an annotation; until the sweep has ended
    restart    each node restarts unchanged

A restart ends when `/readyz` answers, and a phase when a search succeeds.  A call counts in the phase in which it was
due, and each of its two requests has the default timeout.  `elections` includes handovers.  `cpu_ms` is per account and
node, beyond the quiet phase's rate.  `cores` is what a node used: far below 1 in `close`, the host was busy.  `peak_mb`
is the largest resident size of a running node so far.  Exits with 1 if the audit of charges and invoices fails.
"""

from __future__ import annotations

import json
import os
import re
import resource
import secrets
import shutil
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Any
from urllib.request import ProxyHandler, Request, build_opener

import click

import raftplug
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write
from common.hosting import IDS, cpu_s, plugin_path

from classes import billing_load
from classes.billing import Account
from classes.billing_load import Record

PHASES = ("quiet", "close", "migrate", "restart")
QUIET_S = 15
PLANS = 20
PERCENTILES = {"median_ms": 0.5, "p99_ms": 0.99, "longest_ms": 1}


def until(condition: Callable[[], object], seconds: float) -> bool:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with suppress(OSError):  # A node is not listening yet, or is not ready.
            if condition():
                return True
        time.sleep(0.1)
    return False


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


class Service:
    """Three nodes with the HTTP gateway, which end with `stack`."""

    def __init__(self, stack: ExitStack) -> None:
        server = stack.enter_context(EmbeddedServer(real=True))
        self.cluster = stack.enter_context(NodeProcesses("accounts", (), url=server.url))
        self._urls = {id: f"http://127.0.0.1:{free_port()}" for id in IDS}
        self._token = secrets.token_hex(16)
        self._tokens = self.cluster.directory / "tokens"
        self._tokens.touch(0o600)
        self._tokens.write_text(f"{self._token} read\n")
        self.install("classes.billing")
        for id in IDS:
            self.start(id, "--bootstrap", "--peers", ",".join(IDS))
        assert until(lambda: all(map(self.is_ready, IDS)), 120), self.cluster.log(IDS[0])

    def install(self, module: str) -> None:
        """Choose the plugin with which nodes start from now on."""
        directory = self.cluster.directory / module
        directory.mkdir()
        self._path = plugin_path(directory, module)

    def start(self, id: str, *options: str) -> None:
        self.cluster.start(id, "--serve", f"{self._urls[id]}?tokens={self._tokens}", *options, PYTHONPATH=self._path)

    def is_running(self, id: str) -> bool:
        return self.cluster.nodes[id].process.poll() is None

    def is_ready(self, id: str) -> bool:
        return bool(self._get(id, "readyz"))

    def is_swept(self) -> bool:
        time.sleep(0.4)
        metrics = "".join(self._get(id, "metrics") for id in IDS)
        gauges = re.findall(r"(?m)^raftplug_machine_objects_migrating\S* (\S+)", metrics)
        return list(map(float, gauges)) == [0, 0, 0] and self.cluster.client.info()["machine_version"] == 2

    def _get(self, id: str, route: str) -> str:
        assert self.is_running(id), self.cluster.log(id)
        request = Request(f"{self._urls[id]}/{route}", headers={"Authorization": f"Bearer {self._token}"})
        return str(build_opener(ProxyHandler({})).open(request, timeout=5).read().decode())

    def _pids(self) -> list[int]:
        return [self.cluster.nodes[id].process.pid for id in filter(self.is_running, IDS)]

    def cpu_s(self) -> float:
        """Return the CPU time of the nodes, including those that have exited."""
        return cpu_s(self._pids()) + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    def peak_mb(self) -> int:
        texts = "".join(Path(f"/proc/{pid}/status").read_text() for pid in self._pids())
        return max(map(int, re.findall(r"VmHWM:\s*(\d+)", texts))) >> 10


class Run:
    """Takes a service through the phases, and collects what its caller and its worker record."""

    def __init__(self, stack: ExitStack, count: int) -> None:
        self.service = Service(stack)
        self.phases: dict[str, Record] = {}
        self.steps: list[tuple[float, str]] = []
        self._stack = stack
        self._count = count
        self._limit_s = 120 + count / 20  # After this long, a phase is given up, with those after it.
        self._client = self.service.cluster.client
        self._accounts = raftplug.objects(Account, self._client, 600)
        self._outputs: list[IO[bytes]] = []
        self._calls: list[Record] = []
        self._searches: list[Record] = []
        self._invoices: dict[str, Record] = {}

    def load(self) -> None:
        """Open the accounts, and then set their timers: the first pass tells how long the second may take."""

        def call_all(method: Callable[..., Any], arguments: Callable[[int], tuple[Any, ...]]) -> None:
            def call_hundred(first: int) -> None:
                numbers = range(first, min(self._count, first + 100))
                self._accounts.atomically(*(raftplug.Call(f"account-{n}", method, *arguments(n)) for n in numbers))

            with ThreadPoolExecutor(8) as threads:
                list(threads.map(call_hundred, range(0, self._count, 100)))

        began = time.time()
        call_all(Account.open, lambda n: (f"plan-{n % PLANS}", billing_load.api_key(n)))
        self._instant = round(time.time() + 2.5 * (time.time() - began) + QUIET_S + 10)
        call_all(Account.close_at, lambda n: (datetime.fromtimestamp(self._instant, UTC),))

    def play(self, rate: float, last_phase: str) -> None:
        caller = self._spawn("caller", str(self._count), str(rate))
        self._spawn("worker")
        is_in_time = until(lambda: self._read()._searches, self._instant - QUIET_S - time.time())
        assert is_in_time, "the load has taken too long"
        time.sleep(max(0, self._instant - QUIET_S - time.time()))
        with suppress(TimeoutError):
            for name in PHASES[: PHASES.index(last_phase) + 1]:
                with self._phase(name):
                    getattr(self, f"_{name}")()
        caller.communicate()
        for id in IDS:
            if not self.service.is_running(id):  # A phase has given up on it.
                self.service.start(id)
        until(self._has_all_invoices, self._limit_s)

    def _quiet(self) -> None:
        self._step("quiet", lambda: time.time() > self._instant - 1)

    def _close(self) -> None:
        self._step("the accounts close", self._has_all_invoices)

    def _migrate(self) -> None:
        self.service.install("classes.billing_meters")
        self._restart()
        self._step("the sweep", self.service.is_swept)

    def _restart(self) -> None:
        for id in IDS:
            self._restart_node(id)

    def _restart_node(self, id: str) -> None:
        self.service.cluster.nodes[id].process.terminate()
        self._step(f"{id} stops", lambda: not self.service.is_running(id))
        self.service.start(id)
        self._step(f"{id} starts", lambda: self.service.is_ready(id))

    def _spawn(self, role: str, *words: str) -> subprocess.Popen[bytes]:
        path = self.service.cluster.directory / f"{role}.jsonl"
        with path.open("w") as output:
            command = [sys.executable, billing_load.__file__, role, self.service.cluster.url, *words]
            process = self._stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output))
        self._stack.callback(process.kill)
        self._outputs.append(self._stack.enter_context(path.open("rb")))
        return process

    def _read(self) -> Run:
        """Take in the complete lines that the caller and the worker have written."""
        for file in self._outputs:
            while (line := file.readline()).endswith(b"\n"):
                record = json.loads(line)
                if record["kind"] == "invoices":
                    self._invoices.update((each["id"], each) for each in record["invoices"])
                else:
                    (self._calls if record["kind"] == "call" else self._searches).append(record)
            file.seek(-len(line), os.SEEK_CUR)
        return self

    def _has_all_invoices(self) -> bool:
        return len(self._read()._invoices) >= self._count

    def _has_searched(self, since: float) -> bool:
        return any(each["end"] > since and not each["error"] for each in self._read()._searches[-1:])

    def _step(self, name: str, is_done: Callable[[], object]) -> None:
        self.steps.append((time.time(), name))
        click.echo(f"{time.strftime('%T')} {name}", err=True)
        if not until(is_done, self._deadline - time.time()):
            raise TimeoutError(name)

    @contextmanager
    def _phase(self, name: str) -> Iterator[None]:
        term = self._client.status(30)["term"]
        cpu_before = self.service.cpu_s()
        phase = self.phases[name] = {"began": time.time(), "gave_up_at": None}
        self._deadline = time.time() + self._limit_s
        try:
            yield
            since = time.time()
            self._step("a search", lambda: self._has_searched(since))
        except TimeoutError as step:
            phase["gave_up_at"] = str(step)
            raise
        finally:
            phase |= {"end": time.time(), "cpu_s": self.service.cpu_s() - cpu_before, "peak_mb": self.service.peak_mb()}
            phase["elections"] = self._client.status(30)["term"] - term

    def audit(self) -> Record:
        charges = {call["id"]: call for call in self._read()._calls if call["id"] % 2 and call["key"]}
        keys = {call["key"] for call in charges.values()}
        balances = [{"key": key, **self._accounts[key].balance()} for key in keys]
        return billing_load.audit(charges, [*self._invoices.values()], balances, self._count, self._instant)

    def figures(self, name: str) -> Record:
        phase: Record = self.phases[name]
        quiet: Record = self.phases["quiet"]
        calls = [each for each in self._calls if phase["began"] <= each["due"] < phase["end"]]
        searches = [each for each in self._searches if phase["began"] <= each["due"] < phase["end"]]
        waits = sorted((each["end"] - each["due"], each["due"]) for each in calls)
        longest_s, longest_due = waits[-1]
        seconds = phase["end"] - phase["began"]
        extra_cpu_s = phase["cpu_s"] - seconds * quiet["cpu_s"] / (quiet["end"] - quiet["began"])
        return {
            "seconds": round(seconds, 1),
            "calls": len(calls),
            **{label: round(1e3 * waits[int(share * (len(waits) - 1))][0], 1) for label, share in PERCENTILES.items()},
            "longest_while": max(step for step in self.steps if step[0] <= longest_due + longest_s / 2)[1],
            "failed": dict(Counter(each["error"].partition(":")[0] for each in calls + searches if each["error"])),
            "longest_search_ms": round(1e3 * max((each["end"] - each["due"] for each in searches), default=0)),
            "cpu_ms": round(1e3 * extra_cpu_s / len(IDS) / self._count, 2),
            "cores": round(phase["cpu_s"] / len(IDS) / seconds, 2),
            **{label: phase[label] for label in ("elections", "peak_mb", "gave_up_at")},
        }


@click.command()
@click.option("--accounts", "count", default=100_000, show_default=True, help="The number of accounts.")
@click.option("--until", "last_phase", type=click.Choice(PHASES), default=PHASES[-1], help="The last phase to run.")
@click.option("--rate", default=24.0, show_default=True, help="Calls per second.")
@click.option("--logs", type=click.Path(file_okay=False, path_type=Path), help="Keep the logs and each call's times.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(count: int, last_phase: str, rate: float, logs: Path | None, file: Path | None) -> None:
    """Measure a billing service through a month's end, a migration and a rolling restart."""
    os.environ["RAFTPLUG_CLUSTER_KEY"] = "encrypt:" + secrets.token_hex(32)
    with ExitStack() as stack:
        run = Run(stack, count)
        directory = run.service.cluster.directory
        if logs is not None:
            ignored = shutil.ignore_patterns(*IDS, "tokens")
            stack.callback(shutil.copytree, directory, logs, ignore=ignored, dirs_exist_ok=True)
        run.load()
        run.play(rate, last_phase)
        (directory / "steps.json").write_text(json.dumps(run.steps))
        audit = run.audit()
    figures = {name: run.figures(name) for name in run.phases}
    for name, phase in figures.items():
        phase["over_quiet"] = {label: round(phase[label] / figures["quiet"][label], 1) for label in PERCENTILES}
        click.echo(f"{name}: {json.dumps(phase)}")
    click.echo(f"audit: {json.dumps(audit)}")
    write(file, {"accounts": count, "rate": rate, **figures, "audit": audit})
    sys.exit(bool(audit["faults"]))


if __name__ == "__main__":
    main()
