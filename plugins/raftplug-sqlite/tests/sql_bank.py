"""Eight ORM clients transfer money while nodes and the Redis are killed.

python plugins/raftplug-sqlite/tests/sql_bank.py [SECONDS]
"""

import itertools
import random
import sys
import threading
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import sqlalchemy as sa
from raftplug_sqlite.dbapi import CommitUnknown
from sqlalchemy.orm import Session, declarative_base

from raftplug.testing import NodeProcesses

sys.path.append(str(Path(__file__).parents[3] / "tests"))

from support.waiting import wait_until

Base = declarative_base()


class Account(Base):
    __tablename__ = "accounts"
    id = sa.Column(sa.Integer, primary_key=True)
    balance = sa.Column(sa.Integer)


class Transfer(Base):
    __tablename__ = "transfers"
    id = sa.Column(sa.Integer, primary_key=True)
    name = sa.Column(sa.String)
    source, target, amount = (sa.Column(sa.Integer) for _ in range(3))


def transfer(engine, outcomes, over):
    while not over.is_set():
        name, amount = uuid.uuid4().hex, random.randint(1, 50)
        try:
            with Session(engine) as session, session.begin():
                source, target = (session.get(Account, id) for id in random.sample(range(10), 2))
                source.balance -= amount
                session.flush()
                target.balance += amount
                session.add(Transfer(name=name, source=source.id, target=target.id, amount=amount))
            outcomes[name] = "acknowledged"
        except sa.exc.OperationalError as error:
            outcomes[name] = "unknown" if isinstance(error.orig, CommitUnknown) else "refused"


def disturb(cluster, fault):
    if fault == "redis":
        cluster.server.kill()
        cluster.server.restart()
        return
    ids = list(cluster.nodes)
    ids = {"all": ids, "any": [random.choice(ids)], "leader": [cluster.client.status()["leader"] or "n1"]}[fault]
    for id in ids:
        cluster.nodes[id].end()
    for id in ids:
        cluster.start(id)


def verify(cluster, outcomes, id):
    def rows(sql):
        query = {"op": "query", "sql": sql, "parameters": [], "steps": 10**8}
        return cluster.client.read(query, 60, at=id)["rows"]

    moved = "(select total(amount * ((target = a.id) - (source = a.id))) from transfers)"
    assert rows(f"select sum(balance), sum(balance != 1000 + {moved}) from accounts a") == [[10_000, 0]]
    found = Counter()
    for start in range(0, 2 * len(outcomes), 5000):
        found.update(name for (name,) in rows(f"select name from transfers limit 5000 offset {start}"))
    for name, outcome in outcomes.items():
        assert found[name] in {"acknowledged": [1], "refused": [0], "unknown": [0, 1]}[outcome], (name, outcome)


def run(seconds):
    with NodeProcesses("sqlite") as cluster, ThreadPoolExecutor(8) as pool:
        engine = sa.create_engine("sqlite+raftplug://", connect_args={"url": cluster.server.url}, pool_size=8)
        cluster.callback(engine.dispose)
        Base.metadata.create_all(engine)
        with Session(engine) as session, session.begin():
            session.add_all(Account(id=id, balance=1000) for id in range(10))
        outcomes, over, end = {}, threading.Event(), time.monotonic() + seconds
        clients = [pool.submit(transfer, engine, outcomes, over) for _ in range(8)]
        try:
            for faults, fault in enumerate(itertools.cycle(("leader", "redis", "any", "all"))):
                goal = len(outcomes) + 20 + 2 * seconds
                wait_until(lambda goal=goal: len(outcomes) >= goal, "more transfers")
                if faults >= 2 and time.monotonic() > end:
                    break
                disturb(cluster, fault)
        finally:
            over.set()
        for client in clients:
            client.result()
        for id in cluster.nodes:
            verify(cluster, outcomes, id)
        return Counter(outcomes.values(), faults=faults)


if __name__ == "__main__":
    print(run(float(sys.argv[1]) if sys.argv[1:] else 90))
