"""Checks a concurrent history of transactions on several keys, while nodes are killed and paused.

python plugins/raftplug-sqlite/tests/sql_list_append.py [--seconds 60] [--seed 0] [--locking 0.2] [LEVEL]...

This is the list-append test of Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental
Observations" (2020).  Each key holds a list.  Transactions read lists, and append numbers that are unique.  A list
therefore shows the order of its writes, and a read shows which writes came before it.  That gives a graph of
dependencies between the transactions.  If the graph has a cycle, no serial order explains the history.

Some reads are locking reads.  Every level is judged as serializable, so READ COMMITTED must fail unless all reads lock.
The seed chooses the operations and the faults, but the timing varies from run to run.
"""

import argparse
import graphlib
import itertools
import math
import random
import sqlite3
import sys
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from raftplug_sqlite import CommitUnknown, connect
from raftplug_sqlite.dbapi.session import FOR_UPDATE, PATIENCE

from raftplug.testing import NodeProcesses

sys.path.append(str(Path(__file__).parents[3] / "tests"))

from support.waiting import wait_until

CLIENTS = 6
ACTIVE_KEYS = 4
TRANSACTIONS_PER_KEY = 40  # After this many, a new key replaces the oldest, so that the lists stay short.
LONG_EVERY = 30  # One in this many transactions pauses for so long that a reader loses its turn.
COMMITS_PER_FAULT = 40
FAULTS = ("kill the leader", "pause the leader", "kill a node", "pause a node", "kill all nodes")
# The query returns a row even for a missing key, so that its locking form always locks.
READ = "select coalesce(max(numbers), '') from lists where key = ?"
LOCKING_SHARE = 0.2
APPEND = "insert into lists values(?, ?) on conflict do update set numbers = numbers || ' ' || excluded.numbers"


@dataclass(eq=False)
class Transaction:
    """What a client has seen of one transaction.

    Attributes:
        operations: ("read", key, a tuple of numbers) or ("append", key, a number), in order.
        outcome: "committed", "failed", or "unknown" if the commit got no response.
        locked: when its first locking read began, by `time.monotonic`.
        ended: when it ended.
    """

    operations: list = field(default_factory=list)
    outcome: str = "committed"
    is_long: bool = False
    locked: float = field(default=math.inf, repr=False)
    ended: float = field(default=math.inf, repr=False)

    def of_kind(self, kind):
        return [(key, value) for each, key, value in self.operations if each == kind]


# -- the checker -------------------------------------------------------------------------------------------------------


def anomalies(history, final):
    """Return a description of each way in which a history is not serializable.

    `final` has each key's list after all transactions have ended.  Lists only grow, so it shows the order of writes.
    """
    writers = {append: each for each in history for append in each.of_kind("append")}
    stored = {(key, number) for key, numbers in final.items() for number in numbers}
    found = [f"duplicate: key {key} holds {numbers}" for key, numbers in final.items() if has_duplicates(numbers)]
    found += [f"garbage: no one appended {number} to key {key}" for key, number in stored - writers.keys()]
    # A transaction with an unknown outcome has committed if any of its numbers is stored.
    committed = [each for each in history if each.outcome == "committed" or stored.intersection(each.of_kind("append"))]
    for each in committed:
        if each.outcome == "failed":
            found.append(f"aborted write: {each}")
        elif not stored.issuperset(each.of_kind("append")):
            found.append(f"lost write: {each}")
        found += [f"impossible read of key {key}: {each}" for key in impossible_reads(each, final)]
    # The graph is only defined if every read and write fits the final lists.
    return found or cycles(dependencies(committed, final, writers))


def has_duplicates(numbers):
    return len(set(numbers)) < len(numbers)


def impossible_reads(transaction, final):
    """Yield the key of each read that is no prefix of the final list, or shows the wrong writes of its transaction."""
    own, so_far = set(transaction.of_kind("append")), defaultdict(list)
    for kind, key, value in transaction.operations:
        if kind == "append":
            so_far[key].append(value)
        elif value != final.get(key, ())[: len(value)] or [n for n in value if (key, n) in own] != so_far[key]:
            yield key


def dependencies(committed, final, writers):
    """Return, for each transaction, the transactions that must precede it in a serial order, each with the reason."""
    graph = {each: {} for each in committed}

    def add(earlier, later, reason):
        if earlier is not later:
            graph[later][earlier] = reason

    for key, numbers in final.items():
        for first, second in itertools.pairwise(numbers):
            add(writers[key, first], writers[key, second], f"write-write on key {key}")
    for reader in committed:
        for key, seen in reader.of_kind("read"):
            if seen:
                add(writers[key, seen[-1]], reader, f"write-read on key {key}")
            if missed := final.get(key, ())[len(seen) :]:
                add(reader, writers[key, missed[0]], f"read-write on key {key}")
    return graph


def cycles(graph):
    """Return a list that describes one cycle, or an empty list if there is none."""
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        steps = [f"{first}, then by {graph[second][first]}" for first, second in itertools.pairwise(error.args[1])]
        return ["\n  ".join(["cycle:", *steps])]
    return []


# -- the clients -------------------------------------------------------------------------------------------------------


def numbers_in(text):
    return tuple(map(int, text.split()))


def transact(db, rng, keys, numbers, is_long, locking):
    """Run one random transaction, and return its record.  `locking` is the share of reads that lock."""
    record = Transaction(is_long=is_long)
    count = rng.randint(2, 5)
    pause_at = rng.randrange(1, count) if record.is_long else None
    is_committing = False
    try:
        for step in range(count):
            if step == pause_at:
                time.sleep(1.3 * PATIENCE)
            key = rng.choice(keys)
            if rng.random() < 0.6:
                if locks := rng.random() < locking:
                    record.locked = min(record.locked, time.monotonic())
                [(text,)] = db.execute(READ + FOR_UPDATE * locks, [key])
                record.operations.append(("read", key, numbers_in(text)))
            else:
                record.operations.append(("append", key, number := next(numbers)))
                db.execute(APPEND, [key, str(number)])
        is_committing = True
        db.commit()
    except sqlite3.OperationalError as error:
        record.outcome = "unknown" if is_committing and isinstance(error, CommitUnknown) else "failed"
        db.rollback()
    record.ended = time.monotonic()
    return record


def run_client(url, level, locking, seed, serials, numbers, history, is_over):
    rng = random.Random(seed)
    with closing(connect(url, isolation_level=level)) as db:
        while not is_over.is_set():
            serial = next(serials)
            oldest = serial // TRANSACTIONS_PER_KEY
            keys = range(oldest, oldest + ACTIVE_KEYS)
            history.append(transact(db, rng, keys, numbers, serial % LONG_EVERY == 0, locking))


def disturb(cluster, fault, rng):
    """Inject a fault, and return a time at which it was in effect."""
    ids = sorted(cluster.nodes)
    if "all" not in fault:
        ids = [cluster.leader() if "leader" in fault else rng.choice(ids)]
    if "pause" in fault:
        with cluster.paused(*ids):
            began = time.monotonic()
            time.sleep(rng.uniform(1, 3))
        return began
    cluster.kill(*ids)
    began = time.monotonic()
    for id in ids:
        cluster.start(id)
    cluster.wait_for(*ids)
    return began


def run(level, seconds, seed=0, locking=LOCKING_SHARE):
    """Record a history with every kind of fault, for at least `seconds`.  Return its anomalies and some counts."""
    rng, history, failovers, is_over = random.Random(seed), [], [], threading.Event()

    def commits():
        return [each for each in history if each.outcome == "committed"]

    def wait_for_commits():
        goal = len(commits()) + COMMITS_PER_FAULT
        wait_until(lambda: len(commits()) >= goal or any(each.done() for each in clients), "more commits")

    with NodeProcesses("sqlite") as cluster, ThreadPoolExecutor(CLIENTS) as pool:
        db = cluster.enter_context(closing(connect(cluster.url, autocommit=True)))
        db.execute("create table lists(key integer primary key, numbers text)")
        shared = (itertools.count(), itertools.count(1), history, is_over)
        clients = [pool.submit(run_client, cluster.url, level, locking, rng.random(), *shared) for _ in range(CLIENTS)]
        end = time.monotonic() + seconds
        try:
            for faults, fault in enumerate(itertools.cycle(FAULTS)):
                wait_for_commits()
                if faults >= len(FAULTS) and time.monotonic() > end:
                    break
                began = disturb(cluster, fault, rng)
                if "leader" in fault or "all" in fault:
                    failovers.append(began)
        finally:
            is_over.set()
        for client in clients:
            client.result()
        db.execute("begin immediate")  # Wait for a commit whose outcome is unknown.
        final = {key: numbers_in(text) for key, text in db.execute("select key, numbers from lists")}
        db.rollback()  # `close` would wait for its timeout, since the restarted nodes are stopped first.
    counts = Counter((each.outcome for each in history), faults=faults, long=sum(each.is_long for each in history))
    counts["locked in a failover"] = sum(each.locked < at < each.ended for each in commits() for at in failovers)
    return anomalies(history, final), counts


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("levels", nargs="*", default=["SERIALIZABLE", "SNAPSHOT"], metavar="LEVEL")
    parser.add_argument("--seconds", type=float, default=60, help="for each level")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--locking", type=float, default=LOCKING_SHARE, help="the share of reads that lock")
    options = parser.parse_args()
    has_failed = False
    for level in options.levels:
        found, counts = run(level, options.seconds, options.seed, options.locking)
        print(f"{level}, seed {options.seed}: {len(found)} anomalies, {dict(counts)}", *found[:10], sep="\n")
        has_failed |= bool(found)
    return has_failed


if __name__ == "__main__":
    sys.exit(main())
