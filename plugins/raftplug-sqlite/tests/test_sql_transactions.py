import sqlite3
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from raftplug_sqlite import connect
from raftplug_sqlite.machine import Machine

from raftplug.testing import ThreeNodes


def test_a_transaction_survives_its_leader_and_refusals_are_results():
    with ThreeNodes(Machine) as three:
        db = connect(three.client)
        db.execute("create table t(a)")
        db.execute("insert into t values(1)")
        three.kill(three.client.status()["leader"])
        db.execute("insert into t values(2)")
        db.commit()
        for sql in [
            "attach ':memory:' as x",
            "pragma journal_mode=off",
            "create temp table x(a)",
            f"insert into t(rowid) values({2**63 - 1})",
            "select 1; delete from t",
            "with recursive r(n) as (select 1 union all select n from r) select count(*) from r",
        ]:
            with pytest.raises(sqlite3.DatabaseError):
                db.execute(sql)
            db.rollback()
        assert db.execute("select a from t").fetchall() == [(1,), (2,)]


def test_concurrent_sqlalchemy_writers_lose_no_update():
    with ThreeNodes(Machine) as three, ThreadPoolExecutor(8) as pool:
        engine = sa.create_engine("sqlite+raftplug://", connect_args={"url": three.client})
        table = sa.Table("t", sa.MetaData(), sa.Column("n", sa.Integer))
        table.metadata.create_all(engine)

        def count(_):
            with engine.begin() as db:
                seen = db.scalar(sa.select(sa.func.count()).select_from(table))
                db.execute(table.insert().values(n=seen))
                with db.begin_nested() as savepoint:
                    db.execute(table.delete())
                    savepoint.rollback()
                return seen

        assert sorted(pool.map(count, range(80))) == list(range(80))
