"""The systems of per_key.py.  Each has three nodes on loopback, and acknowledges a write that two have synced."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, closing
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar

import click
from beside_etcd.peers import free_ports
from common.hosting import pids_of, three_nodes

import raftplug
from classes.cart import Cart
from raftplug.bench.record import machine
from raftplug.runtime.launcher import Launcher, Stop

PATIENCE_S = 120
ITEMS = [f"article-{number:04}" for number in range(8)]
FILL_CALLS = 100  # The most that one transaction may have.
FILL_STEP = 500

Add = Callable[[str, str], int]


class System:
    """Servers with carts, and an asynchronous client of them.  All end with the stack."""

    needs = ""
    url: str
    version: str

    def __init__(self, stack: AsyncExitStack, carts: int, connections: int) -> None:
        self.stack, self.carts, self.connections = stack, carts, connections
        self.pids: list[int] = []

    @staticmethod
    def is_installed() -> bool:
        return True

    async def start(self) -> None:
        raise NotImplementedError

    async def fill(self, first: int, end: int) -> None:
        """Create the carts whose numbers are in [first, end), each with one item."""
        raise NotImplementedError

    async def grow(self, carts: int) -> None:
        """Add carts until there are `carts` of them."""
        if carts > self.carts:
            await self.fill(self.carts, carts)
            self.carts = carts

    def add(self, key: str, name: str, idempotency_key: str | None = None) -> Awaitable[Any]:
        raise NotImplementedError

    def count(self, key: str, name: str) -> Awaitable[Any]:
        raise NotImplementedError

    @staticmethod
    def blocking(url: str) -> Add:
        """Connect a blocking client, in a process of the fleet."""
        raise NotImplementedError

    def written(self) -> tuple[int, int]:
        """Log entries and commits to disk so far, of all nodes; zeros if the system does not tell."""
        return 0, 0


class Raftplug(System):
    """Keyed objects over one Redis, with default settings."""

    environment: ClassVar[dict[str, str]] = {}

    async def start(self) -> None:
        stack = self.stack.enter_context(ExitStack())
        cluster = await asyncio.to_thread(three_nodes, stack, "classes.cart", "carts", **self.environment)
        self.url, self.pids, self.version = cluster.url, pids_of(cluster), f"raftplug {raftplug.__version__}"
        self._client = cluster.client
        self._objects = raftplug.async_objects(Cart, self._client, PATIENCE_S)
        await self.fill(0, self.carts)

    async def fill(self, first: int, end: int) -> None:
        # Transactions save the cost of a request for each cart, and several in flight keep all nodes busy.
        for step in range(first, end, FILL_STEP):
            calls = [raftplug.Call(str(key), Cart.add, ITEMS[0]) for key in range(step, end)[:FILL_STEP]]
            transactions = [calls[start : start + FILL_CALLS] for start in range(0, len(calls), FILL_CALLS)]
            await asyncio.gather(*(self._objects.atomically(*transaction) for transaction in transactions))

    def add(self, key: str, name: str, idempotency_key: str | None = None) -> Any:
        cart = self._objects[key]
        return (raftplug.idempotent(cart, idempotency_key) if idempotency_key else cart).add(name)

    def count(self, key: str, name: str) -> Any:
        return self._objects[key].count(name)

    @staticmethod
    def blocking(url: str) -> Add:
        carts = raftplug.objects(Cart, raftplug.Client(url), PATIENCE_S)
        return lambda key, name: carts[key].add(name)

    def written(self) -> tuple[int, int]:
        nodes = self._client.status(PATIENCE_S)["nodes"]
        if not all(each.get("metrics") for each in nodes):  # On a busy host, a node may seem unreachable.
            return 0, 0
        return sum(each["last"] for each in nodes), sum(sum(each["metrics"]["disk"]["counts"]) for each in nodes)


class NotStrict(Raftplug):
    """Keyed objects that answer before the outcome is sealed, which shows the cost of `strict_outcomes`."""

    environment: ClassVar[dict[str, str]] = {"RAFTPLUG_STRICT_OUTCOMES": "false"}


def postgres_programs() -> Path | None:
    """The folder of PostgreSQL's server, which Debian keeps off the PATH."""
    if found := shutil.which("initdb"):
        return Path(found).resolve().parent
    return max((each.parent for each in Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None)


def psycopg_cursor(url: str) -> Any:
    """Return a cursor that prepares each statement and takes parameters as $1, $2, like asyncpg."""
    import psycopg

    return psycopg.RawCursor(psycopg.connect(url, autocommit=True, prepare_threshold=0))


class Postgres(System):
    """A primary and two standbys.  README.md gives the reasons for the settings."""

    needs = "PostgreSQL, asyncpg and psycopg"

    @staticmethod
    def is_installed() -> bool:
        return bool(postgres_programs() and find_spec("asyncpg") and find_spec("psycopg"))

    async def start(self) -> None:
        import asyncpg

        self.directory = Path(tempfile.mkdtemp(prefix="raftplug-per-key-"))
        self._launcher = self.stack.enter_context(closing(Launcher(Stop.TERMINATE, remove=self.directory)))
        self._user = None if os.geteuid() else "postgres"  # It refuses to run as root.
        if self._user:
            shutil.chown(self.directory, self._user)
        port, *standbys = free_ports(3)
        self.url = f"postgresql://postgres@127.0.0.1:{port}/postgres?sslmode=disable"
        self._run("initdb", "--no-locale", "--encoding=UTF8", "--username=postgres", port)
        self._serve(port)
        size = {"min_size": self.connections, "max_size": self.connections}
        self.pool = await self._until(  # Without `reset`, each release of a connection would be a round trip.
            lambda: asyncpg.create_pool(self.url, **size, reset=lambda _: asyncio.sleep(0)),
            OSError,
            asyncpg.CannotConnectNowError,
        )
        self.stack.callback(self.pool.terminate)
        for each in standbys:
            self._run("pg_basebackup", "--write-recovery-conf", "--checkpoint=fast", "-d", self.url, "-D", each)
            self._serve(each)
        both = "select count(*) = 2 from pg_stat_replication where sync_state = 'quorum' and state = 'streaming'"
        await self._until(lambda: self.pool.fetchval(both))
        for statement in (
            "create table carts (key text primary key, items jsonb not null) with (fillfactor = 70)",
            "create table calls (id uuid primary key, result int, at timestamptz default now())",
        ):
            await self.pool.execute(statement)
        await self.fill(0, self.carts)
        self.version = f"PostgreSQL {(await self.pool.fetchval('show server_version')).split()[0]}"

    async def fill(self, first: int, end: int) -> None:
        for statement in (
            f"insert into carts select n, '{json.dumps({ITEMS[0]: 1})}' from generate_series({first}, {end - 1}) n",
            "vacuum analyze",
            "checkpoint",
        ):
            await self.pool.execute(statement)

    def _spawn(self, program: str, *words: object) -> subprocess.Popen[bytes]:
        command = [f"{postgres_programs()}/{program}", *map(str, words)]
        with (self.directory / "log").open("ab") as log:
            return self._launcher.spawn(command, stdout=log, stderr=log, cwd=self.directory, user=self._user)

    def _failure(self, what: object) -> click.ClickException:
        return click.ClickException(f"{type(self).__name__}: {what}\n{(self.directory / 'log').read_text()[-2000:]}")

    async def _until(self, attempt: Callable[[], Awaitable[Any]], *errors: type[Exception]) -> Any:
        """Repeat an attempt while the servers start, and return its first true result."""
        end, reason = time.monotonic() + PATIENCE_S, ""
        while time.monotonic() < end:
            try:
                if result := await attempt():
                    return result
            except errors as error:
                reason = f": {error}"
            await asyncio.sleep(0.2)
        raise self._failure(f"not ready within {PATIENCE_S} s{reason}")

    def _run(self, program: str, *words: object) -> None:
        if self._spawn(program, *words).wait():
            raise self._failure(f"{program} failed")

    def _serve(self, port: int) -> None:
        """Start the server whose directory is named after this port."""
        settings = {
            "listen_addresses": "127.0.0.1",
            "port": port,
            "unix_socket_directories": "",
            "max_connections": self.connections + 50,
            "synchronous_standby_names": "ANY 1 (*)",
            "shared_buffers": f"{machine()['memory_mib'] // 4 // 6}MB",  # Both variants have three servers here.
            "max_wal_size": "4GB",
            "checkpoint_timeout": "30min",
        }
        words = (f"--{name}={value}" for name, value in settings.items())
        server = self._spawn("postgres", "-D", port, *words)
        self.stack.callback(server.send_signal, signal.SIGQUIT)  # No last checkpoint.
        self.pids.append(server.pid)


class Transaction(Postgres):
    """The logic is in Python: lock the row, change it, and write it back."""

    READ = "select items::text from carts where key = $1"
    LOCK = f"{READ} for update"
    WRITE = "update carts set items = $2 where key = $1"

    async def add(self, key: str, name: str, idempotency_key: str | None = None) -> Any:
        async with self.pool.acquire() as connection, connection.transaction():
            items = json.loads(await connection.fetchval(self.LOCK, key))
            items[name] = items.get(name, 0) + 1
            await connection.execute(self.WRITE, key, json.dumps(items))
            if idempotency_key:  # A repetition would fail here, and then read the stored result.
                await connection.execute("insert into calls values ($1, $2)", idempotency_key, items[name])
            return items[name]

    async def count(self, key: str, name: str) -> Any:
        return json.loads(await self.pool.fetchval(self.READ, key)).get(name, 0)

    @staticmethod
    def blocking(url: str) -> Add:
        cursor = psycopg_cursor(url)

        def add(key: str, name: str) -> int:
            with cursor.connection.transaction():
                items: dict[str, int] = json.loads(cursor.execute(Transaction.LOCK, [key]).fetchone()[0])
                items[name] = items.get(name, 0) + 1
                cursor.execute(Transaction.WRITE, [key, json.dumps(items)])
            return items[name]

        return add


class Statement(Postgres):
    """The logic is in SQL: one round trip."""

    COUNT = "coalesce((items ->> $2::text)::int, 0)"
    READ = f"select {COUNT} from carts where key = $1"
    ADD = f"""update carts set items = items || jsonb_build_object($2::text, {COUNT} + 1)
              where key = $1 returning {COUNT} as result"""
    ADD_ONCE = f"with added as ({ADD}) insert into calls select $3, result from added returning result"

    def add(self, key: str, name: str, idempotency_key: str | None = None) -> Any:
        if idempotency_key:
            return self.pool.fetchval(self.ADD_ONCE, key, name, idempotency_key)
        return self.pool.fetchval(self.ADD, key, name)

    def count(self, key: str, name: str) -> Any:
        return self.pool.fetchval(self.READ, key, name)

    @staticmethod
    def blocking(url: str) -> Add:
        cursor = psycopg_cursor(url)
        return lambda key, name: cursor.execute(Statement.ADD, [key, name]).fetchone()[0]


SYSTEMS: dict[str, type[System]] = {
    "raftplug": Raftplug,
    "not_strict": NotStrict,
    "transaction": Transaction,
    "statement": Statement,
}
