"""A DB-API connection begins and ends its transactions where `sqlite3` does."""

import asyncio
import sqlite3
from contextlib import suppress

import pytest
import sqlalchemy as sa
import sqlite3_oracle
from raftplug_sqlite import LEGACY_TRANSACTION_CONTROL as LEGACY
from raftplug_sqlite import TransactionEnded
from sqlalchemy.ext.asyncio import create_async_engine

ALL = "select a from t order by a"
WITH_INSERT = "with n(a) as (values(2)) insert into t select a from n"
WRITES = {  # Statements for which `sqlite3` begins no transaction, and a query that counts their effect.
    "create unique index i on t(a)": "select count(*) from sqlite_schema where name = 'i'",
    "pragma user_version = 7": "select user_version = 7 from pragma_user_version",
    WITH_INSERT: "select count(*) from t where a = 2",
}


@pytest.fixture
def stored(open_one):
    """A function that returns the first column of a query's committed rows."""
    reader = open_one(autocommit=True)
    reader.execute("pragma user_version = 0")
    return lambda sql=ALL: [row[0] for row in reader.execute(sql)]


@pytest.mark.slow_cases
@pytest.mark.parametrize("first", range(0, 80, 20))
def test_random_programs_have_the_same_outcomes_and_store_the_same_data_as_with_sqlite3(three, first):
    assert sum(sqlite3_oracle.compare(three.client, seed) for seed in range(first, first + 20)) > 100


@pytest.mark.parametrize("before", ["", ALL, "pragma defer_foreign_keys = on"])
@pytest.mark.parametrize("sql", WRITES)
def test_a_write_for_which_sqlite3_begins_no_transaction_commits_by_itself(open_one, stored, before, sql):
    db = open_one()
    db.execute(before)
    db.execute(sql)
    assert not db.in_transaction and stored(WRITES[sql]) == [1]


@pytest.mark.parametrize("before", ["", ALL])
def test_a_statement_that_does_not_compile_keeps_no_schema_change_from_committing(open_one, stored, before):
    db = open_one()
    db.execute(before)
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        db.execute("insert into c values(1)")
    db.execute("create table c(a)")
    assert stored("select count(*) from c") == [0]


@pytest.mark.parametrize("sql", ["create table t(a)", "savepoint", "with n as (select 1) insert into t select 1"])
def test_a_failed_schema_change_after_a_query_does_not_keep_the_turn(open_one, stored, sql):
    db = open_one()
    db.execute(ALL)
    with pytest.raises(sqlite3.DatabaseError):
        db.execute(sql)
    assert not db.in_transaction
    open_one(autocommit=True).execute("insert into t values(3)")
    assert stored() == [1, 3]


@pytest.mark.parametrize("sql", ["drop table t", "with n as (select 1) delete from t"])
def test_a_write_that_commits_by_itself_fails_if_an_earlier_read_has_changed(open_one, stored, monkeypatch, sql):
    monkeypatch.setattr("raftplug_sqlite.dbapi.session.PATIENCE", 0.01)
    db = open_one()
    db.execute(ALL)
    open_one(autocommit=True).execute("insert into t values(3)")
    for _ in range(2):
        with pytest.raises(TransactionEnded, match="could not serialize"):
            db.execute(sql)
    assert stored() == [1, 3]


@pytest.mark.parametrize(
    ("options", "before"),
    [
        *(({}, each) for each in ("begin", "savepoint a", "delete from t where 0", f"{ALL} /* FOR UPDATE */")),
        *((each, "") for each in ({"autocommit": False}, {"isolation_level": "SERIALIZABLE"})),
    ],
    ids=str,
)
def test_rollback_undoes_a_schema_change_in_a_transaction_that_the_program_asked_for(open_one, stored, options, before):
    db = open_one(**options)
    db.execute(before)
    db.execute("drop table t")
    db.rollback()
    assert stored() == [1]


def test_a_with_block_is_atomic_and_later_schema_changes_commit_by_themselves(open_one, stored):
    with suppress(KeyError), (db := open_one()):
        for sql in ("savepoint a", *WRITES, "release a"):
            db.execute(sql)
        raise KeyError
    assert [stored(each) for each in WRITES.values()] == [[0]] * 3
    db.execute("create table c(a)")
    assert stored("select count(*) from c") == [0]


def test_a_migration_in_a_with_block_fails_if_another_has_raised_user_version(open_one, stored, monkeypatch):
    monkeypatch.setattr("raftplug_sqlite.dbapi.session.PATIENCE", 0.01)
    with suppress(TransactionEnded), (db := open_one()):
        assert db.execute("pragma user_version").fetchone() == (0,)
        open_one().execute("pragma user_version = 1")
        db.execute("drop table t")
    assert stored() == [1]


@pytest.mark.parametrize("begin", ["", "begin", "begin immediate"])
def test_pragma_defer_foreign_keys_lasts_until_the_next_commit(open_one, stored, begin):
    db = open_one(foreign_keys=True)
    db.execute("create table c(a references t(a))")
    for sql in ("pragma defer_foreign_keys = on", begin, "insert into c values(2)", "insert into t values(2)"):
        db.execute(sql)
    db.commit()
    assert stored("select a from c") == [2]


@pytest.mark.parametrize("options", [{}, {"autocommit": True}], ids=str)
def test_releasing_the_savepoint_that_began_a_transaction_commits(open_one, stored, options):
    db = open_one(**options)
    for sql in ("savepoint [É'a]", 'savepoint "É\'A"', "savepoint `é'a`", "insert into t values(2)", "release 'É''a'"):
        db.execute(sql)
    with pytest.raises(sqlite3.OperationalError, match="no such savepoint"):
        db.execute("release `é'a`")
    assert stored() == [1]
    db.execute("release savepoint 'É''A'; -- The outermost one.")
    assert not db.in_transaction and stored() == [1, 2]


def test_vacuum_does_not_end_an_explicit_transaction(open_one, stored):
    db = open_one(autocommit=True)
    db.execute("begin")
    with pytest.raises(sqlite3.OperationalError):
        db.execute("vacuum")
    db.execute("delete from t")
    db.rollback()
    assert stored() == [1]


@pytest.mark.parametrize(
    ("options", "rows"), [({"autocommit": False}, [1]), ({"autocommit": True}, [1]), ({}, [2])], ids=str
)
def test_executescript_commits_only_with_legacy_transaction_control(open_one, stored, options, rows):
    db = open_one(**options)
    db.execute("begin")
    db.execute("insert into t values(2)")
    with pytest.raises(sqlite3.OperationalError, match="missing"), db:
        db.executescript("delete from t where a = 1; insert into missing values(1)")
    assert stored() == rows


@pytest.mark.parametrize("level", ["", None])
def test_autocommit_returns_a_value_that_restores_the_mode_and_is_true_only_if_it_is_on(open_one, stored, level):
    db = open_one(isolation_level=level)
    saved = db.autocommit
    assert saved == LEGACY and bool(saved) == (level is None)
    for value in (True, False):
        db.autocommit = value
        assert db.autocommit is value
    db.autocommit = saved
    db.executescript("insert into t values(2)")
    assert db.isolation_level == level and stored() == [1, 2]


def test_sqlalchemy_rolls_back_every_kind_of_write(three, stored):
    def write_and_roll_back(engine):
        for sql in WRITES:
            with engine.connect() as db, db.begin_nested():
                db.exec_driver_sql(sql)
            with engine.connect() as db:
                db.exec_driver_sql(sql)

    async def with_asyncio():
        engine = create_async_engine("sqlite+raftplug://", connect_args={"url": three.client})
        await sa.util.greenlet_spawn(write_and_roll_back, engine.sync_engine)
        await engine.dispose()

    write_and_roll_back(sa.create_engine("sqlite+raftplug://", connect_args={"url": three.client}))
    asyncio.run(with_asyncio())
    assert [stored(each) for each in WRITES.values()] == [[0]] * 3
