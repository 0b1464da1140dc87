"""Tests that clients and plugin objects created before a fork work in the child, and stay intact in the parent."""

import asyncio
import os
import sqlite3
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from raftplug_kv import KV

from raftplug import Client, Node
from raftplug.errors import InvalidArgument, Unavailable
from support.children import in_child
from support.cores import other_core_is_slow
from support.ports import free_ports
from support.processes import story
from support.pushes import after_a_push
from support.servers import valkey_server as valkey_server
from support.waiting import PATIENCE_S

pytestmark = [pytest.mark.process, pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork here")]


def node_of(url, data_dir, machine):
    return Node("n1", peers=["n1"], url=url, data_dir=data_dir, groups={"default": machine}, bootstrap=True)


def append(client):
    return len(client.propose({"op": "append", "key": "k", "value": "x"}, PATIENCE_S))


def refused(*calls):
    for call in calls:
        with pytest.raises(InvalidArgument, match="forked"):
            call()


def use_client(kind, url, data_dir):
    import redis

    if kind == "tcp":
        os.environ["RAFTPLUG_CLUSTER_KEY"], url = "c" * 32, f"tcp://127.0.0.1:{free_ports(1)[0]}"
    given = {"object": lambda: redis.Redis.from_url(url), "pool": lambda: redis.ConnectionPool.from_url(url)}
    with node_of(url, data_dir, "kv"), Client(given.get(kind, lambda: url)()) as client:
        assert not in_child(lambda: append(client)), "also while the parent still connects"
        assert append(client) == 2
        pending, pipeline, closed = client.sleep_async(PATIENCE_S), client.pipeline(), Client(url)
        pipeline.propose({"op": "append", "key": "k", "value": "x"})
        closed.close()

        def child():
            assert not in_child(lambda: append(client)), "a grandchild of a child that has not used it"
            with ThreadPoolExecutor(8) as pool:
                assert sorted(pool.map(append, [client] * 8)) == list(range(4, 12))
            assert sum(each.name.startswith("raftplug-client") for each in threading.enumerate()) == 1
            assert not in_child(lambda: append(client))
            refused(pending.result, pipeline.execute, lambda: pending.add_done_callback(print))
            assert asyncio.run(client.propose_many_async([{"op": "put", "key": "other", "value": 1}]))
            client.close()
            for each in (client, closed):
                with pytest.raises(Unavailable, match="closed"):
                    append(each)

        assert not (said := in_child(child)), said
        assert not in_child(client.close)
        assert append(client) == 13


@pytest.mark.parametrize(
    "kind", ["url", "object", *(pytest.param(each, marks=pytest.mark.slow) for each in ("pool", "tcp"))]
)
@other_core_is_slow
@pytest.mark.slow
@pytest.mark.every_commit
def test_a_client_works_in_children_and_grandchildren(core, valkey_server, tmp_path, kind):
    story(core, use_client, kind, valkey_server.url, tmp_path / "n1")


def fork_between_pushes(url, data_dir):
    with node_of(url, data_dir, "kv"), Client(url) as client:
        poll, query = after_a_push(client, client)

        def next_value():
            _, found = poll(query, None).result(PATIENCE_S / 4)
            assert [row[1] for row, _ in found["events"]] == [b"from the child"]

        assert not (said := in_child(lambda: (KV(client).put(b"a", b"from the child"), next_value()))), said
        next_value()


@other_core_is_slow
def test_a_watch_goes_on_in_both_processes_after_a_fork_between_two_pushes(core, valkey_server, tmp_path):
    story(core, fork_between_pushes, valkey_server.url, tmp_path / "n1")


def connect_without_imports(url):
    """A module that a thread is importing at the fork could never be imported in the child."""
    importers = set()
    sys.addaudithook(lambda event, what: event == "import" and importers.add((threading.get_ident(), what[0])))
    with Client(url.replace("127.0.0.1", "localhost")) as client, pytest.raises(Unavailable):
        client.info(0.3)
    assert not (late := [name for thread, name in importers if thread != threading.get_ident()]), late


@other_core_is_slow
@pytest.mark.slow
def test_client_background_threads_import_no_modules(core, valkey_server):
    story(core, connect_without_imports, valkey_server.url)


def use_what_cannot_be_reopened(url):
    import fakeredis

    for client in (Client(url, session="name"), Client("memory://forks"), Client(fakeredis.FakeRedis())):
        with client:
            assert not in_child(lambda client=client: (refused(client.info, client.__enter__), client.close()))


@other_core_is_slow
@pytest.mark.slow
def test_client_with_a_named_session_or_in_process_transport_raises_in_a_forked_child(core, valkey_server):
    story(core, use_what_cannot_be_reopened, valkey_server.url)


def use_kv(url, data_dir):
    from raftplug_kv import KV, DistributedDict

    with node_of(url, data_dir, "kv"), Client(url) as client, ThreadPoolExecutor(4) as pool:
        kv, shared, stop = KV(client, PATIENCE_S), DistributedDict(client, "d/", PATIENCE_S), threading.Event()
        lease = kv.grant(600)

        def load():
            while not stop.is_set():
                kv.put(b"load", b"")

        def child():
            shared.update_with("n", lambda n: n + 1, 0)
            refused(lambda: kv.revoke(lease), lambda: kv.renew(lease), lambda: lease.keep(client))
            kv.revoke(kv.grant(600))

        loads = [pool.submit(load) for _ in range(4)]
        said = [in_child(child) for _ in range(10)]
        stop.set()
        assert not any(said) and not any(each.result() for each in loads), said
        assert shared["n"] == 10 and [each.id for each in kv.leases()] == [lease.id]


def use_primitives(url, data_dir):
    from raftplug_primitives import Lease, Lock, RLock

    with node_of(url, data_dir, "primitives"), Client(url) as client:
        lock, reentrant, free = Lock(client, "a", 600), RLock(client, "b", 600), Lock(client, "c", 1)
        lease = Lease(client, "d", 600)
        assert lock.acquire() and reentrant.acquire() and lease.obtain()

        def child():
            refused(lock.extend)
            assert not (lease.release() or lease.obtain() or lease.release())
            assert not (lock.release() or lock.acquire(0) or reentrant.acquire(0))
            assert free.acquire() and free.contenders()[0].endswith(f":{os.getpid()}")
            assert list(free._keepalive._holds) == [free._hold.id] and free._keepalive._timer[0] <= free._hold.renew_at

        assert not (said := in_child(child)), said
        assert not Lease(client, "d", holder="other").obtain()
        assert lock.release() and reentrant.release() and lease.release()


def use_queue(url, data_dir):
    from raftplug_queue import Jobs

    with node_of(url, data_dir, "queue"), Client(url) as client:
        jobs = Jobs(client, ttl=600)
        jobs.put("parent")
        jobs.put("child")
        with jobs.reserve() as job:

            def child():
                refused(job.delete, job.release, job.touch)
                job.__exit__(None, None, None)
                with jobs.reserve(0) as own:
                    assert own.text == "child" and own._lease.id != job._lease.id and not job.is_held()

            assert not (said := in_child(child)), said
            job.touch()
        assert jobs.peek() is None


def use_sqlite(url, data_dir):
    import raftplug_sqlite

    with node_of(url, data_dir, "sqlite"), Client(url) as client:
        db = raftplug_sqlite.connect(client)
        db.executescript("create table t(a)")
        many = "with recursive n(i) as (select 1 union all select i + 1 from n limit 300) select zeroblob(9999) from n"
        rows = db.execute(many)
        db.execute("insert into t values('parent')")

        def child():
            for call in (rows.fetchall, lambda: db.execute("insert into t values('lost')"), db.commit):
                with pytest.raises(sqlite3.OperationalError, match="forked"):
                    call()
            rows.close()

        assert not (said := in_child(child)), said
        assert not in_child(db.rollback)
        if not (pid := os.fork()):
            sys.exit()  # Finalizers run.
        os.waitpid(pid, 0)
        assert len(rows.fetchall()) == 300
        db.commit()
        assert not in_child(lambda: (db.execute("insert into t values('child')"), db.commit()))
        assert db.execute("select a from t").fetchall() == [("parent",), ("child",)]


@pytest.mark.parametrize("use", [use_kv, use_primitives, use_queue, use_sqlite])
@pytest.mark.slow
def test_plugin_objects_work_in_a_child_without_releasing_the_parents_resources(core, valkey_server, tmp_path, use):
    story(core, use, valkey_server.url, tmp_path / "n1")
