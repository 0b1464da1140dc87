"""Runs CPython's `sqlite3` tests, if the interpreter ships them, with our driver in place of `sqlite3`."""

import sqlite3
import sys
import unittest
from types import SimpleNamespace

import pytest
from raftplug_sqlite import dbapi

from raftplug.testing import ThreeNodes

# The other classes test files, blob handles, threads, serialization and the C module.
CLASSES = "CursorTests ConstructorTests ExtensionTests ClosedConTests ClosedCurTests SqliteOnConflictTests"
EXCLUDED = {
    "callbacks cannot run on the nodes": "closed_create_aggregate closed_create_function closed_set_authorizer "
    "closed_set_progress_callback",
    "there is no setlimit": "execute_too_many_params cursor_executescript_too_large_script",
    "details and texts of the C module": "cursor_wrong_class closed_call execute_non_iterable",
    "SQLite itself refuses a trailing /*": "execute_with_appended_comments",
    "VACUUM is refused": "rowcount_vaccuum",
    "a rolled-back transaction must be ended by the caller": "on_conflict_rollback_with_explicit_transaction "
    "on_conflict_rollback_without_transaction",
}


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the exclusions are those of Python 3.11")
def test_driver_passes_the_dbapi_tests_of_the_sqlite3_module(monkeypatch):
    theirs = pytest.importorskip("test.test_sqlite3.test_dbapi")
    excluded, opened, result = " ".join(EXCLUDED.values()).split(), [], unittest.TestResult()

    def connect(_):
        opened.append(dbapi.connect(three.client, serializable=False))
        return opened[-1]

    monkeypatch.setattr(theirs, "sqlite", SimpleNamespace(**{**vars(sqlite3), **vars(dbapi), "connect": connect}))
    with ThreeNodes("sqlite") as three:
        db = dbapi.connect(three.client, autocommit=True)
        for name in CLASSES.split():
            for test in unittest.defaultTestLoader.loadTestsFromTestCase(getattr(theirs, name)):
                if test.id().rpartition(".test_")[2] not in excluded:
                    test.run(result)
                    while opened:
                        opened.pop().close()
                    for (table,) in db.execute("select name from sqlite_schema where type = 'table'"):
                        db.execute(f"drop table {table}")
    failed = [f"{test.id()}: {text.splitlines()[-1]}" for test, text in result.errors + result.failures]
    print(result.testsRun, *failed, sep="\n")
    assert not failed and result.testsRun > 50
