"""Transactions that only read need no quorum after they have begun, and pass the turn on ahead of the Raft log."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from raftplug_sqlite.client import handover, pages
from raftplug_sqlite.dbapi import session
from raftplug_sqlite.machine import operations, readers

from support.waiting import wait_until

READ = "select a from t"


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    """Keep a slow host from turning the paths under test into their fallbacks."""
    for module in (handover, pages, readers):
        monkeypatch.setattr(module, "AHEAD_S", 30)
    monkeypatch.setattr(session, "PATIENCE", 30)


@pytest.fixture
def reads(three, open_one, monkeypatch):
    """The operation and the consistency of each read that the client sends."""
    reads, read_async = [], three.client.read_async

    def record(query, timeout=10, *, consistency="linearizable", at=None):
        reads.append(("ahead" if query.get("ahead") else query["op"], consistency))
        return read_async(query, timeout, consistency=consistency, at=at)

    monkeypatch.setattr(three.client, "read_async", record)
    return reads


def read_behind(holder, db, reads):
    """Let `db` read while `holder` has the turn, and then end that transaction."""
    reads.clear()
    with ThreadPoolExecutor(1) as pool:
        rows = pool.submit(lambda: db.execute(READ).fetchall())
        wait_until(lambda: ("ahead", "stale") in reads, "the query is sent ahead")
        holder.commit()
        return rows.result()


@pytest.fixture
def early(open_one, reads, monkeypatch):
    """A connection that has read, although the rollback of the transaction before it is not in the log yet."""
    first, second, third = open_one(), open_one(), open_one()
    first.execute("update t set a = 2")
    assert read_behind(first, second, reads) == [(2,)]
    monkeypatch.setattr(handover, "_POSTPONE_S", 60)
    assert read_behind(second, third, reads) == [(2,)]
    assert reads == [("ahead", "stale"), ("leave", "stale")]
    yield third
    release(third)


def release(db):
    db._client.sleep_async(0, then=lambda _: handover.send_rollbacks(db._client))


@pytest.mark.parametrize("level", ["SERIALIZABLE", "SNAPSHOT"])
def test_only_a_transaction_that_has_written_asks_a_quorum(open_one, reads, level):
    db = open_one(isolation_level=level)
    db.execute(READ)
    assert reads == [("query", "stale")]
    db.execute("update t set a = 2")
    assert db.execute(READ).fetchall() == [(2,)] and reads[-1] == ("query", "linearizable")


@pytest.mark.parametrize("statement", ["update t set a = 3", f"{READ} /* FOR UPDATE */"])
def test_write_that_overtakes_the_previous_rollback_keeps_its_turn(three, early, monkeypatch, statement):
    def release_and_wait(*arguments):
        release(early)
        return wait_async(*arguments)

    wait_async, ticket = three.client.wait_async, early._session.ticket
    monkeypatch.setattr(three.client, "wait_async", release_and_wait)
    early.execute(statement)
    assert (early._session.ticket, early._session.must_wait) == (ticket, True)


def test_read_that_a_replica_cannot_answer_keeps_its_turn(three, early, monkeypatch):
    """Without "exact", a node refuses the ticket until the log has given it the turn."""

    def release_and_wait(*arguments):
        release(early)
        return wait_async(*arguments)

    def lagging(query, timeout=10, *, consistency="linearizable", at=None):
        return read_async(query | {"ticket": 1} if query.get("exact") else query, timeout, consistency=consistency)

    wait_async, read_async, ticket = three.client.wait_async, three.client.read_async, early._session.ticket
    monkeypatch.setattr(three.client, "wait_async", release_and_wait)
    monkeypatch.setattr(three.client, "read_async", lagging)
    assert early.execute(READ).fetchall() == [(2,)] and early._session.ticket == ticket


def test_postponed_rollback_is_sent_with_the_next_request_for_a_ticket(three, open_one, early):
    assert len(three.client.read({"op": "transactions"})) == 2
    open_one(isolation_level="SNAPSHOT").execute(READ)
    assert [each["id"] for each in three.client.read({"op": "transactions"})] == [early._session.ticket]


def test_nodes_of_an_earlier_release_are_asked_with_a_quorum(open_one, reads, monkeypatch):
    def parse(request):
        if "exact" in request:
            raise ValueError("query: unknown field 'exact'")
        return queries.parse(request)

    queries = operations.QUERIES
    monkeypatch.setattr(operations, "QUERIES", SimpleNamespace(parse=parse))
    first, second = open_one(), open_one()
    first.execute("update t set a = 2")
    assert read_behind(first, second, reads) == [(2,)]
    assert reads[-1] == ("query", "linearizable")
