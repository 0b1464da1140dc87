"""A statement waits for a write transaction, unless its own thread or task has that transaction open."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy as sa
from raftplug_sqlite import connect
from raftplug_sqlite.client import tickets
from raftplug_sqlite.dbapi import read_tickets, session
from sqlalchemy.ext.asyncio import create_async_engine

from raftplug import was_executed
from raftplug.testing import ThreeNodes
from support.waiting import wait_until

WRITE = "insert into t values(2)"


@pytest.fixture
def skips(monkeypatch):
    """Shorten a read's wait, and return a function that tells whether any read has skipped it."""
    monkeypatch.setattr(read_tickets, "_READER_WAITS_S", 0.2)
    answers, original = [], session.Session._is_behind_own_writer
    monkeypatch.setattr(
        session.Session, "_is_behind_own_writer", lambda client: answers.append(original(client)) or answers[-1]
    )
    return lambda: any(answers)


def read(db):
    with db:
        assert db.execute("select a from t").fetchall() == [(1,)]


def in_other_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


@pytest.mark.parametrize("statements", [[WRITE], ["begin immediate"], ["select a from t", WRITE]], ids=" and ".join)
def test_reads_behind_a_transaction_of_their_own_thread_do_not_wait(open_one, skips, statements):
    writer, reader = open_one(), open_one()
    for sql in statements:
        writer.execute(sql).fetchall()
    read(reader)
    read(reader)
    assert skips()


def test_read_behind_another_thread_waits_although_its_thread_has_used_that_connection(open_one, skips):
    pooled, reader = open_one(check_same_thread=False), open_one()
    pooled.execute(WRITE)
    pooled.rollback()
    in_other_thread(pooled.execute, WRITE)
    read(reader)
    assert not skips()


def test_read_behind_another_thread_waits_although_its_thread_has_a_snapshot_open(open_one, skips):
    viewer, writer = open_one(isolation_level="SNAPSHOT"), open_one(check_same_thread=False)
    viewer.execute("select a from t").fetchall()
    in_other_thread(writer.execute, WRITE)
    read(open_one())
    assert not skips()


@pytest.mark.parametrize("is_own", [True, False])
def test_transaction_in_another_cluster_does_not_matter(open_one, skips, is_own):
    writer, reader = open_one(check_same_thread=False), open_one()
    writer.execute(WRITE) if is_own else in_other_thread(writer.execute, WRITE)
    with ThreeNodes("sqlite") as others, closing(connect(others.client)) as elsewhere:
        elsewhere.execute("begin immediate")
        read(reader)
    assert skips() == is_own


@pytest.mark.parametrize("is_same_task", [True, False])
def test_read_behind_a_task_skips_the_wait_only_in_that_task_and_not_in_its_child(three, open_one, skips, is_same_task):
    engine = create_async_engine("sqlite+raftplug://", connect_args={"url": three.client})

    async def read():
        async with engine.connect() as db:
            assert await db.scalar(sa.text("select count(*) from t")) == 1

    async def write():
        async with engine.begin() as db:
            await db.execute(sa.text(WRITE))
            await (read() if is_same_task else asyncio.create_task(read()))
        await engine.dispose()

    asyncio.run(write())
    assert skips() == is_same_task


@pytest.mark.parametrize("options", [{}, {"autocommit": True}, {"isolation_level": "SNAPSHOT"}], ids=str)
@pytest.mark.parametrize(
    "statements",
    [
        [WRITE],
        ["begin immediate"],
        ["create table c(a)"],
        ["select a from t", WRITE],
        ["begin", "select 1 /* FOR UPDATE */"],
    ],
    ids=" and ".join,
)
def test_write_behind_a_transaction_of_its_own_thread_fails_at_once(three, open_one, options, statements):
    writer, second = open_one(), open_one(**options)
    writer.execute("insert into t values(3)")
    for sql in statements[:-1]:
        second.execute(sql)
    with pytest.raises(sqlite3.OperationalError, match="database is locked: this thread") as caught:
        second.execute(statements[-1])
    assert was_executed(caught.value) is False
    wait_until(lambda: len(three.client.read({"op": "transactions"})) == 1, "the second ticket is released")
    writer.commit()
    second.rollback()
    assert second.execute("select a from t order by a").fetchall() == [(1,), (3,)]


def test_write_in_a_pool_waits_for_a_transaction_that_an_earlier_job_of_its_thread_has_begun(three, open_one):
    first, second = open_one(), open_one()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(first.execute, WRITE).result()
        deleted = pool.submit(second.execute, "delete from t")
        wait_until(lambda: deleted.done() or len(three.client.read({"op": "transactions"})) == 2, "the write waits")
        first.commit()
        assert deleted.result().rowcount == 2


def test_write_in_another_thread_than_the_main_one_fails_if_its_own_transaction_stays_open(open_one, monkeypatch):
    def write_twice():
        first.execute(WRITE)
        second.execute("delete from t")

    monkeypatch.setattr(tickets, "_POOL_WAITS_S", 0.05)
    first, second = open_one(), open_one()
    with pytest.raises(sqlite3.OperationalError, match="database is locked: this thread"):
        in_other_thread(write_twice)


def test_write_in_a_pool_queues_again_once_another_thread_has_continued_the_transaction(open_one, monkeypatch):
    def continue_elsewhere():
        in_other_thread(first.execute, "select 1")
        return True

    def requeue(db, *arguments, **options):
        in_other_thread(first.commit)
        return turn(db, *arguments, **options)

    first, second, turn = open_one(), open_one(), tickets.Tickets.turn
    first.execute(WRITE)
    monkeypatch.setattr(tickets, "_POOL_WAITS_S", 0)
    monkeypatch.setattr(tickets, "may_be_pooled", continue_elsewhere)
    monkeypatch.setattr(tickets.Tickets, "turn", requeue)
    assert second.execute("delete from t").rowcount == 2


def test_write_waits_for_a_transaction_that_its_thread_has_passed_on(three, open_one):
    def commit_once_awaited():
        wait_until(lambda: len(three.client.read({"op": "transactions"})) == 2, "the second write waits")
        passed_on.commit()

    passed_on = open_one()
    passed_on.execute(WRITE)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(passed_on.execute, "select 1").result()
        committed = pool.submit(commit_once_awaited)
        assert open_one().execute("delete from t").rowcount == 2
        committed.result()
