"""raftplug-sqlite beside a local SQLite and raftplug-kv, in turns.

python benchmarks/machines/sql.py [--megabytes 2000 | --tables 300]

Inserts per second with 256 in flight, the latency of a lone insert, the cost per statement of a transaction, read-only
pages from four workers, `executemany`, a scan with a date modifier, a connection for each request, and the
nodes' peak memory while a large database is written and then reaches a new node under load.  With
`--tables`, only the nodes' CPU time per statement, on a small schema and on a large one.
"""

from __future__ import annotations

import asyncio
import json
import sqlite3
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import click
from raftplug_kv import KV
from raftplug_sqlite.client import AsyncDatabase
from raftplug_sqlite.dbapi import connect
from raftplug_sqlite.errors import checked

from raftplug.testing import NodeProcesses

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import hosting
from common.figures import write

TABLE, INSERT, ROW = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)", "INSERT INTO t(v) VALUES(?)", ["x" * 20]
COLUMNS = ", ".join(f"column{number} varchar(100)" for number in range(12))
SCHEMA_LOADS = {
    "query": ["SELECT v FROM t WHERE id = 1"],
    "date_query": ["SELECT date('now', id || ' days') FROM t WHERE id = 1"],
    "date_update": ["UPDATE t SET v = date('now', id || ' days') WHERE id = 1"],
    "schema_change": ["CREATE INDEX new ON t(v)", "DROP INDEX new"],
}
Figures = dict[str, list[float]]


def timed(call: Callable[[], object], count: float) -> list[float]:
    """Return the duration of each of `count` calls, in microseconds."""
    times = []
    for _ in range(int(count)):
        began = time.perf_counter()
        call()
        times.append(1e6 * (time.perf_counter() - began))
    return times


async def in_flight(client: Any, each: int) -> float:
    async def insert() -> None:
        database = AsyncDatabase(client)
        for _ in range(each):
            checked(*await database.execute([(INSERT, ROW)]))

    began = time.perf_counter()
    await asyncio.gather(*(insert() for _ in range(256)))
    return 256 * each / (time.perf_counter() - began)


def speed(cluster: NodeProcesses, kv: KV, found: Figures, scale: float) -> None:
    db = connect(cluster.client, autocommit=True)
    with closing(sqlite3.connect(cluster.directory / "local.db", isolation_level=None)) as local:
        local.executescript(f"PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; {TABLE}")
        for _ in range(3):
            found["local"].append(1e6 / statistics.mean(timed(lambda: local.execute(INSERT, ROW), 3000 * scale)))
            found["inserts"].append(asyncio.run(in_flight(cluster.client, max(1, int(60 * scale)))))
            puts, inserts = list[float](), list[float]()
            while len(puts) < 500 * scale:  # In short turns: the host's speed changes within a second.
                puts += timed(lambda: kv.put(b"key", b"x" * 20), 20)
                inserts += timed(lambda: db.execute(INSERT, ROW), 20)
            found["put_us"].append(statistics.median(puts))
            found["insert_us"].append(statistics.median(inserts))
    for count in (500, 5000) * 3:
        db.execute("BEGIN")
        times = timed(lambda: db.execute(INSERT, ROW), count * scale) + timed(db.commit, 1)
        found[f"of_{count}_us"].append(statistics.mean(times))


def pages(open_one: Callable[[], Any]) -> float:
    """Seconds in which four workers serve five pages each: a transaction that reads twice, and takes 200 ms."""

    def work(_: int) -> None:
        with closing(open_one()) as db:
            for _ in range(5):
                db.execute("BEGIN")
                db.execute("SELECT v FROM t WHERE id = 1").fetchall()
                time.sleep(0.2)
                db.execute("SELECT v FROM t WHERE id = 2").fetchall()
                db.rollback()

    with ThreadPoolExecutor(4) as pool:
        return timed(lambda: list(pool.map(work, range(4))), 1)[0] / 1e6


def cpu_s(cluster: NodeProcesses) -> float:
    """The CPU time that the nodes have used, including their threads that have ended."""
    return hosting.cpu_s([node.process.pid for node in cluster.nodes.values()])


def application(cluster: NodeProcesses, found: Figures, scale: float) -> None:
    path, rows = cluster.directory / "local.db", [(f"{number:020}",) for number in range(int(10_000 * scale))]
    with closing(sqlite3.connect(path)) as local, closing(connect(cluster.client)) as db:
        local.execute("PRAGMA synchronous=FULL")
        for _ in range(3 if scale >= 1 else 1):
            found["local_pages_ms"].append(1000 * pages(lambda: sqlite3.connect(path)))
            found["pages_ms"].append(1000 * pages(lambda: connect(cluster.client, isolation_level="SNAPSHOT")))
        for _ in range(9):
            for name, each in (("local_many_us", local), ("many_us", db)):
                found[name] += timed(partial(insert_all, each, rows), 1)
    db, count = connect(cluster.client, autocommit=True), int(500_000 * scale)
    numbers = f"WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < {count})"
    db.execute(f"CREATE TABLE events AS {numbers} SELECT datetime(n, 'unixepoch') at FROM r")
    for _ in range(7):
        for name, limit in (("literal_us", "'2020-01-01 00:00:00'"), ("modifier_us", "datetime('now', '-1 day')")):
            before = cpu_s(cluster)
            db.execute(f"SELECT count(*) FROM events WHERE at > {limit}").fetchall()
            found[name].append(1e6 * (cpu_s(cluster) - before))


def requests(cluster: NodeProcesses, found: Figures, scale: float) -> None:
    """Time a request of one query, with a new connection and with a reused one."""
    open_one = partial(connect, cluster.server.url, autocommit=True)

    def serve(db: Any) -> None:
        db.execute("SELECT v FROM t WHERE id = 1").fetchall()

    def connect_and_serve() -> None:
        with closing(open_one()) as db:
            serve(db)

    for _ in range(7):
        found["connecting_us"].append(statistics.mean(timed(connect_and_serve, max(2, 200 * scale))))
        with closing(open_one()) as kept:
            found["kept_us"].append(statistics.mean(timed(partial(serve, kept), max(2, 200 * scale))))


def schemas(small: NodeProcesses, large: NodeProcesses, found: Figures, tables: int, scale: float) -> None:
    """Measure the nodes' CPU time per statement, in turns on a database with one table and on one with `tables`."""
    others = "".join(
        f"CREATE TABLE t{n}({COLUMNS}); CREATE INDEX i{n} ON t{n}(column0); CREATE INDEX j{n} ON t{n}(column1);"
        for n in range(1, tables)
    )
    turns = []
    for size, cluster, definitions in (("small", small, ""), ("large", large, others)):
        db = connect(cluster.client, autocommit=True)
        db.executescript(f"BEGIN; {TABLE}; INSERT INTO t VALUES(1, ''); {definitions} COMMIT")
        turns.append((size, cluster, db))
    for load, statements in SCHEMA_LOADS.items():
        count = max(1, int((500 if "query" in load else 20) * scale))
        for size, cluster, db in turns * 5:
            before = cpu_s(cluster)
            for sql in statements * count:
                db.execute(sql).fetchall()
            found[f"{load}_{size}_us"].append(1e6 * (cpu_s(cluster) - before) / (count * len(statements)))


def insert_all(db: Any, rows: list[Any]) -> None:
    with db:
        db.executemany(INSERT, rows)


def large(cluster: NodeProcesses, found: Figures, megabytes: int) -> None:
    client, db = cluster.client, connect(cluster.client, autocommit=True)
    term = client.status()["term"]
    for _ in range(megabytes):
        db.execute("INSERT INTO t(v) SELECT zeroblob(1000) FROM json_each(?)", [json.dumps([0] * 977)])
    timed(lambda: db.execute(INSERT, ROW), 1100)  # More than the log keeps behind a snapshot.

    def join() -> float:
        client.snapshot(timeout=600)
        began = time.monotonic()
        cluster.start("n4", "--auto-join")
        while "n4" not in client.members()["voters"]:
            assert time.monotonic() < began + 600, "the new node is stuck"
            time.sleep(0.2)
        query = {"op": "query", "sql": "SELECT count(*) FROM t", "parameters": [], "steps": 10**8}
        assert client.read(query, 600, at="n4")["rows"][0][0] > 977 * megabytes
        return time.monotonic() - began

    with ThreadPoolExecutor(1) as pool:
        joined, times = pool.submit(join), []
        while not joined.done():
            times += timed(lambda: db.execute(INSERT, ROW), 10)
        found["join_s"], found["slowest_ms"] = [joined.result()], [max(times) / 1000]
    states = [Path(f"/proc/{node.process.pid}/status").read_text() for node in cluster.nodes.values()]
    found["peak_mb"] = [max(int(text.partition("VmHWM:")[2].split()[0]) for text in states) * 1024 / 1e6]
    found["elections"] = [client.status()["term"] - term]
    found["megabytes"] = [db.execute("PRAGMA page_count").fetchone()[0] * 4096 / 1e6]


@click.command(help=__doc__)
@click.option("--scale", default=1.0, help="Multiplies the numbers of inserts.")
@click.option("--megabytes", default=200, help="Size of the large database; 0 leaves it out.")
@click.option("--tables", default=0, help="Only compare a schema of this many tables with a schema of one.")
@click.option("--json", "file", type=Path)
def main(scale: float, megabytes: int, tables: int, file: Path | None) -> None:
    found: Figures = defaultdict(list)
    with NodeProcesses("sqlite") as cluster:
        if tables:
            with NodeProcesses("sqlite") as other:
                schemas(cluster, other, found, tables, scale)
        else:
            connect(cluster.client, autocommit=True).execute(TABLE)
            with NodeProcesses("kv") as other:
                speed(cluster, KV(other.client), found, scale)
            application(cluster, found, scale)
            requests(cluster, found, scale)
            if megabytes:
                large(cluster, found, megabytes)
    click.echo(json.dumps({name: list(map(round, runs)) for name, runs in found.items()}))
    write(file, found)


if __name__ == "__main__":
    main()
