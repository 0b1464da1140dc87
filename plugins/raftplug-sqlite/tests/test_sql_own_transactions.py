"""A read that waits for a write transaction logs a warning only if its own thread or task has that transaction open."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy as sa
from raftplug_sqlite import connect, mistakes, session
from sqlalchemy.ext.asyncio import create_async_engine

from raftplug.testing import ThreeNodes

WRITE = "insert into t values(2)"


@pytest.fixture
def warnings(monkeypatch, caplog):
    """Shorten a read's wait, and return a function that counts the warnings about it."""
    monkeypatch.setattr(session, "_READER_WAITS_S", 0.2)
    mistakes.warn_once.cache_clear()
    return lambda: sum("same thread or task" in message for message in caplog.messages)


def read(db):
    with db:
        assert db.execute("select a from t").fetchall() == [(1,)]


def in_other_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


@pytest.mark.parametrize("statements", [[WRITE], ["begin immediate"], ["select a from t", WRITE]], ids=" and ".join)
def test_reads_behind_a_transaction_of_their_own_thread_log_one_warning(open_one, warnings, statements):
    writer, reader = open_one(), open_one()
    for sql in statements:
        writer.execute(sql).fetchall()
    read(reader)
    read(reader)
    assert warnings() == 1


def test_read_behind_another_thread_logs_nothing_although_its_thread_has_used_that_connection(open_one, warnings):
    pooled, reader = open_one(check_same_thread=False), open_one()
    pooled.execute(WRITE)
    pooled.rollback()
    in_other_thread(pooled.execute, WRITE)
    read(reader)
    assert warnings() == 0


def test_read_behind_another_thread_logs_nothing_although_its_thread_has_a_snapshot_open(open_one, warnings):
    viewer, writer = open_one(isolation_level="SNAPSHOT"), open_one(check_same_thread=False)
    viewer.execute("select a from t").fetchall()
    in_other_thread(writer.execute, WRITE)
    read(open_one())
    assert warnings() == 0


@pytest.mark.parametrize("is_own", [True, False])
def test_transaction_in_another_cluster_neither_causes_nor_hides_the_warning(open_one, warnings, is_own):
    writer, reader = open_one(check_same_thread=False), open_one()
    writer.execute(WRITE) if is_own else in_other_thread(writer.execute, WRITE)
    with ThreeNodes("sqlite") as others, closing(connect(others.client)) as elsewhere:
        elsewhere.execute("begin immediate")
        read(reader)
    assert warnings() == is_own


@pytest.mark.parametrize("is_same_task", [True, False])
def test_read_behind_a_task_warns_only_in_that_task_and_not_in_its_child(three, open_one, warnings, is_same_task):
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
    assert warnings() == is_same_task
