"""`Database` and `AsyncDatabase` on a node, which has no timer: their waits are bounded, and start no thread."""

import asyncio
import sqlite3
import threading

import pytest
from raftplug_sqlite.client import AsyncDatabase, Database, requests

INSERT = [("insert into t values(2)", ())]


@pytest.fixture
def node(three, open_one):
    return next(iter(three.nodes.values()))


@pytest.fixture
def new_threads(node, monkeypatch):
    """The threads that the test's own thread starts."""
    started, start, own = [], threading.Thread.start, threading.current_thread()

    def record(thread):
        if threading.current_thread() is own:
            started.append(thread)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", record)
    return started


def test_transaction_on_a_node_starts_no_thread(node, open_one, new_threads):
    database = Database(node, timeout=60)
    database.begin()
    database.execute(INSERT)
    database.commit()
    assert new_threads == []
    assert open_one().execute("select count(*) from t").fetchall() == [(2,)]


def test_waiting_writes_on_a_node_time_out_or_succeed_without_a_thread(node, open_one, new_threads, monkeypatch):
    async def write(blocker):
        patient = asyncio.create_task(AsyncDatabase(node, timeout=60).execute(INSERT))
        with pytest.raises(sqlite3.OperationalError, match="database is locked"):
            await AsyncDatabase(node, timeout=0.2).begin()
        assert not patient.done()
        blocker.rollback()
        await patient

    (blocker := open_one()).execute("begin immediate")
    with pytest.raises(sqlite3.OperationalError, match="database is locked"):
        Database(node, timeout=0.2).begin()
    monkeypatch.setattr(requests, "wait_done", lambda *_: pytest.fail("the wait blocks the event loop"))
    asyncio.run(write(blocker))
    assert new_threads == []
    assert blocker.execute("select count(*) from t").fetchall() == [(2,)]
