"""A locking read that finds rows keeps the turn to write, at every isolation level and through a failover."""

import re
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from raftplug_sqlite import TransactionEnded, connect
from raftplug_sqlite.dbapi import session

from raftplug.testing import ThreeNodes
from support.manual import section
from support.waiting import wait_until

LOCK = "select a from t /* FOR UPDATE */"
every_level = pytest.mark.parametrize("level", ["SERIALIZABLE", "SNAPSHOT", "READ COMMITTED"])


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    monkeypatch.setattr(session, "PATIENCE", 0.01)


@pytest.fixture
def pool():
    with ThreadPoolExecutor(1) as pool:
        yield pool


def wait_for_queue(three, length):
    wait_until(lambda: len(three.client.read({"op": "transactions"})) == length, f"{length} transactions")


@every_level
@pytest.mark.parametrize(("change", "rows"), [("update t set a = 2", [(2,)]), ("delete from t", [])])
def test_locking_read_that_waits_returns_what_the_writer_left(three, open_one, pool, level, change, rows):
    writer, db = open_one(), open_one(isolation_level=level)
    writer.execute(change)
    reading = pool.submit(lambda: db.execute(LOCK).fetchall())
    wait_for_queue(three, 2)
    writer.commit()
    assert reading.result() == rows
    other = open_one(autocommit=True, timeout=0.5 if rows else 30)
    if rows:
        with pytest.raises(sqlite3.OperationalError, match=r"(?m)database is locked$"):
            other.execute("insert into t values(7)")
    else:
        assert other.execute("insert into t values(7)").rowcount == 1


@pytest.mark.parametrize(
    ("rest", "locks"),
    [
        ("/*for update*/", True),
        ("/* FOR\n UPDATE SKIP LOCKED */;", True),
        ('/* For No Key Update of t, "u" nowait */ limit 1', True),
        ("-- FOR SHARE\r\nlimit 1", True),
        ("where a != '/* FOR UPDATE */'", False),
        ("/* for update of the cache */", False),
        ("-- /* FOR UPDATE */", False),
    ],
)
def test_only_a_comment_with_a_locking_clause_locks_however_it_is_spelled(open_one, rest, locks):
    db = open_one(isolation_level="READ COMMITTED")
    assert db.execute(f"select a from t {rest}").fetchall() == [(1,)]
    assert db.in_transaction == locks


@pytest.mark.parametrize("level", ["SERIALIZABLE", "SNAPSHOT"])
def test_locking_read_conflicts_if_an_earlier_read_has_changed(open_one, level):
    db = open_one(isolation_level=level)
    db.execute("select a from t")
    open_one(autocommit=True).execute("update t set a = 2")
    with pytest.raises(TransactionEnded, match="could not serialize"):
        db.execute(LOCK)


@pytest.mark.parametrize(
    ("sql", "advice"),
    [
        ("select a from t for update", "write it as /* FOR UPDATE */"),
        ("insert into t values(cast(x'ff' as text)) returning a", "AS BLOB"),
        ("pragma case_sensitive_like = on", "can be set"),
    ],
)
def test_error_of_an_unsupported_form_says_what_works(open_one, sql, advice):
    with pytest.raises(sqlite3.Error, match=re.escape(advice)):
        open_one().execute(sql)


def test_first_read_is_repeated_if_it_loses_the_turn_before_it_can_lock(open_one, monkeypatch):
    def lock_late(self, has_read):
        other.execute("update t set a = 2")
        return lock(self, has_read)

    db, other, lock = open_one(), open_one(autocommit=True), session.Session._lock
    monkeypatch.setattr(session.Session, "_lock", lock_late)
    assert db.execute(LOCK).fetchall() == [(2,)]


@every_level
def test_locking_read_of_invalid_text_returns_its_bytes(open_one, level):
    db = open_one(isolation_level=level)
    db.text_factory = bytes
    assert db.execute("select cast(x'ff' as text) from t /* FOR UPDATE */").fetchall() == [(b"\xff",)]
    assert db._session.must_wait


@pytest.mark.slow_cases
@every_level
def test_lock_and_the_reads_that_wait_for_it_survive_a_failover(pool, level):
    def add(db, amount):
        with db:
            [(a,)] = db.execute(LOCK)
            db.execute("update t set a = ?", [a + amount])

    with (
        ThreeNodes("sqlite") as three,
        closing(connect(three.client, isolation_level=level)) as first,
        closing(connect(three.client, isolation_level=level)) as second,
    ):
        first.executescript("create table t as select 0 as a")
        assert first.execute(LOCK).fetchall() == [(0,)]
        waiting = pool.submit(add, second, 10)
        wait_for_queue(three, 2)
        three.kill(three.client.status()["leader"])
        add(first, 1)
        waiting.result()
        assert first.execute("select a from t").fetchall() == [(11,)]


def test_example_of_the_manual_claims_its_job(three, capsys):
    [code] = re.findall(r"(?ms)^```python\n(.*?)^```$", section("sqlite.md", "Transactions"))
    for _ in range(2):
        exec(code.replace("redis://127.0.0.1:7379", three.url).replace('"sqlite"', '"default"'), {})  # noqa: S102
    assert capsys.readouterr().out == "working on (1,)\nworking on (2,)\n"
    with closing(connect(three.client)) as db:
        assert db.execute("select worker from jobs").fetchall() == [("mailer-1",)] * 2
