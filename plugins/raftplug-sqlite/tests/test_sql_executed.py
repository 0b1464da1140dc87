"""`was_executed` matches what the database did, for DB-API errors and their Django and SQLAlchemy wrappers."""

import pickle
import sqlite3
from contextlib import contextmanager

import pytest
from django.db import Error
from raftplug_sqlite.django.base import DatabaseWrapper
from sqlalchemy.exc import DBAPIError

from raftplug import Future, was_executed
from raftplug.errors import TooLarge


@contextmanager
def fails(kind, executed):
    with pytest.raises(kind) as raised:
        yield
    with pytest.raises(Error) as of_django, DatabaseWrapper({}).wrap_database_errors:
        raise raised.value
    for error in (raised.value, of_django.value, DBAPIError("", (), raised.value)):
        assert was_executed(error) is executed
        assert was_executed(pickle.loads(pickle.dumps(error))) is executed  # noqa: S301


def lose_next_result(db):
    """Make the next write run, but then fail with `TooLarge`.  Return a list that receives the real result."""
    lost = []

    def propose(transition):
        def end(done):
            lost.append(done.result(0))
            future.set_exception(TooLarge("too large", executed=True))

        del db._session.requests.propose
        future = Future()
        db._session.requests.propose(transition).when_done(end)
        return future

    db._session.requests.propose = propose
    return lost


def rows(db):
    return [a for (a,) in db.execute("select a from t order by a")]


def test_was_executed_reports_whether_a_failed_statement_script_or_executemany_ran(open_one):
    db = open_one(autocommit=True)
    with fails(sqlite3.IntegrityError, True):
        db.execute("insert into t values(1)")
    with fails(sqlite3.OperationalError, False):
        db.execute("select missing")
    with fails(sqlite3.ProgrammingError, False):
        db.execute("delete from t; delete from t")
    with fails(sqlite3.OperationalError, None):
        db.executescript("insert into t values(2); select missing")
    with fails(sqlite3.IntegrityError, None):
        db.executemany("insert into t values(length(?))", [["x" * 100_000]] * 2)
    assert rows(db) == [1, 2, 100_000]


def test_commit_stores_a_write_whose_result_was_lost_after_an_earlier_read(open_one):
    db = open_one()
    assert rows(db) == [1]
    lose_next_result(db)
    with fails(sqlite3.DataError, True):
        db.execute("update t set a = a + 1")
    db.commit()
    assert rows(db) == [2]


def test_rollback_to_savepoint_undoes_a_write_whose_result_was_lost(open_one):
    db = open_one()
    db.execute("insert into t values(2)")
    db.execute("savepoint s")
    lose_next_result(db)
    with fails(sqlite3.DataError, True):
        db.execute("insert into t values(3)")
    db.execute("rollback to s")
    db.commit()
    assert rows(db) == [1, 2]


def test_first_write_whose_result_was_lost_is_not_stored_and_counts_as_not_executed(open_one):
    db = open_one()
    lost = lose_next_result(db)
    with fails(sqlite3.DataError, False):
        db.execute("update t set a = a + 1")
    db.commit()
    db._session._tickets.abandon(lost[0]["ticket"])  # As the expiry of its lease would.
    assert rows(db) == [1]
