"""Twenty lock holders run in two processes, while leaders are killed, holders are suspended, and Redis is flushed.

    python plugins/raftplug-primitives/tests/real_processes.py --seconds 60

Each holder increments a number in SQLite with a read and a later write, and passes its fencing token to both.  It is a
violation if the resource rejects a holder that still has the lock, or if an increment is lost.
"""

from __future__ import annotations

import argparse
import itertools
import os
import random
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

import redis
from raftplug_primitives import Lock

from raftplug import Client
from raftplug.errors import ClusterError
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.append(str(Path(__file__).parents[3] / "tests"))

from support.waiting import wait_until

IDS = ("n1", "n2", "n3")
PROCESSES = 2
TTL_S = 1
TABLES = """
CREATE TABLE resource (name TEXT PRIMARY KEY, fence INTEGER NOT NULL, total INTEGER NOT NULL);
CREATE TABLE written (name TEXT, token INTEGER, at REAL);
CREATE TABLE refused (name TEXT, token INTEGER, was_held INTEGER);
INSERT INTO resource VALUES ('a', 0, 0), ('b', 0, 0);
"""


class Outcome(NamedTuple):
    """What is in the database after a run.

    Attributes:
        written: increments that the resource has accepted.
        refused: increments that the resource has rejected because the lock was lost.
        late: the longest time without an increment, in seconds.
        violations: a description of each violation.
    """

    written: int
    refused: int
    late: float
    violations: list[str]


# -- a process with holders --------------------------------------------------------------------------------------------


is_to_stop = threading.Event()
"""If set, the next holder suspends its process between its read and its write."""
writes = threading.Lock()
"""A mutex for this process's database access: a process must not be suspended while it has the database locked."""


def increment(database: sqlite3.Connection, name: str, token: int) -> bool:
    """Read the number, and write it later.  Returns False if the resource has seen a higher token."""
    fields = {"name": name, "token": token}
    # The read must raise the fence, too: otherwise an earlier holder could still write between the read and the write.
    first = "UPDATE resource SET fence = :token WHERE name = :name AND fence < :token RETURNING total"
    with writes:
        found = database.execute(first, fields).fetchall()
    if not found:
        return False
    if is_to_stop.is_set():
        is_to_stop.clear()
        with writes:
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)  # Stops immediately, holding the mutex.
    time.sleep(random.choice((0, 0.001, 0.01)))
    with writes, database:
        database.execute("BEGIN IMMEDIATE")
        then = "UPDATE resource SET total = :total WHERE name = :name AND fence <= :token"
        if not database.execute(then, {**fields, "total": found[0][0] + 1}).rowcount:
            return False
        database.execute("INSERT INTO written VALUES (?, ?, ?)", (name, token, time.time()))
    return True


def hold(client: Client, file: str, name: str, is_over: threading.Event) -> None:
    lock = Lock(client, name, ttl=TTL_S)
    with closing(sqlite3.connect(file, timeout=60, isolation_level=None)) as database:
        while not is_over.is_set():
            with suppress(ClusterError):
                if lock.acquire(1):
                    if not increment(database, name, lock.token):
                        with writes:
                            row = (name, lock.token, lock.is_held())
                            database.execute("INSERT INTO refused VALUES (?, ?, ?)", row)
                    lock.release()


def work(url: str, file: str) -> None:
    """Run the holders until standard input closes.  Each input line suspends the process."""
    is_over = threading.Event()
    with Client(url, "locks") as client:
        client.members(timeout=60)
        threads = [threading.Thread(target=hold, args=(client, file, name, is_over)) for name in 5 * "ab"]
        for thread in threads:
            thread.start()
        print("ready", flush=True)
        for _ in sys.stdin:
            is_to_stop.set()
        is_over.set()
        for thread in threads:
            thread.join()


# -- the run -----------------------------------------------------------------------------------------------------------


class Run:
    """The node and holder processes, and the faults that can be injected into them."""

    def __init__(self, server: EmbeddedServer, directory: Path, database: sqlite3.Connection, stack: ExitStack) -> None:
        self.database = database
        self.server = server
        self.redis = stack.enter_context(redis.Redis.from_url(server.url))
        self.stack = stack
        self.nodes = stack.enter_context(
            NodeProcesses("primitives", url=server.url, directory=directory, group="locks")
        )
        self.workers: list[subprocess.Popen[bytes]] = []
        self.client = self.nodes.client

    def employ(self, file: Path) -> None:
        """Start the holder processes, and wait until they are ready."""
        command = [sys.executable, __file__, "--work", self.server.url, str(file)]
        for _ in range(PROCESSES):
            worker = self.stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            self.stack.callback(worker.kill)
            self.workers.append(worker)
        for worker in self.workers:
            assert worker.stdout is not None and worker.stdout.readline() == b"ready\n"

    def dismiss(self) -> Iterator[str]:
        """Stop the holder processes, and yield a violation for each nonzero exit code."""
        for worker in self.workers:
            assert worker.stdin is not None
            worker.stdin.close()
        for worker in self.workers:
            if code := worker.wait(60):
                yield f"a process ended with {code}"

    def kill_leader(self) -> None:
        leader = self.client.status()["leader"]
        if leader is not None:
            self.nodes.kill(leader)
            time.sleep(0.5)
            self.nodes.start(leader)

    def suspend_holders(self) -> None:
        """Suspend one holder process until the other has incremented both numbers."""
        worker = random.choice(self.workers)
        assert worker.stdin is not None
        worker.stdin.write(b"stop\n")
        worker.stdin.flush()
        os.waitid(os.P_PID, worker.pid, os.WSTOPPED)
        before = self.totals()
        wait_until(lambda: all(now > then for now, then in zip(self.totals(), before, strict=True)), "others go on")
        worker.send_signal(signal.SIGCONT)

    def totals(self) -> list[int]:
        return [total for (total,) in self.database.execute("SELECT total FROM resource ORDER BY name")]

    def flush(self) -> None:
        self.redis.flushall()


def run(seconds: float) -> Outcome:
    """Run the holders for `seconds`, with a fault about every second."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftplug-holders-")))
        file = directory / "resource.db"
        database = stack.enter_context(closing(sqlite3.connect(file)))
        database.executescript(f"PRAGMA journal_mode = WAL; {TABLES}")
        run = Run(stack.enter_context(EmbeddedServer()), directory, database, stack)
        run.employ(file)
        ends_at = time.monotonic() + seconds
        for fault in itertools.cycle((run.suspend_holders, run.kill_leader, run.flush)):
            time.sleep(0.3)
            if time.monotonic() >= ends_at:
                break
            fault()
        return look(database, list(run.dismiss()))


def look(database: sqlite3.Connection, violations: list[str]) -> Outcome:
    for name, token in database.execute("SELECT name, token FROM refused WHERE was_held"):
        violations.append(f"{name!r} was refused with token {token} while it was held")
    for name, total, count in database.execute(
        "SELECT name, total, (SELECT count(*) FROM written WHERE written.name = resource.name) FROM resource"
    ):
        if total != count:
            violations.append(f"{name!r} is {total} after {count} increments")
    times = [at for (at,) in database.execute("SELECT at FROM written ORDER BY at")]
    refused = database.execute("SELECT count(*) FROM refused").fetchone()[0]
    late = max((after - before for before, after in itertools.pairwise(times)), default=0.0)
    return Outcome(len(times), refused, round(late, 1), violations)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--work", nargs=2, metavar=("URL", "FILE"), help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.work:
        work(*arguments.work)
        return 0
    outcome = run(arguments.seconds)
    print(outcome)
    return int(bool(outcome.violations))


if __name__ == "__main__":
    sys.exit(main())
