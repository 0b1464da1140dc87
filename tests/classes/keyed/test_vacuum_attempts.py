"""A vacuum makes one attempt for each request, rewrites the file once, and hides no damage."""

import sqlite3
from contextlib import closing

import pytest

from raftplug.classes.store.vacuum import Vacuum


@pytest.fixture
def db(tmp_path):
    with closing(sqlite3.connect(tmp_path / "rows.db", isolation_level=None)) as db:
        db.executescript("PRAGMA synchronous=OFF; PRAGMA journal_mode=WAL; CREATE TABLE changes(keys)")
        yield db


def statements_of(vacuum, db):
    statements = []
    db.set_trace_callback(statements.append)
    vacuum.run(db)
    return " ".join(statements)


def test_vacuum_run_executes_no_sql_without_a_request(db):
    assert not statements_of(Vacuum(), db)


def test_older_vacuum_request_does_not_replace_a_newer_request(db):
    vacuum = Vacuum()
    vacuum.request(7)
    vacuum.request(5)
    vacuum.run(db)
    assert vacuum.request(7)


def test_vacuum_retry_does_not_rewrite_the_file_again_after_a_reader_blocked_it(db, tmp_path):
    vacuum = Vacuum()
    with closing(sqlite3.connect(tmp_path / "rows.db")) as reader:
        reader.executescript("BEGIN; SELECT * FROM changes")
        vacuum.request(1)
        assert "VACUUM" in statements_of(vacuum, db)
    assert not vacuum.request(1)
    assert "VACUUM" not in statements_of(vacuum, db)
    assert vacuum.request(1)


def test_vacuum_propagates_the_sqlite_error_for_a_missing_table(db):
    vacuum = Vacuum()
    vacuum.request(1)
    db.execute("DROP TABLE changes")
    with pytest.raises(sqlite3.Error):
        vacuum.run(db)
