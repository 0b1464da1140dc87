"""Every wait of the client (for the turn, a lease and a snapshot) behind a statement that outlasts that wait's limit.

The limits are shortened.  A statement that ends with `SLOW` takes longer than a lease, on every replica.
"""

import asyncio
import sqlite3
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from raftplug_sqlite import TransactionEnded
from raftplug_sqlite.client import AsyncDatabase, Database
from raftplug_sqlite.dbapi import read_tickets
from raftplug_sqlite.engine.engine import Engine
from raftplug_sqlite.machine.machine import Machine
from sqlalchemy.ext.asyncio import create_async_engine

from raftplug import was_executed
from support.waiting import wait_until

LEASE_S, TIMEOUT_S = 3.0, 9.0
SLOW = " -- slow"
ALL, INCREMENT = "select a from t order by a", "update t set a = a + 1 where a < 10"
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def slow(three, open_one, monkeypatch):
    """Shorten the limits, and slow down statements.  `runs` counts their starts on the three replicas."""
    for name, module in list(sys.modules.items()):
        if name.startswith("raftplug_sqlite."):
            for constant in vars(module).keys() & {"LEASE_S", "LEASE_US"}:
                monkeypatch.setattr(module, constant, LEASE_S if constant == "LEASE_S" else int(LEASE_S * 1e6))
    monkeypatch.setattr(read_tickets, "_READER_WAITS_S", LEASE_S / 2)
    state, run = SimpleNamespace(runs=[], seconds=1.5 * LEASE_S, is_over=threading.Event()), Engine.run

    def run_slowly(engine, sql, *rest, **named):
        result = run(engine, sql, *rest, **named)
        if sql.endswith(SLOW) and result.get("error") != "NotReadOnly":
            state.runs.append(sql)
            end = time.monotonic() + state.seconds
            while time.monotonic() < end and not state.is_over.wait(0.01):
                engine.steps += 1
        return result

    monkeypatch.setattr(Engine, "run", run_slowly)
    yield state
    state.is_over.set()


@pytest.fixture
def start(slow):
    with ThreadPoolExecutor(20) as pool:
        yield pool.submit
        slow.is_over.set()


def queue(three):
    return [each["id"] for each in three.client.read({"op": "transactions"}, 60)]


def values(db):
    with db:
        return [a for (a,) in db.execute(ALL)]


def commit(db, *statements):
    """Run a transaction, and return the rows of its last statement."""
    with db:
        return [db.execute(sql).fetchall() for sql in statements][-1]


def until_running(slow, count=1):
    wait_until(lambda: len(slow.runs) >= count, "the statement runs")


def writers(three, open_one):
    """Return a function for each kind of writer.  It inserts the value that it is given."""
    insert = "insert into t values({})".format
    node = next(iter(three.nodes.values()))

    def with_database(target):
        def write(value):
            database = Database(target, timeout=60)
            database.begin()
            database.execute([(insert(value), ())])
            database.commit()

        return write

    async def with_async_database(value):
        database = AsyncDatabase(three.client, timeout=60)
        await database.begin()
        await database.execute([(insert(value), ())])
        await database.commit()

    async def with_async_engine(value):
        engine = create_async_engine("sqlite+raftplug://", connect_args={"url": three.client, "timeout": 60})
        async with engine.begin() as db:
            await db.exec_driver_sql(insert(value))
        await engine.dispose()

    def after(*statements, **options):
        return lambda value: commit(open_one(timeout=60, **options), *statements, insert(value))

    unaffected = "select a from t where a < 0"
    return [
        after(),
        after("begin immediate"),
        after("savepoint s"),
        after(unaffected),
        after(unaffected, isolation_level="SNAPSHOT"),
        after(autocommit=True),
        with_database(three.client),
        with_database(node),
        lambda value: Database(node, timeout=60).execute([(insert(value), ())]),
        lambda value: asyncio.run(with_async_database(value)),
        lambda value: asyncio.run(with_async_engine(value)),
    ]


# -- the transaction that runs the statement ---------------------------------------------------------------------------


@pytest.mark.parametrize(("sql", "runs"), [("create index i on t(a)", 1), (INCREMENT, 2)])
def test_a_long_first_statement_commits_once_and_the_writers_behind_it_succeed(three, open_one, slow, start, sql, runs):
    db = open_one(timeout=60)
    first = start(commit, db, sql + SLOW)
    until_running(slow)
    others = [start(write, 10 + number) for number, write in enumerate(writers(three, open_one))]
    for each in (first, *others):
        each.result()
    assert values(db) == [2 if sql == INCREMENT else 1, *range(10, 10 + len(others))]
    assert commit(db, "select count(*) from sqlite_schema where name = 'i'") == [(sql != INCREMENT,)]
    assert len(slow.runs) == 3 * runs


def test_a_long_first_statement_commits_once_with_the_asyncio_dialect(three, open_one):
    async def main():
        engine = create_async_engine("sqlite+raftplug://", connect_args={"url": three.client})
        async with engine.begin() as db:
            assert (await db.execute(sa.text(f"{INCREMENT} returning a{SLOW}"))).all() == [(2,)]
        await engine.dispose()

    asyncio.run(main())
    assert values(open_one()) == [2]


def test_a_transaction_on_a_node_survives_its_long_statement(three, open_one):
    database = Database(next(iter(three.nodes.values())))
    database.begin()
    database.execute([(INCREMENT + SLOW, ())])
    database.commit()
    assert values(open_one()) == [2]


def test_a_first_statement_that_takes_most_of_a_lease_runs_once_and_keeps_its_turn(open_one, slow):
    db, slow.seconds = open_one(), 0.7 * LEASE_S
    with db:
        db.execute(INCREMENT + SLOW)
        time.sleep(LEASE_S / 2)
    assert values(db) == [2]


def test_a_transaction_continues_after_its_long_first_statement_violates_a_constraint(open_one):
    with open_one() as db:
        db.execute("savepoint s")
        with pytest.raises(sqlite3.IntegrityError):
            db.execute("insert into t values(1)" + SLOW)
        db.execute("rollback to s")
        db.execute(INCREMENT)
    assert values(db) == [2]


def test_a_long_first_statement_that_exceeds_its_steps_is_not_repeated(open_one, slow):
    endless = "with r(n) as (select 1 union all select n + 1 from r) select max(n) from r"
    db = open_one(steps=1000)
    with pytest.raises(sqlite3.OperationalError, match="limit of steps"), db:
        db.execute(f"update t set a = ({endless}){SLOW}")
    assert values(db) == [1]
    assert len(slow.runs) <= 3


def test_a_long_query_after_a_write_ends_no_transaction(open_one, slow, start):
    db = open_one()
    first = start(commit, db, INCREMENT, ALL + SLOW)
    until_running(slow)
    assert commit(open_one(), "begin immediate", INCREMENT, ALL) == [(3,)]
    assert first.result() == [(2,)]


# -- the turn ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("begin", ["begin immediate", "begin exclusive"])
def test_begin_immediate_returns_only_after_the_other_transaction_has_ended(open_one, slow, start, begin):
    holder, db = open_one(), open_one()
    holder.execute("begin immediate")
    statement = start(holder.execute, INCREMENT + SLOW)
    until_running(slow)
    began = start(db.execute, begin)
    statement.result()
    assert not began.done()
    holder.commit()
    began.result()
    assert commit(db, ALL, INCREMENT, ALL) == [(3,)]


def test_writers_that_were_already_waiting_keep_their_places(three, open_one, slow, start):
    holder = open_one()
    holder.execute("begin immediate")
    others = []
    for write in writers(three, open_one):
        # A transaction that starts by reading may leave the queue, and so has no fixed place.
        if len(others) == 3:
            others.append(None)
            continue
        count = len(queue(three))
        others.append(start(write, 10 + len(others)))
        wait_until(lambda count=count: len(queue(three)) > count, "the writer waits")
    commit(holder, INCREMENT + SLOW)
    for each in filter(None, others):
        each.result()
    in_order = [a for (a,) in commit(holder, "select a from t where a >= 10 order by rowid")]
    assert in_order == [10 + number for number, each in enumerate(others) if each]


def test_an_autocommit_write_queues_again_if_its_ticket_expires_during_its_turn(three, open_one, start, monkeypatch):
    holder, db = open_one(), open_one(autocommit=True)
    holder.execute(INCREMENT)
    propose, delayed = db._session.requests.propose, []

    def propose_late(transition):
        if transition["op"] == "execute" and "ticket" in transition and not delayed:
            delayed.append(open_one(autocommit=True).execute(INCREMENT + SLOW))
            wait_until(lambda: not queue(three), "the ticket expires")
        return propose(transition)

    monkeypatch.setattr(db._session.requests, "propose", propose_late)
    write = start(db.execute, INCREMENT)
    wait_until(lambda: len(queue(three)) == 2, "the write waits")
    holder.commit()
    write.result()
    assert values(db) == [4]


@pytest.mark.parametrize("options", [{}, {"autocommit": True}], ids=["transaction", "autocommit"])
def test_a_killed_writer_does_not_queue_again_however_long_it_has_waited(three, open_one, start, options):
    holder = open_one()
    holder.execute(INCREMENT)
    write = start(commit, open_one(**options), INCREMENT)
    wait_until(lambda: len(queue(three)) == 2, "the write waits")
    time.sleep(LEASE_S)
    three.client.propose({"op": "rollback", "ticket": queue(three)[1]})
    with pytest.raises(TransactionEnded):
        write.result()
    holder.commit()
    assert values(holder) == [2]


def assert_locked_after_timeout(db, sql):
    """The wait must end well before it would if `timeout` restarted after the long statement."""
    began = time.monotonic()
    with pytest.raises(sqlite3.OperationalError, match="database is locked") as caught:
        db.execute(sql)
    assert TIMEOUT_S <= time.monotonic() - began < TIMEOUT_S + LEASE_S
    assert was_executed(caught.value) is False


@pytest.mark.parametrize("sql", ["begin immediate", INCREMENT])
@pytest.mark.parametrize("is_running", [False, True], ids=["behind an idle transaction", "behind a statement"])
def test_queuing_again_does_not_restart_the_timeout(open_one, slow, start, monkeypatch, sql, is_running):
    db, blocker = open_one(timeout=TIMEOUT_S), open_one()
    take, requests = db._session._tickets.take, []

    def take_behind_the_blocker(*arguments):
        if requests:
            start(blocker.execute, "begin immediate").result()  # Behind its own thread, `db` would not wait at all.
            if is_running:
                slow.seconds, count = 60, len(slow.runs)
                requests.append(start(blocker.execute, INCREMENT + SLOW))
                until_running(slow, count + 3)
        requests.append(None)
        return take(*arguments)

    monkeypatch.setattr(db._session._tickets, "take", take_behind_the_blocker)
    start(open_one(autocommit=True).execute, INCREMENT + SLOW)
    until_running(slow, 3)
    assert_locked_after_timeout(db, sql)
    slow.is_over.set()
    for statement in filter(None, requests):
        statement.result()
    blocker.rollback()
    assert values(blocker) == [2]


def test_a_writer_that_gives_up_behind_a_statement_releases_its_late_ticket(three, open_one, slow, start):
    slow.seconds = 60
    statement = start(open_one(autocommit=True).execute, INCREMENT + SLOW)
    until_running(slow, 3)
    requests = (db := open_one(timeout=TIMEOUT_S))._session.requests
    # The request outlasts the wait, as it does when a writer queues again with little time left.
    requests.deadline = time.monotonic
    requests.propose = Mock(wraps=requests.propose)
    with pytest.raises(sqlite3.OperationalError, match="database is locked"):
        db.execute("begin immediate")
    slow.is_over.set()
    statement.result()
    wait_until(lambda: three.client.read({"op": "transactions"}) == [], "the ticket has left the queue")
    assert [call.args[0]["op"] for call in requests.propose.call_args_list] == ["begin", "rollback"]


def test_begin_immediate_fails_if_it_cannot_confirm_a_late_ticket_in_time(open_one, slow, start, monkeypatch):
    db, other = open_one(timeout=TIMEOUT_S), open_one(autocommit=True)
    renew, statements = db._session._tickets._renew, [start(other.execute, INCREMENT + SLOW)]

    def renew_behind_another_statement(ticket):
        statements[0].result()
        slow.seconds = 60
        statements.append(start(other.execute, INCREMENT + SLOW))
        until_running(slow, 6)
        return renew(ticket)

    monkeypatch.setattr(db._session._tickets, "_renew", renew_behind_another_statement)
    until_running(slow, 3)
    assert_locked_after_timeout(db, "begin immediate")
    assert not db.in_transaction
    slow.is_over.set()
    statements[1].result()


def test_an_autocommit_write_that_waited_for_a_statement_has_a_whole_timeout_in_the_queue(open_one, slow, start):
    holder, db = open_one(), open_one(autocommit=True, timeout=TIMEOUT_S)
    holder.execute("begin immediate")
    began = time.monotonic()
    start(holder.execute, INCREMENT + SLOW)
    until_running(slow, 3)
    with pytest.raises(sqlite3.OperationalError, match="database is locked"):
        db.execute(INCREMENT)
    assert time.monotonic() - began >= slow.seconds + TIMEOUT_S
    holder.commit()
    assert values(db) == [2]


def test_a_writer_in_the_queue_gives_up_after_its_timeout_although_a_statement_runs(three, open_one, slow, start):
    holder, slow.seconds = open_one(), 60
    holder.execute("begin immediate")
    waiting = start(assert_locked_after_timeout, open_one(timeout=TIMEOUT_S), "begin immediate")
    wait_until(lambda: len(queue(three)) == 2, "the writer waits")
    statement = start(commit, holder, INCREMENT + SLOW)
    waiting.result()
    slow.is_over.set()
    statement.result()
    assert not queue(three)


def test_an_autocommit_write_needs_no_timeout(three, open_one):
    Database(three.client, timeout=None).execute([(INCREMENT, ())])
    assert values(open_one()) == [2]


def test_the_turn_of_a_client_that_dies_during_its_long_statement_ends_with_the_statement(three, open_one, slow):
    call = {"op": "execute", "begin": True, "statements": [[INCREMENT + SLOW, []]], "steps": 10**6}
    three.client.propose(call, 60)
    three.client.propose({"op": "renew", "tickets": []})  # Logs the time.
    assert not queue(three)
    assert values(open_one()) == [1]


# -- snapshots ---------------------------------------------------------------------------------------------------------


def test_readers_keep_their_snapshots_through_a_long_statement(open_one, slow, start):
    early, late, default = (open_one(isolation_level=level) for level in ("SNAPSHOT", "SNAPSHOT", ""))
    early.execute(ALL)
    statement = start(commit, open_one(), "begin immediate", INCREMENT + SLOW)
    slow.seconds = 60
    until_running(slow, 3)
    assert [each.execute(ALL).fetchall() for each in (late, default)] == [[(1,)]] * 2
    time.sleep(1.5 * LEASE_S)
    slow.is_over.set()
    statement.result()
    assert [values(each) for each in (early, late, default)] == [[1]] * 3


@pytest.mark.parametrize("level", ["SERIALIZABLE", "SNAPSHOT"])
@pytest.mark.parametrize("leases", [0.8, 1.5])
def test_a_reader_whose_ticket_arrives_late_keeps_its_snapshot(open_one, slow, start, monkeypatch, level, leases):
    monkeypatch.setattr(Machine, "query_while_busy", lambda *_: NotImplemented)  # So it gets no local view.
    db, other, slow.seconds = open_one(isolation_level=level), open_one(autocommit=True), leases * LEASE_S
    statement = start(other.execute, INCREMENT + SLOW)
    until_running(slow)
    assert db.execute(ALL).fetchall() == [(2,)]
    statement.result()
    time.sleep(LEASE_S / 2)
    other.execute(INCREMENT)
    assert values(db) == [2]
