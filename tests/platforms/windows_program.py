"""Checks what works on Windows and what is refused there.  Runs under Wine, and under the simulation in windows/.

python tests/platforms/windows_program.py [URL]...

beside_linux.py supplies the URLs.  Without URLs, only the checks that need no other process run.
"""

import asyncio
import importlib
import json
import pkgutil
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from unittest import TestCase

import raftplug_sqlite
from click.testing import CliRunner
from raftplug_kv import KV, AsyncKV
from raftplug_primitives import AsyncLock, Lock
from raftplug_queue import Jobs

import raftplug
from raftplug import cli
from raftplug.errors import InvalidArgument, RaftplugError
from raftplug.testing import ThreeNodes, VirtualCluster

CHECKS = TestCase()  # pytest is not installed under Wine.
WAIT_S = 60
BINARY = b"\r\n\n\x1a\x00\xff"  # Text mode would alter these bytes, or treat one as end of file.
REFUSAL = "needs Linux or macOS"


class Counter(raftplug.Replicated):
    value = 0

    @raftplug.replicated
    def add(self, number):
        self.value += number
        return self.value


def every_module_imports():
    packages = ["raftplug", *(f"raftplug_{each}" for each in ("kv", "primitives", "queue", "sqlite", "tcp"))]
    with_extras = {"apscheduler", "async_driver", "celery", "dialect", "django", "fake_server", "fixtures", "plot"}
    while packages:
        module = importlib.import_module(packages.pop())
        for each in pkgutil.iter_modules(getattr(module, "__path__", [])):
            if each.name not in {*with_extras, "rqlite", "tooz", "tracing", "_core"}:
                packages.append(f"{module.__name__}.{each.name}")


def a_data_directory_is_refused(directory):
    with CHECKS.assertRaisesRegex(InvalidArgument, REFUSAL):  # noqa: PT027
        raftplug.Node("n1", peers=["n1"], url="memory://n", data_dir=directory / "n1", machine="kv", bootstrap=True)
    node = ["--id", "n1", "--peers", "n1", "--data-dir", str(directory / "n1")]
    for words in (
        ["node", *node, "--machine", "kv", "--url", "memory://n", "--bootstrap"],
        ["restore", *node, __file__],
        ["dev", str(directory / "n1")],
        ["log", str(directory), "--group", "kv"],
        ["verify", str(directory)],
        ["lock", "run", "--url", "memory://n", "name", "true"],
        ["demo"],
        ["bench"],
    ):
        done = CliRunner().invoke(cli.main, words)
        assert done.exit_code == 2 and REFUSAL in done.stderr and done.stderr.count("\n") == 1, (words, done.output)
    assert not list(directory.iterdir())


def a_test_cluster_survives_restarts(kind, directory):
    with kind(Counter) as three:
        counter = raftplug.proxy(Counter, three.client, timeout=WAIT_S)
        assert counter.add(1) == 1
        for id in list(three.nodes):
            three.kill(id)
        three.restart("n1")
        three.restart("n2")
        assert counter.add(1) == 2
        for _ in range(2):
            three.client.backup(directory / "counter", overwrite=True)
    assert raftplug.open_backup(Counter, directory / "counter").value == 2
    with kind(raftplug.keyed(Counter)) as three:  # This machine stores its state in files.
        assert raftplug.objects(Counter, three.client, timeout=WAIT_S)["a"].add(3) == 3
        three.client.snapshot("n1")
        three.restart("n1")
    with kind("sqlite") as three:
        sql_works(three.url, "default")
        three.client.snapshot("n1")
        three.restart("n1")


def sql_works(url, group):
    with closing(raftplug_sqlite.connect(url, group=group, timeout=WAIT_S)) as database:
        with database:
            database.execute("DROP TABLE IF EXISTS notes")
            database.execute("CREATE TABLE notes (data)")
            database.execute("INSERT INTO notes VALUES (?)", [BINARY])
        assert database.execute("SELECT data FROM notes").fetchall() == [(BINARY,)]


def the_clients_work(url):
    async def in_asyncio(kv, primitives):
        async with AsyncLock(primitives, "report"):
            for _ in range(20):
                assert await AsyncKV(kv, WAIT_S).get(b"large") == BINARY * 100_000

    with raftplug.Client(url, "kv") as kv, raftplug.Client(url, "primitives") as primitives:
        KV(kv, WAIT_S).put(b"large", BINARY * 100_000)
        with Lock(primitives, "report") as lock:
            assert lock.token
        asyncio.run(in_asyncio(kv, primitives))
    with raftplug.Client(url, "queue") as client:
        Jobs(client, "mail").put("welcome")
        with Jobs(client, "mail").reserve() as job:
            assert job.text == "welcome"
    sql_works(url, "sqlite")


def a_refused_connection_is_named(scheme):
    refused = CHECKS.assertRaisesRegex(RaftplugError, "(?i)refused")  # noqa: PT027
    with raftplug.Client(f"{scheme}://127.0.0.1:1", "kv") as client, refused:
        client.members(8)


def the_commands_work(url, directory):
    def run(*words, input=b""):
        """Run the command in a subprocess, so that it uses real standard streams."""
        command = [sys.executable, "-m", "raftplug", *words]
        done = subprocess.run(command, input=input, capture_output=True, check=False)
        assert (done.returncode, b"Warning" in done.stderr) == (0, False), (words, done.stderr)
        return done.stdout

    def invoke(*words):
        done = CliRunner().invoke(cli.main, [*words, "--url", url], catch_exceptions=False)
        assert done.exit_code == 0, (words, done.output)
        return done.stdout

    assert b"Commands of plugins" in run("--help")
    run("kv", "put", "--group", "kv", "--url", url, "ключ", "-", input=BINARY)
    run("kv", "put", "--group", "kv", "--url", url, "*", "~")
    with raftplug.Client(url, "kv") as client:
        assert [KV(client, WAIT_S).get(key.encode()) for key in ("ключ", "*")] == [BINARY, b"~"]
    assert "ключ".encode() in run("sql", "--group", "sqlite", "--url", url, "SELECT 'ключ'")
    (directory / "streamed").write_bytes(run("backup", "--url", url, "-"))
    run("verify", str(directory / "streamed"))
    assert json.loads(invoke("status", "--json"))
    assert "n1" in invoke("members", "list", "--group", "kv")
    assert "sqlite" in invoke("groups", "list")
    invoke("backup", str(directory / "all"), "--force")
    invoke("kv", "dump", "--group", "kv", str(directory / "dump"))
    invoke("snapshot", "--group", "kv")
    invoke("queue", "stats", "--group", "queue")
    invoke("lock", "ls", "--group", "primitives")


def main(urls):
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        every_module_imports()
        a_data_directory_is_refused(directory)
        for kind in (VirtualCluster, ThreeNodes) if urls else (VirtualCluster,):
            a_test_cluster_survives_restarts(kind, directory)
            print("ok:", kind.__name__, "on", sys.platform, flush=True)
        for url in urls:
            the_clients_work(url)
            a_refused_connection_is_named(url.partition(":")[0])
            print("ok: clients of", url, flush=True)
        for url in urls[:1]:
            the_commands_work(url, directory)
            print("ok: commands", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
