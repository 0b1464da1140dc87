"""Each way of choosing an isolation level gives that level, or a stronger one together with a warning.

`level_of` finds a transaction's real level from its behavior beside another connection's write.
"""

import asyncio
import itertools
import logging
import subprocess
import sys

import pytest
import sqlalchemy as sa
from raftplug_sqlite import TransactionEnded, mistakes, session
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

LEVELS = ["SERIALIZABLE", "SNAPSHOT", "READ COMMITTED"]
LOCKS_NOTHING, IS_LATE = "with_for_update() locks nothing", "create_engine(isolation_level="
TABLE = sa.table("t", sa.column("a"))
LOCKING_READ = sa.select(TABLE).with_for_update()


@pytest.fixture
def warnings(caplog):
    """Return a function that returns the warnings since its last call, and lets each be logged again."""

    def take():
        found = [each.getMessage() for each in caplog.records if each.name == "raftplug.sqlite"]
        caplog.clear()
        mistakes.warn_once.cache_clear()
        return found

    take()
    return take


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
def test_assigning_a_saved_isolation_level_restores_that_level_or_a_stronger_one(
    open_one, level_of_connection, opened, chosen
):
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
        assert level_of_connection(db) in (before, "SERIALIZABLE"), meanwhile


def test_an_empty_level_ends_read_committed_only_if_that_was_assigned_as_a_level(open_one, level_of_connection):
    assigned, changed = open_one(), open_one()
    assigned.isolation_level, changed.serializable = "READ COMMITTED", False
    for db in (assigned, changed, open_one(isolation_level="READ COMMITTED"), open_one(serializable=False)):
        db.isolation_level = ""
        assert level_of_connection(db) == ("SERIALIZABLE" if db is assigned else "READ COMMITTED")


@pytest.mark.parametrize("mode", ["DEFERRED", "IMMEDIATE", "EXCLUSIVE"])
def test_a_transaction_mode_of_sqlite3_keeps_read_committed(open_one, level_of_connection, mode):
    db = open_one()
    db.isolation_level = "READ COMMITTED"
    db.isolation_level = mode
    assert level_of_connection(db) == "READ COMMITTED"


def test_leaving_autocommit_keeps_the_attribute_serializable_false(open_one, level_of_connection):
    db = open_one()
    db.serializable = False
    db.isolation_level = None
    db.isolation_level = ""
    assert level_of_connection(db) == "READ COMMITTED"


@pytest.mark.parametrize("meanwhile", [None, "SNAPSHOT", "SERIALIZABLE"])
def test_a_saved_read_committed_is_restored_unless_serializable_was_chosen(open_one, level_of_connection, meanwhile):
    """A polling loop needs READ COMMITTED back.  But a connection that was made serializable must lose no update."""
    db = open_one()
    db.isolation_level = "READ COMMITTED"
    saved, db.isolation_level = db.isolation_level, meanwhile
    db.isolation_level = saved
    assert level_of_connection(db) == ("SERIALIZABLE" if meanwhile == "SERIALIZABLE" else "READ COMMITTED")


@pytest.mark.parametrize("opened", ["SERIALIZABLE", "READ COMMITTED"])
@pytest.mark.parametrize("level", ["SERIALIZABLE", "READ COMMITTED"])
def test_begin_accepts_the_value_of_isolation_level_and_is_serializable(open_one, level_of_connection, opened, level):
    db = open_one(isolation_level=opened)
    db.isolation_level = level
    assert db.isolation_level == ""
    db.execute(f"BEGIN {db.isolation_level}")
    assert level_of_connection(db) == "SERIALIZABLE"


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
def test_sqlalchemy_gives_the_chosen_level_or_warns(with_engine, level_of, warnings, way, hook):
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

    for level, read in itertools.product(LEVELS, [sa.select(TABLE), LOCKING_READ]):
        chosen = {"isolation_level": level}
        options = {
            "create_engine": chosen,
            "url": {"url": f"?isolation_level={level.replace(' ', '_')}"},
            "connect_args": {"connect_args": chosen},
        }.get(way, {})
        pool = sa.NullPool if hook == "connect" else None
        found = with_engine(check, pool_pre_ping=hook == "pre_ping", poolclass=pool, **options)
        is_late = bool(hook) and way.endswith("options") and level != "SERIALIZABLE"
        assert found == ["SERIALIZABLE" if is_late else level, level]
        expected = [IS_LATE] * is_late + [LOCKS_NOTHING] * (level == "READ COMMITTED" and read is LOCKING_READ)
        for part, text in zip(expected, warnings(), strict=True):
            assert part in text


@pytest.mark.parametrize(
    ("opened", "chosen", "warns"),
    [
        ("SNAPSHOT", "SERIALIZABLE", True),
        ("SNAPSHOT", "SNAPSHOT", False),
        ("SERIALIZABLE", "AUTOCOMMIT", False),
        ("READ COMMITTED", "SNAPSHOT", True),
        ("READ COMMITTED", "SERIALIZABLE", False),
        ("READ COMMITTED", "READ COMMITTED", False),
    ],
)
def test_a_late_level_is_warned_of_only_if_it_would_have_changed_the_transaction(
    with_engine, warnings, opened, chosen, warns
):
    def work(engine):
        sa.event.listen(engine, "checkout", lambda connection, *_: connection.execute("begin"))
        for _ in range(2):
            engine.execution_options(isolation_level=chosen).connect().close()

    with_engine(work, isolation_level=opened)
    assert [IS_LATE in each for each in warnings()] == [True] * warns


LOCKING_READS = {
    "no_parameters": lambda db: db.execute(LOCKING_READ, execution_options={"no_parameters": True}),
    "subquery": lambda db: db.execute(sa.select(LOCKING_READ.subquery())),
    "session": lambda db: Session(db).execute(LOCKING_READ),
    "streamed": lambda db: db.execute(LOCKING_READ, execution_options={"stream_results": True}).all(),
}


@pytest.mark.parametrize("form", LOCKING_READS)
def test_each_form_of_with_for_update_warns_once_at_read_committed(with_engine, warnings, form):
    def work(engine):
        for _ in ("compiled", "cached"):
            with engine.connect() as db:
                LOCKING_READS[form](db)
                LOCKING_READS[form](db)
            assert [LOCKS_NOTHING in each for each in warnings()] == [True]

    with_engine(work, isolation_level="READ COMMITTED")


def test_with_for_update_does_not_warn_in_or_after_a_write_or_with_autocommit(with_engine, warnings):
    def work(engine):
        with engine.begin() as db:
            db.execute(TABLE.update().values(a=2).where(TABLE.c.a.in_(LOCKING_READ)))
            assert db.scalar(LOCKING_READ) == 2
        with engine.connect() as db:
            db.connection.dbapi_connection.autocommit = True
            assert db.scalar(LOCKING_READ) == 2

    with_engine(work, isolation_level="READ COMMITTED")
    assert warnings() == []


def test_a_logging_filter_that_raises_fails_no_statement(with_engine, warnings, monkeypatch):
    def work(engine):
        engine.connect().close()
        with engine.execution_options(isolation_level="READ COMMITTED").connect() as db:
            db.begin().rollback()
            return db.scalar(LOCKING_READ)

    monkeypatch.setattr(logging.getLogger("raftplug.sqlite"), "filters", [lambda _: 1 / 0])
    assert with_engine(work, pool_pre_ping=True) == 1


@pytest.mark.parametrize("level", LEVELS)
def test_a_listener_that_sends_begin_overrides_read_committed(with_engine, level_of, warnings, level):
    def work(engine):
        sa.event.listen(engine, "connect", lambda connection, _: setattr(connection, "isolation_level", None))
        sa.event.listen(engine, "begin", lambda db: db.exec_driver_sql("BEGIN"))
        with engine.connect() as db:
            return level_of(lambda: db.execute(LOCKING_READ), lambda: db.execute(TABLE.update().values(a=0)))

    assert with_engine(work, isolation_level=level) == "SERIALIZABLE"
    assert warnings() == []


# -- Django ------------------------------------------------------------------------------------------------------------

DJANGO = """
import itertools, logging
from contextlib import nullcontext

import django
from django.conf import settings
from django.db import OperationalError, connections, models, transaction
from django.db.backends.signals import connection_created
from raftplug_sqlite import connect, mistakes, session
from raftplug_sqlite.machine import Machine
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
session.PATIENCE, warnings = 0.01, []
logging.getLogger("raftplug.sqlite").addFilter(lambda record: warnings.append(record.getMessage()))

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
        if autocommit:
            deferred = "SNAPSHOT" if level == "SNAPSHOT" else "SERIALIZABLE"
            assert found == (deferred if "transaction_mode" in mode else "IMMEDIATE"), (case, found)
        assert found != "READ COMMITTED" and not warnings, (case, found, warnings)
        if not autocommit:
            assert level_of(alias, nullcontext(), is_locking) == level, case
            expected = [True] * (is_locking and level == "READ COMMITTED")
            assert ["select_for_update() locks nothing" in each for each in warnings] == expected, case
            warnings.clear()
            mistakes.warn_once.cache_clear()
    other.close()
"""


@pytest.mark.slow
@pytest.mark.process
def test_django_atomic_is_serializable_at_every_level_and_select_for_update_outside_it_warns(tmp_path):
    subprocess.run([sys.executable, "-c", DJANGO], cwd=tmp_path, check=True)
