"""The class and the client workload that system/rolling_upgrade.py runs under either release."""

import json
import sys
import threading
import traceback
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import raftplug_sqlite
from raftplug_primitives import Lock, Map
from raftplug_queue import Jobs

import raftplug

TIMEOUT_S = 120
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


JOURNALS = raftplug.keyed(Journal)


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
    return [int(jobs.reserve(TIMEOUT_S).body) for _ in range(jobs.stats().ready)]


def write_journal(client, name, number):
    raftplug.proxy(Journal, client, TIMEOUT_S).add(name, number)


def read_journal(client, name):
    return raftplug.proxy(Journal, client, TIMEOUT_S).numbers_of(name)


def write_journals(client, name, number):
    raftplug.objects(Journal, client, TIMEOUT_S)[str(number % 10)].add(name, number)


def read_journals(client, name):
    journals = raftplug.objects(Journal, client, TIMEOUT_S)
    return sorted(number for key in range(10) for number in journals[str(key)].numbers_of(name))


GROUPS = {
    "kv": Group("kv", write_kv, read_kv),
    "primitives": Group("primitives", write_primitives, read_primitives),
    "sqlite": Group("sqlite", write_sqlite, read_sqlite),
    "queue": Group("queue", write_queue, read_queue),
    "journal": Group(f"{__name__}:Journal", write_journal, read_journal),
    "journals": Group(f"{__name__}:JOURNALS", write_journals, read_journals),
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
