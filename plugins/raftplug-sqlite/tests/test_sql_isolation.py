"""Each way of choosing an isolation level gives that level, and a locking read keeps other writers out.

`level_of` finds a transaction's real level from its behavior beside another connection's write.
"""

import asyncio
import itertools
import subprocess
import sys

import pytest
import sqlalchemy as sa
from raftplug_sqlite import TransactionEnded
from raftplug_sqlite.dbapi import session
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

LEVELS = ["SERIALIZABLE", "SNAPSHOT", "READ COMMITTED"]
TABLE = sa.table("t", sa.column("a"))
LOCKING_READ = sa.select(TABLE).with_for_update()


@pytest.fixture
def level_of(three, open_one, monkeypatch):
    """Return a function that runs `read` and `write` around another commit, and names the level that they show."""
    monkeypatch.setattr(session, "PATIENCE", 0.01)
    other = open_one(autocommit=True)

    def level_of(read, write):
        read()
        has_turn = bool(three.client.read({"op": "transactions"}))
        other.execute("update t set a = a + 1")
        try:
            write()
        except (TransactionEnded, sa.exc.OperationalError) as error:
            if "could not serialize" not in str(error):
                raise
            return "SERIALIZABLE" if has_turn else "SNAPSHOT"
        return "READ COMMITTED"

    return level_of


# -- DB-API ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def level_of_connection(level_of):
    def level_of_connection(db):
        db.autocommit = False
        try:
            return level_of(lambda: db.execute("select a from t"), lambda: db.execute("update t set a = a + 1"))
        finally:
            db.rollback()

    return level_of_connection


@pytest.mark.slow_cases
@pytest.mark.parametrize("opened", ["", "SNAPSHOT", "READ COMMITTED", None])
@pytest.mark.parametrize("chosen", [[], *([each] for each in LEVELS), ["SERIALIZABLE", None]], ids=str)
def test_assigning_a_saved_isolation_level_restores_that_level(open_one, level_of_connection, opened, chosen):
    def connection():
        db = open_one(isolation_level=opened)
        for level in chosen:
            db.isolation_level = level
        return db

    before = level_of_connection(connection())
    for meanwhile in itertools.permutations([*LEVELS, None], 2):
        db = connection()
        saved = db.isolation_level
        for level in meanwhile:
            db.isolation_level = level
        db.isolation_level = saved
        assert db.isolation_level == saved
        assert level_of_connection(db) == before, meanwhile


@pytest.mark.parametrize("value", ["", "IMMEDIATE"])
def test_a_value_of_sqlite3_returns_to_the_level_of_connect(open_one, level_of_connection, value):
    for options in ({}, {"isolation_level": "READ COMMITTED"}, {"serializable": False}):
        db = open_one(**options)
        db.isolation_level = "SNAPSHOT"
        db.isolation_level = value
        assert level_of_connection(db) == ("READ COMMITTED" if options else "SERIALIZABLE")


# -- SQLAlchemy --------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["blocking", "asyncio"])
def with_engine(request, three, open_one):
    """Return a function that creates an engine of one of the two dialects, and passes it to `work`."""

    def with_engine(work, url="", connect_args=None, **options):
        url, options["connect_args"] = f"sqlite+raftplug://{url}", {"url": three.client, **(connect_args or {})}

        def run(engine):
            try:
                return work(engine)
            finally:
                engine.dispose()

        if request.param == "blocking":
            return run(sa.create_engine(url, **options))
        return asyncio.run(sa.util.greenlet_spawn(run, create_async_engine(url, **options).sync_engine))

    return with_engine


def run_a_query(connection, *_):
    connection.cursor().execute("select 1")


@pytest.mark.slow_cases
@pytest.mark.parametrize("way", ["engine options", "connection options", "create_engine", "url", "connect_args"])
@pytest.mark.parametrize("hook", ["pre_ping", "connect", "checkout", None])
def test_sqlalchemy_gives_the_chosen_level(with_engine, level_of, way, hook):
    def check(engine):
        if hook in ("connect", "checkout"):
            sa.event.listen(engine, hook, run_a_query)
        engine.connect().close()  # Only a connection that is used again gets a ping.
        with (engine.execution_options(**chosen) if way == "engine options" else engine).connect() as db:
            if way == "connection options":
                db.execution_options(**chosen)
            found = []
            for _ in range(2):
                found.append(level_of(lambda: db.execute(read), lambda: db.execute(TABLE.update().values(a=0))))
                db.rollback()
        return found

    read = sa.select(TABLE)
    for level in LEVELS:
        chosen = {"isolation_level": level}
        options = {
            "create_engine": chosen,
            "url": {"url": f"?isolation_level={level.replace(' ', '_')}"},
            "connect_args": {"connect_args": chosen},
        }.get(way, {})
        pool = sa.NullPool if hook == "connect" else None
        found = with_engine(check, pool_pre_ping=hook == "pre_ping", poolclass=pool, **options)
        assert found == [level, level]


LOCKING_READS = {
    "no_parameters": lambda db: db.execute(LOCKING_READ, execution_options={"no_parameters": True}),
    "subquery": lambda db: db.execute(sa.select(LOCKING_READ.subquery())),
    "union": lambda db: db.execute(sa.union(sa.select(TABLE), sa.select(TABLE)).with_for_update()),
    "cte": lambda db: db.execute(sa.select(LOCKING_READ.cte())),
    "shared": lambda db: db.execute(sa.select(TABLE).limit(1).with_for_update(read=True, nowait=True, of=TABLE)),
    "session": lambda db: Session(db).execute(LOCKING_READ),
    "streamed": lambda db: db.execute(LOCKING_READ, execution_options={"stream_results": True}).all(),
}


def is_locked(three):
    """Return whether a transaction has the turn, and will not yield it."""
    patience = lambda machine: [each.patience for each in machine._turns.tickets.values()]  # noqa: E731
    return three.nodes[three.client.status()["leader"]].read(patience) == [0]


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("form", LOCKING_READS)
def test_each_form_of_with_for_update_keeps_the_turn(three, with_engine, form, level):
    def work(engine):
        for has_read in (False, True):
            with engine.connect() as db:
                if has_read:
                    db.execute(sa.select(TABLE))
                LOCKING_READS[form](db)
                assert is_locked(three)
            assert not is_locked(three)

    with_engine(work, isolation_level=level)


@pytest.mark.parametrize("level", [*LEVELS, "AUTOCOMMIT"])
def test_with_for_update_locks_nothing_without_rows_or_with_autocommit(three, with_engine, level):
    def work(engine):
        with engine.connect() as db:
            db.execute(LOCKING_READ.where(TABLE.c.a == (1 if level == "AUTOCOMMIT" else 2)))
            assert not is_locked(three)

    with_engine(work, isolation_level=level)


@pytest.mark.parametrize("level", LEVELS)
def test_a_listener_that_sends_begin_overrides_read_committed(with_engine, level_of, level):
    def work(engine):
        sa.event.listen(engine, "connect", lambda connection, _: setattr(connection, "isolation_level", None))
        sa.event.listen(engine, "begin", lambda db: db.exec_driver_sql("BEGIN"))
        with engine.connect() as db:
            return level_of(lambda: db.execute(sa.select(TABLE)), lambda: db.execute(TABLE.update().values(a=0)))

    assert with_engine(work, isolation_level=level) == "SERIALIZABLE"


# -- Django ------------------------------------------------------------------------------------------------------------

DJANGO = """
import itertools
from contextlib import nullcontext

import django
import pytest
from django.conf import settings
from django.db import OperationalError, connections, models, transaction
from django.db.backends.signals import connection_created
from raftplug_sqlite import connect
from raftplug_sqlite.dbapi import session
from raftplug_sqlite.machine.machine import Machine
from raftplug import Node

LEVELS = [
    ("SERIALIZABLE", {}),
    ("SNAPSHOT", {"isolation_level": "SNAPSHOT"}),
    ("READ COMMITTED", {"isolation_level": "READ COMMITTED"}),
    ("READ COMMITTED", {"serializable": False}),
]
MODES = [{}, {"postpone_turn": True}, {"transaction_mode": "DEFERRED"}]
CASES = list(itertools.product(LEVELS, MODES, [None, "health checks", "init_command", "listener"], [True, False]))

def database(level, mode, hook, autocommit):
    options = {"url": "memory://shop", **level[1], **mode, "init_command": "select 1" * (hook == "init_command")}
    return {
        "ENGINE": "raftplug_sqlite.django", "NAME": "default", "OPTIONS": options, "AUTOCOMMIT": autocommit,
        "CONN_HEALTH_CHECKS": hook == "health checks", "CONN_MAX_AGE": None,
    }

def listener(connection, **_):
    if connection.alias != "default" and CASES[int(connection.alias)][2] == "listener":
        connection.cursor().execute("select 1")

databases = {str(number): database(*each) for number, each in enumerate(CASES)}
settings.configure(DATABASES={"default": database(*CASES[0]), **databases})
django.setup()
connection_created.connect(listener)
session.PATIENCE = 0.01

class Row(models.Model):
    a = models.IntegerField()

    class Meta:
        app_label, db_table = "shop", "t"

def level_of(alias, block, is_locking):
    rows = Row.objects.using(alias)
    try:
        with block:
            (rows.select_for_update() if is_locking else rows).get()
            # A transaction that has the turn and no patience keeps every other writer out.
            queue = node.read(lambda machine: [each.patience for each in machine._turns.tickets.values()])
            if queue == [0]:
                return "IMMEDIATE"
            other.execute("update t set a = a + 1")
            rows.update(a=0)
        return "READ COMMITTED"
    except OperationalError as error:
        assert "could not serialize" in str(error)
        return "SERIALIZABLE" if queue else "SNAPSHOT"
    finally:
        connections[alias].close()

with Node("n1", peers=["n1"], url="memory://shop", state_machine=Machine, data_dir="data", bootstrap=True) as node:
    other = connect("memory://shop", autocommit=True)
    other.executescript("create table t(id integer primary key, a); insert into t values(1, 1)")
    for (alias, case), is_locking in itertools.product(zip(databases, CASES), [False, True]):
        (level, _), mode, hook, autocommit = case
        connections[alias].ensure_connection()
        connections[alias].close_if_unusable_or_obsolete()  # As at the start of a request.
        found = level_of(alias, transaction.atomic(alias), is_locking)
        if is_locking:
            assert found == "IMMEDIATE", (case, found)
        elif autocommit:
            deferred = "SNAPSHOT" if level == "SNAPSHOT" else "SERIALIZABLE"
            assert found == (deferred if "transaction_mode" in mode else "IMMEDIATE"), (case, found)
        assert found != "READ COMMITTED", (case, found)
        if not autocommit:
            assert level_of(alias, nullcontext(), is_locking) == ("IMMEDIATE" if is_locking else level), case
    locked = Row.objects.select_for_update()
    for rows in (locked, Row.objects.filter(pk__in=locked)):
        with pytest.raises(transaction.TransactionManagementError, match="inside atomic"):
            rows.get()
    other.close()
"""


@pytest.mark.slow
@pytest.mark.process
def test_django_atomic_is_serializable_at_every_level_and_select_for_update_keeps_the_turn(tmp_path):
    subprocess.run([sys.executable, "-c", DJANGO], cwd=tmp_path, check=True)
