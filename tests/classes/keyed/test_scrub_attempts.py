"""A scrub makes one attempt for each request, rewrites the file once, and hides no damage."""

import sqlite3
from contextlib import closing

import pytest

from raftplug.classes.store.scrub import Scrub


@pytest.fixture
def db(tmp_path):
    with closing(sqlite3.connect(tmp_path / "rows.db", isolation_level=None)) as db:
        db.executescript("PRAGMA synchronous=OFF; PRAGMA journal_mode=WAL; CREATE TABLE changes(keys)")
        yield db


def statements_of(scrub, db):
    statements = []
    db.set_trace_callback(statements.append)
    scrub.run(db)
    return " ".join(statements)


def test_a_commit_without_a_request_costs_nothing(db):
    assert not statements_of(Scrub(), db)


def test_an_older_request_does_not_displace_a_newer_one(db):
    scrub = Scrub()
    scrub.request(7)
    scrub.request(5)
    scrub.run(db)
    assert scrub.request(7)


def test_a_file_is_not_rewritten_again_while_a_reader_holds_up_the_end(db, tmp_path):
    scrub = Scrub()
    with closing(sqlite3.connect(tmp_path / "rows.db")) as reader:
        reader.executescript("BEGIN; SELECT * FROM changes")
        scrub.request(1)
        assert "VACUUM" in statements_of(scrub, db)
    assert not scrub.request(1)
    assert "VACUUM" not in statements_of(scrub, db)
    assert scrub.request(1)


def test_damage_is_raised_instead_of_being_named_as_an_obstacle(db):
    scrub = Scrub()
    scrub.request(1)
    db.execute("DROP TABLE changes")
    with pytest.raises(sqlite3.Error):
        scrub.run(db)
