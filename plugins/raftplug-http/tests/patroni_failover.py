"""Checks PostgreSQL failover under Patroni, with three raftplug nodes in place of etcd.

    apt-get install patroni postgresql
    python plugins/raftplug-http/tests/patroni_failover.py

Rows are inserted continuously, with synchronous replication.  Each round kills the primary and its Patroni.  From the
second round on, the Raft leader is killed too, just before Patroni's lease expires.  The run fails if the replica is
not promoted, an acknowledged row is missing, both servers are primaries, or the old primary does not rejoin.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import click

from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.append(str(Path(__file__).parents[3] / "tests"))

from support.ports import free_ports
from support.waiting import wait_until

IDS = ("n1", "n2", "n3")
TTL_S = 20  # Patroni's minimum.
PATIENCE_S = 120.0
started_at = time.monotonic()


def tell(text: str) -> None:
    """Print a progress line with the elapsed time."""
    click.echo(f"{time.monotonic() - started_at:6.1f} s  {text}")


wait_for = partial(wait_until, timeout=PATIENCE_S)


class Nodes(NodeProcesses):
    """Three nodes with gateways."""

    def __init__(self, directory: Path, server: EmbeddedServer) -> None:
        self.addresses = dict(zip(IDS, (f"127.0.0.1:{port}" for port in free_ports(3)), strict=True))
        super().__init__(
            "kv",
            IDS,
            url=server.url,
            directory=directory,
            options=lambda id: ("--serve", f"http://{self.addresses[id]}"),
        )


class Postgres:
    """A PostgreSQL server under Patroni.  If this script runs as root, both run as the user "postgres"."""

    def __init__(self, name: str, directory: Path, nodes: Nodes, patroni: str, binaries: str) -> None:
        self.name = name
        self.directory = directory / name
        self.directory.mkdir()
        self._user = "postgres" if os.geteuid() == 0 else None
        if self._user:
            shutil.chown(self.directory, self._user)
        self.port, rest = free_ports(2)
        self._url = f"http://127.0.0.1:{rest}"
        self._command = [patroni, str(self.directory / "patroni.yml")]
        local = ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"]
        settings = {
            "scope": "shop",
            "name": name,
            "restapi": {"listen": f"127.0.0.1:{rest}", "connect_address": f"127.0.0.1:{rest}"},
            "etcd3": {"hosts": list(nodes.addresses.values())},
            "bootstrap": {
                "dcs": {"ttl": TTL_S, "loop_wait": 2, "retry_timeout": 5, "synchronous_mode": True},
                "initdb": ["data-checksums", {"encoding": "UTF8"}, {"auth": "trust"}],
            },
            "postgresql": {
                "listen": f"127.0.0.1:{self.port}",
                "connect_address": f"127.0.0.1:{self.port}",
                "data_dir": str(self.directory / "data"),
                "bin_dir": binaries,
                "pgpass": str(self.directory / "pgpass"),
                "use_pg_rewind": True,
                "pg_hba": ["local all all trust", *local],
                "parameters": {"unix_socket_directories": str(self.directory), "fsync": "off"},
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "postgres"}},
            },
        }
        Path(self._command[1]).write_text(json.dumps(settings))  # JSON is valid YAML.
        self.start()

    def start(self) -> None:
        """Start Patroni, which starts PostgreSQL."""
        with (self.directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                self._command, stdout=log, stderr=log, cwd=self.directory, user=self._user, start_new_session=True
            )

    def kill(self) -> None:
        """Kill Patroni and PostgreSQL with SIGKILL."""
        self._process.kill()
        self._process.wait()
        file = self.directory / "data" / "postmaster.pid"
        if file.exists():
            postmaster = file.read_text().split()[0]
            found = subprocess.run(["ps", "-o", "pid=", "--ppid", postmaster], capture_output=True, text=True)
            for process in (postmaster, *found.stdout.split()):
                with suppress(ProcessLookupError):
                    os.kill(int(process), signal.SIGKILL)

    def state(self) -> dict[str, Any]:
        """Return Patroni's status, or an empty dict if Patroni does not respond."""
        with suppress(OSError, ValueError), urllib.request.urlopen(f"{self._url}/patroni", timeout=2) as answer:
            return dict(json.load(answer))
        return {}

    def is_primary(self) -> bool:
        """Whether this server is a running primary."""
        found = self.state()
        return found.get("role") in ("primary", "master") and found.get("state") == "running"

    def is_synchronous(self) -> bool:
        """Whether the replica has all that the primary acknowledged, so that it may be promoted."""
        return bool(self.state().get("sync_standby"))

    def ask(self, statement: str) -> str | None:
        """The output of a statement; None if it failed."""
        options = ["-h", "127.0.0.1", "-p", str(self.port), "-U", "postgres", "-Atqc", statement]
        limits = {"PGCONNECT_TIMEOUT": "2", "PGOPTIONS": "-c statement_timeout=3000"}
        done = subprocess.run(["psql", *options], env={**os.environ, **limits}, capture_output=True, text=True)
        return done.stdout.strip() if done.returncode == 0 else None


class Writer(threading.Thread):
    """Inserts numbers and records the acknowledged ones.  Also records any row that both servers accept."""

    def __init__(self, both: list[Postgres]) -> None:
        super().__init__(daemon=True)
        self._both = both
        self.acknowledged: list[int] = []
        self.split: list[str] = []
        self.is_over = threading.Event()

    def run(self) -> None:
        """Insert until `is_over`."""
        number = 0
        while not self.is_over.wait(0.05):
            number += 1
            taken = [each for each in self._both if each.ask(f"INSERT INTO rows VALUES ({number})") is not None]
            if taken:
                self.acknowledged.append(number)
            if len(taken) > 1:
                self.split.append(f"both took row {number}")


def fail_over(both: list[Postgres], nodes: Nodes, writer: Writer, with_leader: bool) -> None:
    """Kill the primary, then wait until the replica is promoted and the old primary has rejoined as a replica."""
    old = next(each for each in both if each.is_primary())
    new = next(each for each in both if each is not old)
    wait_for(new.is_synchronous, f"{new.name} replicates synchronously")
    before = len(writer.acknowledged)
    killed_at = time.monotonic()
    old.kill()
    tell(f"killed the primary {old.name}, after {before} acknowledged rows")
    leader = ""
    if with_leader:
        time.sleep(TTL_S - 4)
        nodes.kill(leader := nodes.leader())
        tell(f"killed {leader}, which led the nodes")
    wait_for(new.is_primary, f"{new.name} is promoted")
    tell(f"{new.name} is the primary, {time.monotonic() - killed_at:.1f} s later")
    wait_for(lambda: len(writer.acknowledged) > before + 5, "rows are acknowledged again")
    if leader:
        nodes.start(leader)
    old.start()
    wait_for(old.is_synchronous, f"{old.name} rejoins")
    tell(f"{old.name} has rejoined as the replica")


@click.command()
@click.option("--rounds", default=3, show_default=True)
@click.option("--patroni", default="patroni", show_default=True, help="The program.")
@click.option("--keep", is_flag=True, help="Keep the directory with the logs.")
def main(rounds: int, patroni: str, keep: bool) -> None:
    """Let PostgreSQL fail over, with three nodes as Patroni's etcd."""
    binaries = subprocess.run(["pg_config", "--bindir"], capture_output=True, text=True).stdout.strip()
    binaries = binaries if Path(binaries, "initdb").exists() else str(max(Path("/usr/lib/postgresql").glob("*/bin")))
    directory = Path(tempfile.mkdtemp(prefix="raftplug-patroni-"))
    directory.chmod(0o755)
    with ExitStack() as stack:
        if keep:
            tell(f"logs are in {directory}")
        else:
            stack.callback(shutil.rmtree, directory, ignore_errors=True)
        nodes = stack.enter_context(Nodes(directory, stack.enter_context(EmbeddedServer())))
        both = []
        for name in ("a", "b"):
            both.append(Postgres(name, directory, nodes, patroni, binaries))
            stack.callback(both[-1].kill)
        first = wait_for(lambda: next((each for each in both if each.is_primary()), None), "there is a primary")
        tell(f"{first.name} is the primary")
        wait_for(lambda: first.ask("CREATE TABLE IF NOT EXISTS rows (number int)") is not None, "a table is made")
        writer = Writer(both)
        writer.start()
        for number in range(rounds):
            fail_over(both, nodes, writer, with_leader=number > 0)
        writer.is_over.set()
        writer.join()
        for each in both:
            rows = set((each.ask("SELECT number FROM rows") or "").split())
            missing = [number for number in writer.acknowledged if str(number) not in rows]
            tell(f"{each.name} has {len(rows)} rows, and lacks {len(missing)} acknowledged ones")
            if missing or writer.split:
                raise click.ClickException(f"rows are missing, or there were two primaries: {writer.split}")


if __name__ == "__main__":
    if os.geteuid() == 0 and not Path("/dev/shm").stat().st_mode & 0o002:
        # Patroni, as the user postgres, needs semaphores for an election, so mount a private, writable /dev/shm.
        mounted = 'mount -t tmpfs -o size=256m,mode=1777 tmpfs /dev/shm && exec "$@"'
        os.execvp("unshare", ["unshare", "--mount", "sh", "-c", mounted, "sh", sys.executable, *sys.argv])
    main()
