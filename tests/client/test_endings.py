"""Tests for clients at process exit, for each way of exiting in `endings.ENDINGS`.

Clients must work until the exit, finish their cleanup requests (*repairs*), and reject later calls.
"""

import os
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest
import raftplug_sqlite
from raftplug_primitives import Election, Lock, Queue
from raftplug_queue import Jobs

from raftplug import Client, Node
from raftplug.transport.embedded_server import EmbeddedServer
from support import endings
from support.ending_clients import CALLS, MACHINES, Mailer
from support.ports import free_ports
from support.waiting import PATIENCE_S

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork here")]


@contextmanager
def cluster_at(url, directory):
    groups = {name: name for name in MACHINES} | {"mailer": Mailer()}
    with Node("n1", peers=["n1"], url=url, data_dir=directory, groups=groups, bootstrap=True):
        with closing(raftplug_sqlite.connect(url, "sqlite", autocommit=True)) as sql:
            sql.execute("CREATE TABLE names (name)")
        yield url


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with EmbeddedServer() as server, cluster_at(server.url, tmp_path_factory.mktemp("n1")):
        yield server.url


def lines(when, outcome):
    return [f"{when}: {what} {outcome}" for what in CALLS]


def expected_output(ending):
    if ending.startswith("multiprocessing"):
        return lines("thread", "works")
    if ending in ("garbage", "first client in atexit", "os.fork"):
        return []
    working = {"thread": ["thread"], "atexit": ["late handler", "early handler"]}.get(ending, [])
    return [line for when in working for line in lines(when, "works")] + lines("destructor", "refuses")


def end(ending, url, *options, **environment):
    done = endings.run(ending, url, ending.replace(" ", "-"), *options, timeout=PATIENCE_S, **environment)
    assert done.returncode == endings.ENDINGS[ending], done.stderr
    assert done.stdout.splitlines() == expected_output(ending), done.stderr
    assert done.stderr.count("Traceback") == (ending in ("exception", "Ctrl-C")), done.stderr
    assert "Exception ignored" not in done.stderr


def check_what_is_left(ending, url):
    name = ending.replace(" ", "-")
    with Client(url, "primitives") as client:
        assert Queue(client, name).get(0) == "item"
        assert not Lock(client, f"{name} cancelled").contenders()
        assert Election(client, f"{name} released").leader() is None
        assert len(Lock(client, f"{name} kept").contenders()) == 1, "its holder stays, and its waiter has left"
    with Client(url, "queue") as client:
        assert Jobs(client, name).stats().ready == 1
    with closing(raftplug_sqlite.connect(url, "sqlite", autocommit=True)) as sql:
        assert sql.execute("DELETE FROM names WHERE name = ?", [name]).rowcount == (ending == "atexit")


@pytest.mark.parametrize("ending", endings.ENDINGS)
def test_clients_work_until_process_exit_and_finish_their_cleanup_requests(url, ending):
    end(ending, url)
    check_what_is_left(ending, url)


def test_clients_work_until_exit_and_clean_up_on_the_python_core(tmp_path):
    with EmbeddedServer() as server, cluster_at(server.url, tmp_path):
        end("atexit", server.url, RAFTPLUG_CORE="python")
        check_what_is_left("atexit", server.url)


def test_clients_work_until_exit_and_clean_up_over_tcp(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTPLUG_CLUSTER_KEY", "c" * 32)
    with cluster_at(f"tcp://127.0.0.1:{free_ports(1)[0]}", tmp_path) as url:
        end("atexit", url)
        check_what_is_left("atexit", url)


def test_process_exits_even_if_its_node_is_stopped_during_interpreter_finalization(tmp_path):
    program = """if True:
        import sys, raftplug
        def serve():
            with raftplug.Node("n", peers=["n"], url="memory://a", data_dir=sys.argv[1], machine="kv", bootstrap=True):
                yield
        half_read = serve()
        next(half_read)
    """
    done = subprocess.run(
        [sys.executable, "-c", program, tmp_path], capture_output=True, timeout=PATIENCE_S, check=True
    )
    assert b"Traceback" not in done.stderr


@pytest.mark.parametrize("ending", ["end of main", "async close"])
def test_process_exits_even_if_its_cleanup_requests_get_no_response(tmp_path, ending):
    with EmbeddedServer() as server, cluster_at(server.url, tmp_path):
        try:
            end(ending, server.url, "outage", SERVER_PID=str(server.pid))
        finally:
            server.resume()
