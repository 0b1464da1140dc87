"""The classes and the client workload that system/rolling_upgrade.py runs under either release."""

import json
import sys
import threading
import traceback
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime

import raftplug_sqlite
from raftplug_primitives import Lock, Map
from raftplug_queue import Jobs

import raftplug
from raftplug import logged

TIMEOUT_S = 120
MONTH_S = 20
# `write` writes one number, and `read` returns all numbers that a client has written.
Group = namedtuple("Group", "machine write read")


class Journal(raftplug.Replicated):
    def __init__(self):
        self.lines = []

    @raftplug.replicated
    def add(self, name, number):
        self.lines.append((name, number))

    def numbers_of(self, name):
        return [number for author, number in self.lines if author == name]


class Account(Journal):
    """Closes each month with a timer that falls due for all accounts at once, and sends an invoice."""

    def __init__(self):
        super().__init__()
        self.closed_at = {}  # The time at which each month's timer has run.
        self.timer = None

    @raftplug.replicated
    def open(self):
        self._begin(month_at(logged.time()))

    def _begin(self, month):
        self.timer = logged.call_at(datetime.fromtimestamp((month + 1) * MONTH_S, UTC), self._close, month)

    def _close(self, month):
        self.closed_at[month] = logged.time()
        logged.emit(month)
        self._begin(month + 1)

    @raftplug.replicated
    def cancel(self):
        logged.cancel(self.timer)
        return self.closed_at


def month_at(time):
    return int(time // MONTH_S)


ACCOUNTS = raftplug.keyed(Account)


def write_kv(client, name, number):
    client.propose({"op": "append", "key": name, "value": f"{number} "}, TIMEOUT_S)


def read_kv(client, name):
    return list(map(int, client.read({"op": "get", "key": name}, TIMEOUT_S).split()))


def write_primitives(client, name, number):
    """Append to a list that all clients share.  A second holder of the lock would overwrite the number."""
    shared = Map(client, "shared", timeout=TIMEOUT_S)
    with Lock(client, "lock", ttl=TIMEOUT_S, timeout=TIMEOUT_S):
        shared["lines"] = [*shared.get("lines", []), [name, number]]


def read_primitives(client, name):
    return [number for author, number in Map(client, "shared", timeout=TIMEOUT_S)["lines"] if author == name]


def write_sqlite(client, name, number):
    with closing(raftplug_sqlite.connect(client, timeout=TIMEOUT_S, idle_timeout=TIMEOUT_S)) as db, db:
        db.execute("CREATE TABLE IF NOT EXISTS lines(name, number)")
        db.execute("INSERT INTO lines VALUES (?, ?)", (name, number))


def read_sqlite(client, name):
    with closing(raftplug_sqlite.connect(client, autocommit=True, timeout=TIMEOUT_S)) as db:
        return [number for (number,) in db.execute("SELECT number FROM lines WHERE name = ? ORDER BY rowid", (name,))]


def write_queue(client, name, number):
    Jobs(client, name, timeout=TIMEOUT_S).put(str(number))


def read_queue(client, name):
    jobs = Jobs(client, name, timeout=TIMEOUT_S)
    numbers = []
    for _ in range(jobs.stats().ready):
        job = jobs.reserve(TIMEOUT_S)
        job.delete()  # Otherwise it comes again after its time to run.
        numbers.append(int(job.body))
    return numbers


def write_journal(client, name, number):
    raftplug.proxy(Journal, client, TIMEOUT_S).add(name, number)


def read_journal(client, name):
    return raftplug.proxy(Journal, client, TIMEOUT_S).numbers_of(name)


def write_accounts(client, name, number):
    raftplug.objects(Account, client, TIMEOUT_S)[str(number % 10)].add(name, number)


def read_accounts(client, name):
    accounts = raftplug.objects(Account, client, TIMEOUT_S)
    return sorted(number for key in range(10) for number in accounts[str(key)].numbers_of(name))


GROUPS = {
    "kv": Group("kv", write_kv, read_kv),
    "primitives": Group("primitives", write_primitives, read_primitives),
    "sqlite": Group("sqlite", write_sqlite, read_sqlite),
    "queue": Group("queue", write_queue, read_queue),
    "journal": Group(f"{__name__}:Journal", write_journal, read_journal),
    "accounts": Group(f"{__name__}:ACCOUNTS", write_accounts, read_accounts),
}


def work(url, name):
    """Write 0, 1, 2, … to each group until stdin is closed, and print how many were acknowledged.  No call may fail."""
    stop = threading.Event()

    def write(group):
        count = 0
        try:
            with raftplug.Client(url, group) as client:
                while not stop.wait(0.05):
                    GROUPS[group].write(client, name, count)
                    count += 1
        except Exception:
            traceback.print_exc()  # The script watches for it.
            raise
        return count

    with ThreadPoolExecutor(len(GROUPS)) as pool:
        counts = {group: pool.submit(write, group) for group in GROUPS}
        sys.stdin.read()
        stop.set()
    print(json.dumps({group: each.result() for group, each in counts.items()}))
