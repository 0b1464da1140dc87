"""A file is checked before it replaces the database."""

import apsw
import pytest
import sql_replica
from raftplug_sqlite.engine import Engine
from sql_statements import COUNT

from raftplug.errors import LocalFailure

make, db, limit = sql_replica.make, sql_replica.db, sql_replica.limit


def test_a_file_must_be_staged_and_in_utf_8(db):
    assert db.apply("replace", ticket=db.begin())["error"] == "NotADBError"
    assert "UTF-8" in db.load("pragma encoding='UTF-16le'; create table t(a)")["message"]
    assert db.values() == [1]


@pytest.mark.parametrize(
    ("damage", "text"),
    [(lambda data: data.replace(b"first", b"other", 1), "index i"), (lambda data: data[:4096], "malformed")],
)
def test_the_damage_of_a_file_is_named(db, damage, text):
    sql = "create table t(a); create index i on t(a); insert into t values('first')"
    assert text in db.load(sql, damage)["message"] and db.values() == [1]


def test_a_file_that_its_check_cannot_finish_is_refused(db, limit):
    limit("loaded.MAX_STEPS", 1)
    assert "steps" in db.load(f"create table t(a); {COUNT.format(2000)} insert into t select n from r")["message"]


def test_a_file_may_have_views_and_tables_without_a_rowid(db):
    assert db.load("create table t(a primary key) without rowid; create view v as select 1") == {}


def test_a_local_failure_while_a_file_is_checked_is_no_result(db, monkeypatch):
    def fail(*_):
        raise apsw.IOError("disk I/O error")

    monkeypatch.setattr(Engine, "_collect", fail)
    with pytest.raises(LocalFailure):
        db.load("create table t(a)")
