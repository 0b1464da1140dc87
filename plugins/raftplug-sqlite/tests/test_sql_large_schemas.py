"""Reconnecting scans no definition twice, queries reuse their connections, and neither changes any result."""

import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random

import pytest
import sql_replica
from raftplug_sqlite.engine import scans
from raftplug_sqlite.engine.engine import Engine
from raftplug_sqlite.machine import pool
from raftplug_sqlite.machine.machine import Machine
from sql_replica import NUMBERS, Replica

db = sql_replica.newest

COMPUTED = "select date('2024-01-31', a || ' days') from t"
BOUND = "select date('2024-01-31', ?) where ? <> ''"
LONG_COMMENT = f"/* {'x' * 5000} */"
CHANGES = [
    "create table if not exists u(a, at default '2024-01-31')",
    "create table u(at, a, due as (date(at, '+1 day')))",
    "create table u(a, at check (datetime('now', '+1 day') > at))",
    "drop table u",
    "alter table u rename column at to day",
    "alter table u rename column day to at",
    "create index i on u(date(at, a || ' days'))",
    "create index i on u(a regexp '1')",
    "drop index i",
    "create view v as select date('2024-01-31', a || ' days') as day from t",
    f"create view v as select sin(a) as wave {LONG_COMMENT * 4} from t",
    "drop view v",
    "create trigger g after insert on t begin update u set a = a + 1; update u set a = changes(); end",
    "drop trigger g",
    "analyze",
    "insert into u(a, at) values(1, '2024-01-31')",
    "insert into t select max(a) + 1 from t",
    "update u set at = date('now', a || ' days')",
]
QUERIES = [
    ("select * from u", []),
    ("select * from v", []),
    ("select a from u where date(at, a || ' days') > ''", []),
    ("explain query plan select * from u where a = 1", []),
    (f"{NUMBERS} select max(date(n, '+1 day')) from r", []),  # Takes more steps if date() has been replaced.
    (f"{NUMBERS} select max(date(n, n || ' days')) from r", []),
    (f"{NUMBERS} select max(date(n, n || ' days')), time(1, '+1 hour') from r {LONG_COMMENT}", []),
    ("select date('now', a || ' days'), time('now', a || ' hours') from t", []),
    ("select date('now', lower('UTC'))", []),
    ("create index j on t(date(a, a || ' days'))", []),  # Fails, after the connection has noted the indexed call.
    (BOUND, ["+1 day", "CET"]),
    (BOUND, ["+1 day", "UTC"]),
    (BOUND, ["localtime", "CET"]),
]


def recorded(monkeypatch, owner, name):
    """Return a list that gets the first argument of each call of a function."""
    found, function = [], getattr(owner, name)

    def record(first, *arguments, **options):
        found.append(first)
        return function(first, *arguments, **options)

    monkeypatch.setattr(owner, name, record)
    return found


def run_random_history(replica, seed, before_each):
    """Return the result of each step of a random history, and the state checksum after it."""
    chance, found = Random(seed), []
    for _ in range(40):
        before_each()
        replica.at.wall_us += 10**6
        found.append((replica(chance.choice(CHANGES)), replica.machine.digest(), sorted(replica.machine.used_parts)))
        for sql, parameters in chance.choices(QUERIES, k=3):
            before_each()
            found.append((sql, replica.query(sql, parameters=parameters, moment=[0, b""])))
    return found


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("version", "seed"), [(version, seed) for seed in range(8) for version in (Machine.version, 1)]
)
def test_results_and_step_counts_are_the_same_with_warm_and_cold_caches(tmp_path, monkeypatch, version, seed):
    def run_and_count(engine, *arguments, run=Engine.run, **options):
        return run(engine, *arguments, **options) | {"steps": engine.steps}

    def admit_no_plain_query(engine, sql, parameters, admit=Engine._admit_to_cache):
        # A prepared query may differ by one stride: see test_sql_query_cache.py.
        return admit(engine, sql, parameters) if engine.checked_dates else None

    monkeypatch.setattr(Engine, "run", run_and_count)
    monkeypatch.setattr(Engine, "_admit_to_cache", admit_no_plain_query)
    with closing((warm := Replica(tmp_path, version)).machine):
        expected = run_random_history(warm, seed, lambda: None)

    # Now nothing is cached, and each query replaces the date functions itself, on a new connection.
    monkeypatch.setattr(scans, "DEFINITIONS", scans.Cache(scans._stored_definition, 0))
    monkeypatch.setattr(scans, "statement", scans._statement)
    monkeypatch.setattr("raftplug_sqlite.machine.readers.checked_dates_of", lambda *_: frozenset())
    with closing((cold := Replica(tmp_path, version)).machine):
        found = run_random_history(cold, seed, lambda: cold.machine._readers.pool.renew(cold.machine._path()))
    assert found == expected


@pytest.mark.parametrize("padding", ["", LONG_COMMENT], ids=["short", "long"])
def test_schema_change_scans_only_the_new_definition(db, monkeypatch, padding):
    db(*(f"create table t{number}(a {padding})" for number in range(20)))
    scanned = recorded(monkeypatch, scans.parts, "called_in")
    assert db.errors("create index i on t0(a)") == [None]
    assert db.values() == [1]
    assert {each.lower() for each in scanned} == {"create index i on t0(a)"}


@pytest.mark.parametrize(
    ("sql", "parameters"),
    [
        pytest.param(COMPUTED, [], id="computed modifier"),
        pytest.param(COMPUTED + LONG_COMMENT, [], id="long text"),
        pytest.param(BOUND, ["+1 day", "UTC"], id="parameter that looks like a time zone"),
        pytest.param("select date('2024-01-31', :by) where :zone <> ''", {"by": "+1 day", "zone": "UTC"}, id="named"),
    ],
)
def test_date_queries_and_plain_queries_each_reuse_their_connection(db, monkeypatch, sql, parameters):
    opened = recorded(monkeypatch, Engine, "__init__")
    for _ in range(3):
        assert db.query(sql, parameters=parameters)["rows"] == [["2024-02-01"]]
        assert db.values() == [1]
    assert len(opened) == 2


def test_create_index_that_is_rejected_as_a_query_does_not_affect_later_date_queries(db):
    assert db.query("create index i on t(date(a, a || ' days'))")["error"] == "NotReadOnly"
    assert db.query("select date('now', a || ' days') from t", moment=[0, b""])["rows"] == [["1970-01-02"]]


def test_bound_modifier_that_is_no_time_zone_keeps_the_built_in_date_function(db):
    assert db.query(BOUND, parameters=["+1 day", "CET"])["rows"] == [["2024-02-01"]]
    assert [engine.functions.replaced for engine in db.machine._readers.pool._idle] == [set()]


def test_new_connection_learns_indexed_functions_and_stack_needs_from_cached_scans(db, monkeypatch):
    checksummed = recorded(monkeypatch, Engine, "_note")
    view = "CREATE VIEW v AS SELECT a FROM t"
    db("create index i on t(a regexp '1')", view)
    db("analyze")  # The writer reconnects once more, and now finds every scan in the cache.
    checksummed.clear()
    assert db.errors("insert into t values(2)") == [None]
    assert checksummed
    assert db.machine._writer.engine.weight == len(view)


def test_function_that_no_index_calls_stays_out_of_the_checksum(db, monkeypatch):
    checksummed = recorded(monkeypatch, Engine, "_note")
    db("create table u(a check (a regexp '1'))")
    assert db.errors("insert into u values(1)") == [None]
    assert not checksummed


def test_connection_learns_a_definition_before_its_transaction_ends(db):
    view = "create view v as select a from t"
    db(view, ticket=db.begin())
    assert db.machine._writer.engine.weight == len(view)


def test_connections_of_rare_date_queries_do_not_crowd_out_the_others(db, monkeypatch):
    for count in range(1, pool._MAX_IDLE + 3):
        assert db.query(f"select date('2024-01-31'{', a || char(32, 100, 97, 121)' * count}) from t")["rows"]
    assert len(db.machine._readers.pool._idle) == pool._MAX_IDLE
    opened = recorded(monkeypatch, Engine, "__init__")
    assert db.values() == db.values() == [1]
    assert len(opened) == 1


@pytest.mark.parametrize(
    ("sql", "keeps_readers"),
    [
        ("update t set a = date('2024-01-31', a || ' days')", True),
        ("create table if not exists t(a)", True),
        ("create table u(a)", False),
        ("analyze", False),
        ("delete from sqlite_stat1", False),
    ],
)
def test_writer_always_reconnects_but_readers_only_after_a_schema_or_statistics_change(db, sql, keeps_readers):
    db("analyze")
    db.values()
    writer, [reader] = db.machine._writer.engine, db.machine._readers.pool._idle
    assert db.errors(sql) == db.errors("insert into t values(2)") == [None]
    assert db.machine._writer.engine is not writer
    assert db.machine._readers.pool._idle == ([reader] if keeps_readers else [])


@pytest.mark.parametrize(
    "definition",
    [
        pytest.param(lambda n: f"create table t{n}(a)", id="many short ones"),
        pytest.param(lambda n: f"create view v as select '{'x' * 5000}', {n}", id="long ones"),
        pytest.param(lambda n: f"create view v as select {n}" + "".join(f",f{k}()" for k in range(50)), id="names"),
        pytest.param(lambda n: f"create view v as select {n}" + ",date(a,b)" * 20, id="date calls"),
    ],
)
def test_cache_stays_within_its_bytes_and_keeps_the_latest_scans(definition):
    max_bytes = 200_000
    cache, number = scans.Cache(scans._stored_definition, max_bytes), 0
    tracemalloc.start()
    try:
        while number < 3 * len(cache) + 1:
            cache[latest := definition(number).encode()]
            number += 1
            assert number < 5000
        assert latest in cache
        with_cache, _ = tracemalloc.get_traced_memory()
        del cache
        without_cache, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert max_bytes / 4 < with_cache - without_cache <= max_bytes


def test_text_that_exceeds_the_cache_is_scanned_and_evicts_nothing():
    cache = scans.Cache(len, 1000)
    assert [cache["short"], cache["x" * 1000]] == [5, 1000]
    assert list(cache) == ["short"]


def test_text_that_two_threads_scan_at_once_is_evicted_only_once():
    both_are_scanning = threading.Barrier(2, timeout=60)

    def scan(text):
        if text == "shared":
            both_are_scanning.wait()
        return len(text)

    cache = scans.Cache(scan, 1000)
    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(cache.__getitem__, ["shared"] * 2)) == [6, 6]
    assert [cache["x" * size] for size in range(10)] == list(range(10))
