"""Tests for OpenTelemetry tracing: each request is a child of the caller's span, and contains no user data."""

import asyncio
import queue
import sqlite3
import subprocess
import sys
import tomllib
from itertools import islice
from pkgutil import resolve_name

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import raftplug
from raftplug import tracing
from raftplug.errors import QueryFailed, TransitionFailed
from raftplug.testing import VirtualCluster
from support.interruptions import attempts

SECRET = "secret"


class Sealed(Exception):
    pass


class Vault(raftplug.Replicated):
    def __init__(self):
        self.items = {}

    @raftplug.replicated
    def store(self, key, value):
        self.items[key] = value

    @raftplug.replicated
    def fail(self, text):
        raise ValueError(text)

    @raftplug.replicated
    def open(self):
        raise Sealed(SECRET)

    def find(self, key):
        return self.items.get(key)


class Traces:
    def __init__(self):
        self.provider, self._exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.span = self.provider.get_tracer("test").start_as_current_span

    def take(self, cluster):
        """The spans of raftplug that have ended since the last call."""
        cluster.sleep(0.01)  # The client's thread ends a span.
        spans = [each for each in self._exporter.get_finished_spans() if each.instrumentation_scope.name == "raftplug"]
        self._exporter.clear()
        assert all(SECRET not in each.to_json() and each.kind is SpanKind.CLIENT for each in spans)
        return spans

    def names(self, cluster):
        return [each.attributes["db.operation.name"] for each in self.take(cluster)]

    def failures(self, cluster):
        """The operation and the error's type of each failed span."""
        failed = [span.attributes for span in self.take(cluster) if span.status.status_code is StatusCode.ERROR]
        return [(attributes["db.operation.name"], attributes["error.type"]) for attributes in failed]


@pytest.fixture
def traces():
    found = Traces()
    tracing.RaftplugInstrumentor().instrument(tracer_provider=found.provider)
    yield found
    tracing.RaftplugInstrumentor().uninstrument()


def test_every_kind_of_request_creates_a_child_of_the_current_span(traces):
    with VirtualCluster(Vault) as cluster, traces.span("caller") as caller:
        client = cluster.client
        vault = raftplug.proxy(Vault, client)
        traces.take(cluster)
        vault.store(SECRET, (SECRET,))
        raftplug.idempotent(vault, SECRET).store(SECRET, SECRET)
        assert raftplug.wait(vault.find, SECRET) == SECRET
        assert cluster.run(raftplug.async_proxy(Vault, client).find(SECRET)) == SECRET
        client.propose_async(["store", SECRET, 1]).result()
        client.propose_many([["store", SECRET, number] for number in range(3)])
        client.info()
        client.members()
        client.sleep_async(1).result()
        spans = traces.take(cluster)
    names = ["store", "store", "find", "find", "store", "batch", "info", "admin"]
    assert [each.name for each in spans] == [f"{name} default" for name in names]
    assert {each.parent.span_id for each in spans} == {caller.get_span_context().span_id}
    assert {each.status.status_code for each in spans} == {StatusCode.UNSET}
    assert spans[5].attributes == {
        "db.system.name": "raftplug",
        "db.namespace": "default",
        "db.operation.name": "batch",
        "db.operation.batch.size": 3,
    }


def test_failed_span_records_the_error_type_but_not_the_message(traces):
    with VirtualCluster(Vault) as cluster:
        client = cluster.client
        traces.take(cluster)
        with pytest.raises(TransitionFailed, match=SECRET):
            raftplug.proxy(Vault, client).fail(SECRET)
        with pytest.raises(TransitionFailed):
            client.propose([SECRET])
        with pytest.raises(TransitionFailed), client.pipeline() as pipe:
            pipe.propose(["fail", SECRET]), pipe.read(["find", SECRET])
        with pytest.raises(QueryFailed):
            client.read({"op": f"{SECRET} 1"})
        spans = traces.take(cluster)
    assert [(each.name, each.attributes["error.type"].removeprefix("raftplug.errors.")) for each in spans] == [
        ("fail default", "ValueError"),
        ("propose default", "TransitionFailed"),
        ("batch default", "TransitionFailed"),
        ("read default", "QueryFailed"),
    ]
    assert {each.status.status_code for each in spans} == {StatusCode.ERROR}


def test_a_span_names_the_exception_that_the_caller_of_a_proxy_gets(traces):
    with VirtualCluster(Vault) as cluster:
        with pytest.raises(Sealed):
            raftplug.proxy(Vault, cluster.client).open()
        with pytest.raises(Sealed):
            cluster.run(raftplug.async_proxy(Vault, cluster.client).open())
        assert traces.failures(cluster) == [("open", f"{__name__}.Sealed")] * 2


@pytest.mark.slow
@pytest.mark.parametrize("autocommit", [True, False])
def test_a_failed_sql_statement_is_a_failed_span(traces, autocommit):
    dbapi = pytest.importorskip("raftplug_sqlite.dbapi")
    with VirtualCluster("sqlite") as cluster:
        db = dbapi.connect(cluster.client, autocommit=autocommit)
        db.execute("CREATE TABLE users(name PRIMARY KEY)")
        db.execute("WITH one AS (SELECT 1) INSERT INTO users SELECT * FROM one")
        db.commit()
        assert traces.failures(cluster) == []
        with pytest.raises(sqlite3.IntegrityError):
            db.execute("INSERT INTO users VALUES (1)")
        with pytest.raises(sqlite3.OperationalError):
            db.execute(f"SELECT * FROM {SECRET}")
        db.close()
        assert traces.failures(cluster) == [
            ("execute", "sqlite3.IntegrityError"),
            ("query", "sqlite3.OperationalError"),
        ]


@pytest.mark.slow
def test_an_sql_error_that_is_returned_as_a_value_is_a_failed_span(traces):
    sql = pytest.importorskip("raftplug_sqlite.client")
    with VirtualCluster("sqlite") as cluster:
        database = sql.Database(cluster.client)
        assert "error" in database.execute([("DROP TABLE missing", ())])[0]
        assert "error" in cluster.run(sql.AsyncDatabase(cluster.client).query("SELECT * FROM missing"))
        assert traces.failures(cluster) == [(name, "sqlite3.OperationalError") for name in ("execute", "query")]


@pytest.mark.slow
def test_span_fails_for_a_lock_that_was_not_acquired_but_not_for_an_empty_queue(traces):
    primitives = pytest.importorskip("raftplug_primitives")
    with VirtualCluster("primitives") as cluster:
        with pytest.raises(queue.Empty):
            primitives.Queue(cluster.client, SECRET).get_nowait()
        with (
            primitives.Lock(cluster.client, SECRET),
            pytest.raises(primitives.NotAcquired),
            primitives.Lock(cluster.client, SECRET, timeout=0),
        ):
            pass
        assert [kind for _, kind in traces.failures(cluster)] == ["raftplug_primitives.errors.NotAcquired"]


@pytest.mark.slow
def test_span_of_an_async_request_ends_only_when_its_result_arrives(traces):
    with VirtualCluster(Vault) as cluster:
        client = cluster.client
        traces.take(cluster)
        waiting = client.wait_async({"raftplug.wait": [["find", 1], None]}, 60)
        cluster.sleep(5)
        assert traces.take(cluster) == []
        client.propose(["store", 1, 1])
        waiting.result()
        assert len(traces.take(cluster)) == 2


def test_each_result_of_a_watch_has_a_span_even_if_it_was_pushed(traces):
    with VirtualCluster(Vault) as cluster:
        vault = raftplug.proxy(Vault, cluster.client)
        seen = cluster.spawn(list, islice(raftplug.watch(vault.find, 1), 4))
        for value in range(3):
            cluster.sleep(0.03)
            vault.store(1, value)
        assert seen.result() == [None, 0, 1, 2]
        assert traces.names(cluster).count("find") == 4


@pytest.mark.slow
def test_concurrent_kv_puts_each_get_one_span_under_their_own_callers_span(traces):
    kv = pytest.importorskip("raftplug_kv")

    async def put(store, number):
        with traces.span("task") as task:
            await store.put(SECRET.encode(), b"%d" % number)
        return task.get_span_context().span_id

    async def put_all(store):
        return await asyncio.gather(*(put(store, number) for number in range(20)))

    with VirtualCluster("kv") as cluster:
        client = cluster.client
        with kv.KV(client).mirror(b"s"):
            cluster.sleep(1)
            traces.take(cluster)
            parents = cluster.run(put_all(kv.AsyncKV(client)))
            cluster.sleep(5)
            spans = traces.take(cluster)
    assert sorted((each.name, each.parent.span_id) for each in spans) == [("put default", id) for id in sorted(parents)]


@pytest.mark.slow
def test_lock_renewals_create_no_spans(traces):
    primitives = pytest.importorskip("raftplug_primitives")
    with VirtualCluster("primitives") as cluster:
        lock = primitives.Lock(cluster.client, SECRET, ttl=3)
        with lock:
            assert "acquire" in traces.names(cluster)
            cluster.sleep(7)
        assert traces.names(cluster) == ["release"]


def test_number_of_distinct_span_operation_names_is_bounded(monkeypatch):
    monkeypatch.setattr(tracing, "_words", set())
    names = {
        tracing._operation({"op": "a" + "_" * first + "b" * second}) for first in range(16) for second in range(17)
    }
    assert len(names - {None}) == 256


@pytest.mark.slow
def test_instrument_and_uninstrument_affect_an_already_open_client():
    traces, instrumentor, before = Traces(), tracing.RaftplugInstrumentor(), dict(vars(raftplug.Client))
    with VirtualCluster(Vault) as cluster:
        vault = raftplug.proxy(Vault, cluster.client)
        vault.store(1, 1)
        for _ in range(2):
            instrumentor.instrument(tracer_provider=traces.provider, skip_dep_check=True)
        vault.store(1, 2)
        instrumentor.uninstrument()
        vault.store(1, 3)
        assert traces.names(cluster) == ["store"]
    assert dict(vars(raftplug.Client)) == before


@pytest.mark.slow
def test_signal_exception_reaches_the_caller_of_a_traced_request(traces):
    with VirtualCluster(Vault) as cluster:
        client = cluster.client
        client.propose(["store", 1, 1])
        for attempt in attempts():
            with attempt:
                client.read(["find", 1])
        traces.take(cluster)
        assert client.read(["find", 1]) == 1
        assert len(traces.take(cluster)) == 1


def test_opentelemetry_entry_point_resolves_to_raftplug_instrumentor(pytestconfig):
    project = tomllib.loads((pytestconfig.rootpath / "pyproject.toml").read_text())["project"]
    assert (
        resolve_name(project["entry-points"]["opentelemetry_instrumentor"]["raftplug"]) is tracing.RaftplugInstrumentor
    )


@pytest.mark.slow
@pytest.mark.process
def test_client_can_be_created_without_opentelemetry_installed():
    program = "import sys; sys.modules['opentelemetry'] = None; import raftplug; raftplug.Client('memory://a').close()"
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0
