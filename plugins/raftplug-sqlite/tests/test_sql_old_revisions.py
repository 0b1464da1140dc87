"""Tests for clients of a group that was stored at an earlier revision, while its last member is not upgraded."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest
from raftplug_sqlite import connect, libraries
from raftplug_sqlite.client import Database
from raftplug_sqlite.machine.machine import Machine

from raftplug import was_executed
from raftplug.errors import Unavailable
from raftplug.testing import ThreeNodes

pytestmark = pytest.mark.slow
OLD = "still runs an earlier version"


@contextmanager
def stored_at(revision):
    """Yield a group with a table, in which n1 and n2 are upgraded.  n3 is stopped, and is upgraded when it restarts."""
    installed = Machine.version // 100 * 100 + revision

    def make(directory, node_id):
        machine = Machine(directory, node_id, {})
        machine.version = installed
        return machine

    with ThreeNodes(make) as three:
        Database(three.client).execute([("create table t as select 1 a", ())])
        three.nodes["n3"].read(lambda _: None, timeout=60)
        three.kill("n3")
        installed = Machine.version
        for id in ("n1", "n2"):
            three.restart(id)
        assert Database(three.client).query("select a from t")["rows"] == [[1]]
        yield three


def test_requests_that_revision_1_lacks_fail_clearly_or_wait_for_the_upgrade():
    with stored_at(1) as three, ThreadPoolExecutor(1) as pool:
        for options, method, arguments in [
            ({}, "execute", ["insert into t values(2)"]),
            ({}, "execute", ["select a from t"]),
            ({"isolation_level": "SNAPSHOT"}, "execute", ["select a from t"]),
            ({"autocommit": True}, "execute", ["insert into t values(?)", [bytes(2_000_000)]]),
            ({"autocommit": True}, "executemany", ["insert into t values(?)", [(2,), (3,)]]),
        ]:
            with closing(connect(three.client, timeout=1, **options)) as db:
                if "autocommit" not in options:
                    db.execute("begin")
                with pytest.raises(sqlite3.OperationalError, match=OLD) as caught:
                    getattr(db, method)(*arguments)
                assert was_executed(caught.value) is False, arguments[0]

        database = Database(three.client, timeout=60)
        beginning = pool.submit(database.begin)
        three.restart("n3")
        beginning.result(60)
        database.execute([("insert into t values(4)", ())])
        database.commit()
        assert database.query("select a from t")["rows"] == [[1], [4]]


def test_install_functions_waits_for_revision_3_without_blocking_other_writers(monkeypatch):
    monkeypatch.setattr(libraries, "load", lambda versions: [libraries.Function("one", 0, lambda: 1)] * len(versions))
    with stored_at(2) as three:
        # Skip the check that the stopped n3 can load the library.
        monkeypatch.setattr(three.client, "members", lambda _: {"voters": ["n1", "n2"], "witnesses": []})
        with pytest.raises(Unavailable, match=OLD):
            Database(three.client, timeout=1).install_functions("shop", 1)
        assert Database(three.client).execute([("delete from t", ())])[0]["changes"] == 1
        three.restart("n3")
        database = Database(three.client, timeout=60)
        database.install_functions("shop", 1)
        assert database.query("select one()")["rows"] == [[1]]
