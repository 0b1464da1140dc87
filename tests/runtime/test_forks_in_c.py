"""Tests for forks made in C, which run no Python fork hooks.  The first use of any object must detect the fork."""

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest

from raftplug import Client, Future, Node
from raftplug.errors import InvalidArgument
from raftplug.runtime import forks
from support.children import ended, fork_unnoticed, in_child
from support.interruptions import TimeLimit, attempts
from support.ports import free_ports
from support.processes import story
from support.servers import valkey_server as valkey_server
from support.waiting import PATIENCE_S, wait_until

pytestmark = [pytest.mark.process, pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork here"), pytest.mark.slow]
PURE = SimpleNamespace(name="python")


def follow_forks(kind):
    """Runs in a process without other threads, so the interpreter needs no reinitialization after a fork."""
    if kind == "pid":
        forks.mark = bytearray(1)
    fork, calls = ctypes.PyDLL(None).fork, []
    forks.on_fork(lambda: calls.append(os.getpid()))

    def notice_once():
        before, barrier = len(calls), threading.Barrier(4)
        with ThreadPoolExecutor(4) as pool:
            seen = pool.map(lambda _: (barrier.wait(), forks.notice(), calls[before:])[2], range(4))
        assert list(seen) == [[os.getpid()]] * 4

    def with_grandchildren():
        assert not in_child(notice_once, fork), "of a child that has not noticed"
        forks.notice()
        assert not in_child(notice_once, fork)

    def interrupted(attempt):
        with attempt:
            forks.notice()
        forks.notice()
        assert calls[-1] == os.getpid()
        assert attempt.place, "done"

    assert not (said := in_child(notice_once, fork) or in_child(with_grandchildren, fork)), said
    attempt = next(attempts([TimeLimit]))
    while not (said := in_child(partial(interrupted, attempt), fork)):
        attempt.number += 1
    assert said == "AssertionError: done" and attempt.number > 3 and not calls


@pytest.mark.parametrize("kind", ["page", "pid"])
def test_fork_hooks_run_once_per_child_even_with_threads_or_an_interrupting_signal(kind):
    story(PURE, follow_forks, kind)


def use_each_first(url, data_dir):
    import raftplug_sqlite
    from raftplug_kv import KV, DistributedDict
    from raftplug_primitives import Lock
    from raftplug_queue import Jobs

    groups = {each: each for each in ("kv", "primitives", "queue", "sqlite")}
    with Node("n1", peers=["n1"], url=url, data_dir=data_dir, groups=groups, bootstrap=True) as node:
        client, locks = Client(url, "kv"), Client(url, "primitives")
        kv, jobs = KV(client, PATIENCE_S), Jobs(Client(url, "queue"), ttl=600)
        held, free = Lock(locks, "held", 600), Lock(locks, "free", 600)
        db = raftplug_sqlite.connect(url, "sqlite", autocommit=True)
        db.execute("create table t(a)")
        mirror, pending = DistributedDict(client, "d/", PATIENCE_S).mirror(), client.sleep_async(PATIENCE_S)
        jobs.put("parent")
        job = jobs.reserve()
        assert held.acquire()

        def refused(call):
            with pytest.raises(InvalidArgument, match="forked"):
                call()

        def new_future():
            future = Future()
            client.info()
            with pytest.raises(TimeoutError):
                future.result(0)

        uses = {
            "read": lambda: client.read({"op": "get", "key": "k"}),
            "members": client.members,
            "close": client.close,
            "new client": lambda: Client(url, "kv").info(),
            "new future": new_future,
            "old future": lambda: refused(pending.result),
            "node": lambda: refused(node.stop),
            "kv": lambda: kv.put(b"k", b"v"),
            "kv lease": lambda: kv.revoke(kv.grant(600)),
            "mirror": mirror.refresh,
            "mirror's end": mirror.close,
            "lock": lambda: (free.acquire() and free.release()) or pytest.fail("not held"),
            "held lock": lambda: held.release() and pytest.fail("released"),
            "put": lambda: jobs.put("child"),
            "job": lambda: refused(job.delete),
            "sql": lambda: db.execute("insert into t values(1)"),
            "new sql": lambda: raftplug_sqlite.connect(url, "sqlite").execute("select 1").fetchall(),
            "sql's end": db.close,
        }
        assert not (said := {name: text for name, use in uses.items() if (text := in_child(use, fork_unnoticed))}), said
        if not (pid := fork_unnoticed()):
            sys.exit()  # Finalizers run.
        assert ended(pid) == 0
        job.delete()
        assert held.release() and db.execute("select a from t").fetchall() == [(1,)] and not pending.done()


def test_client_is_usable_after_a_fork_from_c_code_whichever_call_the_child_makes_first(valkey_server, tmp_path):
    story(PURE, use_each_first, valkey_server.url, tmp_path / "n1")


APPLICATION = """
import raftplug, uwsgi

client = raftplug.Client({url!r}, "kv")
uwsgi.post_fork_hook = lambda: client.propose({{"op": "append", "key": "workers", "value": "x"}}, 60)
application = print
client.info(60)


def keep_busy(_=None):
    client.sleep_async(0.001, then=keep_busy)


keep_busy()
"""


@pytest.mark.slow
@pytest.mark.every_commit
@pytest.mark.skipif(not shutil.which("uwsgi"), reason="uwsgi is not installed")
@pytest.mark.parametrize("options", [[], ["--master", "--threads", "2"]])
def test_uwsgi_workers_start_while_the_master_has_a_busy_client(valkey_server, tmp_path, options):
    url, application = valkey_server.url, tmp_path / "application.py"
    application.write_text(APPLICATION.format(url=url))
    command = ["uwsgi", "--socket", f"127.0.0.1:{free_ports(1)[0]}", "-H", sys.prefix, "--wsgi-file", application]
    node = Node("n1", peers=["n1"], url=url, data_dir=tmp_path / "n1", groups={"kv": "kv"}, bootstrap=True)
    with node, Client(url, "kv") as client, subprocess.Popen([*command, "-p6", *options], process_group=0) as server:
        try:
            wait_until(lambda: client.read({"op": "get", "key": "workers"}, PATIENCE_S) == "x" * 6, "all workers")
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
