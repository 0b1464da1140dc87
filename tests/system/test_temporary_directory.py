"""Nodes need no temporary directory, and a command whose temporary directory is full or missing names it.

Each process runs in a mount namespace where only the directories that the test lists are writable.
"""

import gzip
import os
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import grpc
import pytest
from raftplug_kv import KV
from raftplug_primitives import Map
from raftplug_queue import Jobs
from raftplug_sqlite.client import Database

import raftplug
from raftplug.testing import NodeProcesses
from support.mounts import confined
from support.notes import Note
from support.ports import free_ports
from support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.process]

IDS = ("n1", "n2", "n3")
MACHINES = {
    "sql": "sqlite",
    "primitives": "primitives",
    "queue": "queue",
    "class": "support.notes:Note",
    "objects": "support.notes:notes",
}
ENVIRONMENT = {"TMPDIR": "", "SQLITE_TMPDIR": "", "PYTHONPATH": str(Path(__file__).parents[1])}
MIB = 1 << 20
TIMEOUT = 120
KEYS = [f"k{number}" for number in range(8)]
ROWS = "with r(n) as (select 1 union all select n + 1 from r limit 2000)"


def write_all(clients, letter):
    """Overwrite about 400 KB in each group.  SQLite keeps only 64 KiB of a statement journal in memory."""
    text = letter * 50_000
    objects = raftplug.objects(Note, clients["objects"], timeout=TIMEOUT)
    note = raftplug.proxy(Note, clients["class"], TIMEOUT)
    for key in KEYS:
        KV(clients["default"], TIMEOUT).put(key.encode(), text.encode())
        Map(clients["primitives"], "map", timeout=TIMEOUT)[key] = text
        Jobs(clients["queue"], "jobs", timeout=TIMEOUT).put(text)
        raftplug.idempotent(note, letter + key).write(text)  # A class keeps these results in SQLite.
        objects[key].write(text)
    statements = [
        ("create table if not exists t(id integer primary key, a)", ()),
        (f"insert or ignore into t {ROWS} select n, null from r", ()),
        ("update t set a = printf('%.200c', ?) || id", (letter,)),
    ]
    for result in Database(clients["sql"], timeout=TIMEOUT).execute(statements):
        assert "error" not in result


def assert_all_written(clients, letter, jobs):
    text = letter * 50_000
    for key in KEYS:
        assert KV(clients["default"], TIMEOUT).get(key.encode()) == text.encode()
        assert Map(clients["primitives"], "map", timeout=TIMEOUT)[key] == text
        assert raftplug.objects(Note, clients["objects"], timeout=TIMEOUT)[key].read() == text
    assert raftplug.proxy(Note, clients["class"], TIMEOUT).read() == text
    assert Jobs(clients["queue"], "jobs", timeout=TIMEOUT).stats().ready == jobs
    found = Database(clients["sql"], timeout=TIMEOUT).query("select count(*) from t where a like ?", (f"{letter}%",))
    assert found["rows"] == [[2000]]


def test_three_nodes_of_every_state_machine_need_only_their_data_directories(tmp_path):
    ports = iter(free_ports(15))
    services = ("http", "etcd", "rqlite", "beanstalkd")
    options = {id: [f"--group={group}={machine}" for group, machine in MACHINES.items()] for id in IDS}
    for id in IDS:
        options[id] += [f"--serve={scheme}://127.0.0.1:{next(ports)}" for scheme in services]
    addresses = {id: f"127.0.0.1:{next(ports)}" for id in IDS}
    url = f"tcp://{','.join(addresses.values())}"
    node_urls = {id: f"{url}?listen={address}" for id, address in addresses.items()}
    settings = {"RAFTPLUG_KEEP_ENTRIES": "1", "RAFTPLUG_ELECTION_TIMEOUT_MS": "3000"}

    with NodeProcesses("kv", [], url=url, directory=tmp_path, options=options.get, node_url=node_urls.get) as cluster:

        def start(*ids):
            for id in ids:
                program = confined(tmp_path / id)
                cluster.start(id, "--bootstrap", "--peers", ",".join(IDS), program=program, **ENVIRONMENT, **settings)
            cluster.wait_for(*ids)

        def take_snapshots(*ids):
            return {
                group: max(client.snapshot(id, TIMEOUT)["index"] for id in ids) for group, client in clients.items()
            }

        def have_applied(indexes):
            for id, node in cluster.nodes.items():
                assert node.process.poll() is None, cluster.log(id)
            return all(
                (row.get("applied") or 0) >= indexes[group]
                for group, client in clients.items()
                for row in client.status()["nodes"]
            )

        start(*IDS)
        clients = {group: cluster.enter_context(raftplug.Client(url, group)) for group in ("default", *MACHINES)}
        write_all(clients, "a")
        indexes = take_snapshots("n1")
        wait_until(lambda: have_applied(indexes), "all nodes have the first writes")
        take_snapshots("n3")

        cluster.kill("n3")
        write_all(clients, "b")
        indexes = take_snapshots("n1", "n2")
        start("n3")
        wait_until(lambda: have_applied(indexes), "n3 has loaded the snapshots")

        write_all(clients, "c")  # The restart replays these writes from the log.
        # This index sorts 18 MB, which is more than the writer's page cache holds.
        index = "create index i on t(printf('%.9000c', 'x') || id)"
        assert "error" not in Database(clients["sql"], timeout=TIMEOUT).execute([(index, ())])[0]
        cluster.kill(*IDS)
        start(*IDS)
        assert_all_written(clients, "c", jobs=3 * len(KEYS))
        indexes = take_snapshots("n1")
        wait_until(lambda: have_applied(indexes), "all nodes have replayed their logs")
        for id in IDS:
            assert " ERROR " not in cluster.log(id), cluster.log(id)
        for group in clients:
            assert f"group {group}: snapshot installed" in cluster.log("n3")


@pytest.fixture(params=["full", "missing"])
def temporary(request, tmp_path):
    """A temporary directory that is too small, or does not exist.  Returns its path, and options for `confined`."""
    path = tmp_path / "temporary"
    return path, {"small": {path: MIB} if request.param == "full" else {}}


def start_alone(cluster, temporary, *options):
    path, mounts = temporary
    program = confined(cluster.directory / "n1", **mounts)
    environment = ENVIRONMENT | {"TMPDIR": str(path)}
    node = cluster.start("n1", "--bootstrap", "--peers", "n1", *options, program=program, **environment)
    node.wait_for_line("n1: serves " if options else "n1: node of ")


def run(cluster, temporary, *words, stdin=None):
    """Run a command that may write only to the directory "out"."""
    path, mounts = temporary
    variables = {"TMPDIR": str(path), "RAFTPLUG_REDIS": cluster.url, "RAFTPLUG_GROUP": "default"}
    command = [*confined(cluster.directory / "out", **mounts), *map(str, words)]
    return subprocess.run(command, input=stdin, capture_output=True, env=os.environ | variables, timeout=TIMEOUT)


def test_sql_dump_and_load_errors_name_a_full_or_missing_temporary_directory(tmp_path, temporary):
    (port,) = free_ports(1)
    with NodeProcesses("sqlite", [], directory=tmp_path) as cluster:
        start_alone(cluster, temporary, "--serve", f"rqlite://127.0.0.1:{port}")
        db = Database(cluster.client, timeout=TIMEOUT)
        db.execute([("create table t as select randomblob(2000000)", ())])
        with (tmp_path / "copy.db").open("wb") as file:
            db.export(file)
        data = (tmp_path / "copy.db").read_bytes()
        (tmp_path / "copy.gz").write_bytes(gzip.compress(data))
        cluster.client.backup(tmp_path / "backup")
        for words in (
            ["sql", "dump", "-"],
            ["sql", "load", "--replace", tmp_path / "copy.db"],
            ["sql", "load", "--replace", tmp_path / "copy.gz"],
            ["verify", tmp_path / "backup"],
        ):
            assert str(temporary[0]) in run(cluster, temporary, *words).stderr.decode(), words
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        # urllib reads the response only after it has sent the body, which is too large for the socket's buffers.
        for route, body in (("backup", None), ("load", data + bytes(64 * MIB))):
            with pytest.raises(urllib.error.HTTPError) as raised:
                opener.open(f"http://127.0.0.1:{port}/db/{route}", body, TIMEOUT)
            with raised.value as response:
                assert str(temporary[0]) in response.read().decode(), route


def test_kv_dump_load_and_grpc_snapshot_errors_name_a_full_or_missing_temporary_directory(tmp_path, temporary):
    (port,) = free_ports(1)
    with NodeProcesses("kv", [], directory=tmp_path) as cluster:
        start_alone(cluster, temporary, "--serve", f"etcd://127.0.0.1:{port}")
        for key in KEYS:
            KV(cluster.client, TIMEOUT).put(key.encode(), os.urandom(200_000))
        assert str(temporary[0]) in run(cluster, temporary, "kv", "dump", "-").stderr.decode()
        loaded = run(cluster, temporary, "kv", "load", "-", stdin=b"[" + b" " * 2 * MIB + b"]")
        assert str(temporary[0]) in loaded.stderr.decode()
        with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
            with pytest.raises(grpc.RpcError) as raised:
                list(channel.unary_stream("/etcdserverpb.Maintenance/Snapshot")(b"", timeout=TIMEOUT))
            assert str(temporary[0]) in raised.value.details()


def test_objects_export_reads_a_backup_without_a_temporary_directory(tmp_path):
    temporary = tmp_path / "missing", {}
    with NodeProcesses(MACHINES["objects"], [], directory=tmp_path) as cluster:
        start_alone(cluster, temporary)
        raftplug.objects(Note, cluster.client, timeout=TIMEOUT)["key"].write("some text")
        cluster.client.backup(tmp_path / "backup")
        exported = run(cluster, temporary, "objects", "export", "-", "--backup", tmp_path / "backup")
        assert b"some text" in exported.stdout, exported.stderr


# Fills a store with more than SQLite's page cache holds, overwrites every row, loads a snapshot, and tries an erasure.
USE_STORE = """
import sys
from pathlib import Path
from raftplug import codec
from raftplug.classes.store.row_file import RowFile
from raftplug.classes.store.store import Frames, Store, Table

def fill(store, index):
    for number in range(3000):
        Table(store, "objects").put(str(number), index, index, 0, bytes([index]) * 4000)
    head = codec.encode({"index": index, "large": bytes([index]) * 200_000})
    store.commit(head)
    return head

source, store = (Store(RowFile(Path(sys.argv[1], name))) for name in ("source", "store"))
fill(store, 1)
fill(store, 2)
Table(store, "objects").delete("0")
store.run("SELECT 1")  # Spills the deletion into the open transaction.
head = fill(source, 3)
with store.loading(Frames(source.capture(head))):
    pass
assert Table(store, "objects").get("0").body == bytes([3]) * 4000
store.file.vacuum.request(3)
store.commit(head)
print(store.file.vacuum.obstacle)
"""


def test_object_store_needs_the_temporary_directory_only_for_erasure_and_names_it(tmp_path, temporary):
    path, mounts = temporary
    data = tmp_path / "data"
    command = confined(data, **mounts, command=[sys.executable, "-c", USE_STORE, data])
    environment = os.environ | ENVIRONMENT | {"TMPDIR": str(path)}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
    assert str(path) in done.stdout
