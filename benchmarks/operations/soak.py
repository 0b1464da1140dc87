"""Shows whether memory, disk and Redis use level off under a mixed load.  Needs Linux, openssl and all plugins.

    python benchmarks/operations/soak.py --minutes 30

Three nodes with default settings and a cap on resident memory share a Redis of 100 MB.  Paced clients overwrite and
read large and small values, watch them and contend for a lock.  Short-lived clients close, or are killed with answers
unread.  Others use the queue, SQL, a class and keyed objects, whose states have reference cycles.  The nodes' HTTP and
gRPC listeners use TLS, and get health checks and failed handshakes.

The exit code is 1 after an election, a failed request or growth.
"""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from http.client import HTTPSConnection
from pathlib import Path

import click
import raftplug_sqlite
import redis
from raftplug_kv import KV
from raftplug_kv.client import prefix_end
from raftplug_primitives import Lock
from raftplug_queue import Jobs

import raftplug
from raftplug import Client
from raftplug.cli.processes import LocalNodes
from raftplug.transport.embedded_server import EmbeddedServer, _free_port

BENCHMARKS = str(Path(__file__).resolve().parents[1])
sys.path.insert(0, BENCHMARKS)
from operations.soak_classes import Cart, Shop  # noqa: E402

NODES = ("n1", "n2", "n3")
GROUPS = {name: name for name in ("kv", "primitives", "queue", "sqlite")}
GROUPS |= {"shop": "operations.soak_classes:Shop", "carts": "operations.soak_classes:Carts"}
SCHEMES = ("https", "etcd")
PATIENCE_S = 30
JUDGED_MINUTES = 12  # Before that, the history and the log have not been through enough compactions.
GROWTH, NOISE_MB = 1.1, 3.0
MEASURES = ("node_memory_mb", "node_disk_mb", "redis_mb", "client_memory_mb")
KILLED_CLIENT = """
import os, signal, sys, time, raftplug
client = raftplug.Client(sys.argv[1], "kv")
client.propose({"op": "put", "key": "killed", "value": os.urandom(500_000)}, timeout=30)
for _ in range(4):
    client.read_async({"op": "get", "key": "killed"})
time.sleep(0.002)
os.kill(os.getpid(), signal.SIGKILL)
"""


class Listeners:
    """The HTTP and gRPC ports of all nodes, and their certificate."""

    def __init__(self, directory: Path) -> None:
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=soak"
        request += " -addext subjectAltName=IP:127.0.0.1 -keyout key -out certificate"
        subprocess.run(request.split(), cwd=directory, check=True, capture_output=True)
        self._files = f"certificate={directory / 'certificate'}&key={directory / 'key'}&insecure=yes"
        self._trusting = ssl.create_default_context(cafile=directory / "certificate")
        self._distrusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._ports = {(id, scheme): _free_port() for id in NODES for scheme in SCHEMES}

    def options(self, id: str) -> list[str]:
        return [f"--serve={scheme}://127.0.0.1:{self._ports[id, scheme]}?{self._files}" for scheme in SCHEMES]

    def http_check(self) -> None:
        for id in NODES:
            connection = HTTPSConnection("127.0.0.1", self._ports[id, "https"], context=self._trusting)
            with closing(connection):
                connection.request("GET", "/readyz")
                if (status := connection.getresponse().status) != 200:
                    raise AssertionError(f"status {status}")

    def tcp_check(self) -> None:
        """Connect to each port, and close the connection later without a handshake, as a load balancer does."""
        with ExitStack() as stack:
            for port in self._ports.values():
                stack.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE_S))
            time.sleep(0.5)

    def failed_handshake(self) -> None:
        for port in self._ports.values():
            plain = socket.create_connection(("127.0.0.1", port), PATIENCE_S)
            with plain, suppress(ssl.SSLCertVerificationError):
                self._distrusting.wrap_socket(plain, server_hostname="127.0.0.1").close()
                raise AssertionError("an unknown certificate was accepted")


class Load:
    """The clients: a thread for each kind of work, which ends with the stack."""

    def __init__(self, stack: ExitStack, url: str, listeners: Listeners) -> None:
        self.url = url
        self.clients = {group: stack.enter_context(Client(url, group)) for group in GROUPS}
        self.kv = KV(self.clients["kv"], PATIENCE_S)
        self.shop = raftplug.proxy(Shop, self.clients["shop"], timeout=PATIENCE_S)
        self.carts = raftplug.objects(Cart, self.clients["carts"], timeout=PATIENCE_S)
        for number in range(1000):
            self.carts[str(number)].fill()
        self.jobs = Jobs(self.clients["queue"], "soak", timeout=PATIENCE_S)
        database = raftplug_sqlite.connect(self.clients["sqlite"], timeout=PATIENCE_S, check_same_thread=False)
        self.database = stack.enter_context(closing(database))
        self.database.executescript("CREATE TABLE visits (id INTEGER PRIMARY KEY, data)")
        self.watcher = KV(stack.enter_context(Client(url, "kv")), PATIENCE_S)
        self.watched = self.kv.put(b"soak/first", b"")
        self.lock()
        self.done: Counter[str] = Counter()
        self.failures: Counter[str] = Counter()
        self.stop = threading.Event()
        intervals = [(self.large, 0.5), (self.small, 0.05), (self.watch, 0.1), (self.lock, 0.4), (self.lock, 0.5)]
        intervals += [(self.order, 0.05), (self.cart, 0.02), (self.job, 0.2), (self.sql, 0.2)]
        intervals += [(listeners.http_check, 1), (listeners.tcp_check, 0.5), (listeners.failed_handshake, 0.5)]
        for each in [*intervals, (self.closed_client, 1), (self.killed_client, 15)]:
            thread = threading.Thread(target=self.repeat, args=each)
            thread.start()
            stack.callback(thread.join)
        stack.callback(self.stop.set)

    def repeat(self, work: Callable[[], None], interval_s: float) -> None:
        while not self.stop.wait(interval_s):
            try:
                work()
                self.done[work.__name__] += 1
            except Exception as error:
                self.failures[f"{work.__name__}: {error!r:.200}"] += 1

    def large(self) -> None:
        key, value = b"soak/large/%d" % random.randrange(20), os.urandom(random.randrange(100_000, 900_000))
        self.kv.put(key, value)
        if [each.value for each in self.kv.range(key, key + b"\0")] != [value]:
            raise AssertionError("read another value than was written")

    def small(self) -> None:
        self.kv.put(b"soak/small/%d" % random.randrange(1000), os.urandom(1000))

    def watch(self) -> None:
        for revision, _ in self.watcher.watch_revisions(b"soak/", prefix_end(b"soak/"), self.watched + 1, timeout=2):
            expected, self.watched = self.watched + 1, revision
            if revision != expected:
                raise AssertionError("the watch skipped or repeated a revision")
            self.done["watched_revisions"] += 1

    def lock(self) -> None:
        with Lock(self.clients["primitives"], "soak", timeout=PATIENCE_S):
            time.sleep(0.1)

    def order(self) -> None:
        self.shop.place(random.randrange(100))

    def cart(self) -> None:
        if self.carts[str(random.randrange(1000))].count() != 5:
            raise AssertionError("a cart has lost lines")

    def job(self) -> None:
        self.jobs.put(os.urandom(1000))
        with self.jobs.reserve(timeout=PATIENCE_S):
            pass

    def sql(self) -> None:
        with self.database:
            self.database.execute("REPLACE INTO visits VALUES (?, ?)", (random.randrange(100), os.urandom(1000)))
            self.database.execute("SELECT count(*) FROM visits").fetchall()

    def closed_client(self) -> None:
        with Client(self.url, "kv") as client:
            kv = KV(client, PATIENCE_S)
            kv.put(b"soak/visitor", b"here")
            kv.get(b"soak/large/0")

    def killed_client(self) -> None:
        ended = subprocess.run([sys.executable, "-c", KILLED_CLIENT, self.url], timeout=2 * PATIENCE_S, check=False)
        if ended.returncode != -signal.SIGKILL:
            raise AssertionError(f"exit code {ended.returncode}")

    def terms(self) -> list[int]:
        return [client.status(timeout=PATIENCE_S)["term"] for client in self.clients.values()]


def used(pid: int) -> tuple[float, int]:
    """CPU seconds of a process and its ended children, and its resident bytes."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK"), int(fields[21]) * os.sysconf("SC_PAGE_SIZE")


def peak_resident_bytes(pid: int) -> int:
    """The most memory that a process has had.  RLIMIT_DATA would also count pages that it has returned."""
    return 1024 * int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])


def disk_bytes(directory: Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


def one_minute(nodes: LocalNodes, server: redis.Redis, memory_mb: int) -> dict[str, float]:
    """The peak of each measure, sampled every second, and the CPU use of all processes."""
    pids = [each.pid for each in nodes.started.values()]
    everyone = [*pids, os.getpid(), server.info("server")["process_id"]]
    cpu_s, end, samples = sum(used(pid)[0] for pid in everyone), time.monotonic() + 60, []
    while time.monotonic() < end:
        for id, process in nodes.started.items():
            if process.poll() is not None:
                raise click.ClickException(f"{id} exited with {process.returncode}: {nodes.last_line(id)}")
            if peak_resident_bytes(process.pid) > memory_mb * 10**6:
                raise click.ClickException(f"{id} has exceeded its memory cap of {memory_mb} MB")
        memory, disk = max(used(pid)[1] for pid in pids), max(disk_bytes(nodes.directory / id) for id in NODES)
        samples.append((memory, disk, server.info("memory")["used_memory"], used(os.getpid())[1]))
        time.sleep(1)
    peaks = {name: max(values) / 1e6 for name, *values in zip(MEASURES, *samples, strict=True)}
    return {**peaks, "cpu_percent": (sum(used(pid)[0] for pid in everyone) - cpu_s) / 60 * 100}


def growing(rows: list[dict[str, float]]) -> list[str]:
    """The measures whose peak in the last third of the run is clearly above that of the third before."""
    third, found = len(rows) // 3, []
    for name in MEASURES:
        before, last = (max(row[name] for row in part) for part in (rows[-2 * third : -third], rows[-third:]))
        click.echo(f"{name}: peak {before:.1f} in the middle third, {last:.1f} in the last")
        if last > before * GROWTH + NOISE_MB:
            found.append(f"{name} keeps growing")
    return found


@click.command(context_settings={"show_default": True})
@click.option("--minutes", type=click.IntRange(1), default=30, help="Duration.")
@click.option("--memory-mb", type=click.IntRange(100), default=1000, help="Memory cap of each node.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the results here.")
def main(minutes: int, memory_mb: int, file: Path | None) -> None:
    """Run a mixed load, and print each minute's peak use of memory, disk and Redis."""
    with ExitStack() as stack:
        limits = ("--maxmemory", "100mb", "--maxmemory-policy", "noeviction")
        url = stack.enter_context(EmbeddedServer(arguments=limits)).url
        server = stack.enter_context(redis.Redis.from_url(url))
        nodes = stack.enter_context(closing(LocalNodes("soak")))
        files = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftplug-soak-")))
        listeners = Listeners(files)
        options = [f"--url={url}", f"--peers={','.join(NODES)}", "--bootstrap"]
        options.append("--machine-option=carts:cache_objects=100")  # A tenth of the carts.
        options += [f"--group={group}={machine}" for group, machine in GROUPS.items()]
        paths = os.pathsep.join(filter(None, [BENCHMARKS, os.environ.get("PYTHONPATH")]))
        for id in NODES:
            nodes.start(id, options + listeners.options(id), {**os.environ, "PYTHONPATH": paths})
        load = Load(stack, url, listeners)
        first_terms, rows = load.terms(), []
        click.echo("  ".join(("minute", *MEASURES, "cpu_percent", "elections", "failures")))
        for minute in range(1, minutes + 1):
            row = {"minute": minute, **one_minute(nodes, server, memory_mb)}
            row |= {"elections": sum(load.terms()) - sum(first_terms), "failures": load.failures.total()}
            click.echo("  ".join(f"{round(value, 1):>{len(name)}}" for name, value in row.items()))
            rows.append(row)
        is_full = "errorstat_OOM" in server.info("errorstats")
    click.echo("completed: " + ", ".join(f"{name} {count}" for name, count in sorted(load.done.items())))
    faults = [f"{count} times {text}" for text, count in load.failures.most_common(10)]
    faults += ["the Redis was full"] if is_full else []
    faults += [f"{rows[-1]['elections']} elections"] if rows[-1]["elections"] else []
    faults += growing(rows) if minutes >= JUDGED_MINUTES else []
    if file:
        file.write_text(json.dumps({"minutes": rows, "completed": load.done, "faults": faults}) + "\n")
    if faults:
        raise click.ClickException("; ".join(faults))
    level = "all measures level off" if minutes >= JUDGED_MINUTES else f"judging growth takes {JUDGED_MINUTES} minutes"
    click.echo(f"no election, no failed request; {level}")


if __name__ == "__main__":
    main()
