"""What a real Redis sees of a cluster with an encrypting key, and the rotation to and from such a key."""

import json
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest
import raftplug_sqlite
import redis
from raftplug_kv import KV
from raftplug_primitives import Lock
from raftplug_queue import Jobs

import raftplug
from raftplug.errors import InvalidArgument
from raftplug.testing import NodeProcesses
from support.carts import Cart, Empty
from support.processes import PEERS, invoke, path_with, refused, succeeded
from support.servers import valkey_server  # noqa: F401
from support.waiting import PATIENCE_S, wait_until

pytestmark = [pytest.mark.server, pytest.mark.slow]

SIGNING = "0123456789abcdef" * 2
ENCRYPTING = "encrypt:fedcba9876543210"
MARKER = "private4711value"
PLUGINS = ("kv", "primitives", "queue", "sqlite")


@pytest.fixture
def server(valkey_server):  # noqa: F811
    return valkey_server


class Monitor(ExitStack):
    """Reads all commands of a server.  `shown` says for each step whether they contained the marker."""

    def __init__(self, server):
        super().__init__()
        self.shown = {}
        self._redis = self.enter_context(redis.Redis.from_url(server.url))
        connection = self.enter_context(socket.create_connection(("127.0.0.1", server.port), PATIENCE_S))
        connection.sendall(b"MONITOR\r\n")
        self._lines = self.enter_context(connection.makefile("rb"))
        assert self._lines.readline() == b"+OK\r\n"

    def end_step(self, name):
        self._redis.echo("end of a step")
        self.shown[name] = False
        while b"end of a step" not in (line := next(self._lines)):
            self.shown[name] |= MARKER.encode() in line


def use_plugins(clients, server, key, monitor):
    kv = KV(clients["kv"])
    revision = kv.put(MARKER.encode(), MARKER.encode())
    monitor.end_step("kv")
    with closing(kv.watch_revisions(b"a", b"z", revision)) as watch:
        _, [event] = next(watch)
    assert event.kv.value == MARKER.encode()
    monitor.end_step("watch")
    with Lock(clients["primitives"], MARKER) as lock:
        assert lock.token
    monitor.end_step("primitives")
    jobs = Jobs(clients["queue"], MARKER)
    jobs.put(MARKER)
    with jobs.reserve() as job:
        assert job.text == MARKER
    monitor.end_step("queue")
    with closing(raftplug_sqlite.connect(server.url, group="sqlite", key=key)) as db:
        with db:
            db.execute(f"CREATE TABLE notes AS SELECT '{MARKER}'")
        assert db.execute("SELECT * FROM notes").fetchall() == [(MARKER,)]
    monitor.end_step("sqlite")


def use_class(client, monitor):
    cart = raftplug.objects(Cart, client)[MARKER]
    with pytest.raises(Empty) as caught:
        cart.checkout()
    assert caught.value.owner == MARKER
    monitor.end_step("exception")
    assert cart.add(MARKER) == 1
    monitor.end_step("class")
    assert [item["key"] for item in raftplug.export_objects(client)] == [MARKER]
    monitor.end_step("export")


@pytest.mark.parametrize("key", [SIGNING, ENCRYPTING], ids=["signing", "encrypting"])
def test_redis_sees_plaintext_with_a_signing_key_but_not_with_an_encrypting_key(
    server, tmp_path, key, caplog, monkeypatch
):
    # zlib would hide the marker.
    monkeypatch.setattr("raftplug.classes.store.rows._is_incompressible", lambda data: True)
    caplog.set_level("INFO", "raftplug")
    with Monitor(server) as monitor, ExitStack() as stack:
        groups = {"carts": raftplug.keyed(Cart), **{name: name for name in PLUGINS}}

        def start(id, **options):
            node = raftplug.Node(id, url=server.url, data_dir=tmp_path / id, groups=groups, key=key, **options)
            return stack.enter_context(node)

        start("n1", peers=["n1"], bootstrap=True, settings=raftplug.Settings(snapshot_entries=2))
        clients = {name: stack.enter_context(raftplug.Client(server.url, name, key=key)) for name in groups}
        use_plugins(clients, server, key, monitor)
        use_class(clients["carts"], monitor)

        clients["kv"].backup(tmp_path / "backup")
        assert MARKER.encode() in (tmp_path / "backup").read_bytes()
        monitor.end_step("backup")

        clients["carts"].snapshot()
        caplog.clear()
        start("n2", auto_join=True)
        wait_until(lambda: "from a snapshot" in caplog.text, "a snapshot transfer")
        stack.close()
        monitor.end_step("snapshot transfer and stop")
    assert monitor.shown == dict.fromkeys(monitor.shown, key == SIGNING)


@contextmanager
def appending(url, keys, lengths):
    """Have a new client append throughout the block, and raise if one of its requests fails."""
    stop = threading.Event()

    def append():
        lengths.append(len(client.propose({"op": "append", "key": "k", "value": "x"})))

    def repeat():
        while not stop.is_set():
            append()

    with raftplug.Client(url, key=keys) as client, ThreadPoolExecutor(4) as pool:
        append()
        writers = [pool.submit(repeat) for _ in range(4)]
        try:
            yield
            append()
        finally:
            stop.set()
        for writer in writers:
            writer.result()


def reload(cluster, id, outcome="reloaded"):
    before = cluster.log(id).count(outcome)
    cluster.nodes[id].process.send_signal(signal.SIGHUP)
    wait_until(lambda: cluster.log(id).count(outcome) > before, outcome)


def assert_reported(url, key, traffic, is_unfinished):
    def doctor_agrees():
        checks = json.loads(invoke("doctor", "--json", "--url", url, RAFTPLUG_CLUSTER_KEY=key).stdout)["checks"]
        found = {check["check"]: check["found"] for check in checks}
        return (found["traffic"], "key rotation" in found) == (traffic, is_unfinished)

    wait_until(doctor_agrees, "the nodes announce their keys")
    status = succeeded(invoke("status", "--details", "--url", url, RAFTPLUG_CLUSTER_KEY=key)).stdout
    assert f"traffic: {traffic}\n" in status
    assert ("unfinished key rotation" in status) == is_unfinished


@pytest.mark.process
@pytest.mark.every_commit
def test_key_rotation_between_signing_and_encryption_fails_no_request(server, tmp_path):
    file = tmp_path / "key"
    file.write_text(SIGNING)
    lengths = []
    with NodeProcesses("kv", (), url=server.url, options=lambda id: ["--key-file", str(file)]) as cluster:
        for id, name in zip(PEERS, ("python", "auto", "auto"), strict=True):
            cluster.start(id, "--bootstrap", "--peers", ",".join(PEERS), RAFTPLUG_CORE=name)
        cluster.wait_for(*PEERS)
        for old, new, traffic in [(SIGNING, ENCRYPTING, "encrypted"), (ENCRYPTING, SIGNING, "signed, not encrypted")]:
            for keys in ([old, new], [new, old], [new]):
                with appending(server.url, file.read_text(), lengths):
                    file.write_text(",".join(keys))
                    for id in PEERS:
                        reload(cluster, id)
                is_unfinished = len(keys) == 2
                assert_reported(server.url, keys[0], "not fully encrypted" if is_unfinished else traffic, is_unfinished)
    assert sorted(lengths) == list(range(1, len(lengths) + 1))


@pytest.mark.process
@pytest.mark.parametrize("how", ["reload", "kill"])
def test_client_with_the_old_key_gets_an_error_and_sends_no_data_after_a_key_rotation(server, tmp_path, how):
    file = tmp_path / "key"
    file.write_text(SIGNING)
    with NodeProcesses("kv", (), url=server.url, options=lambda id: ["--key-file", str(file)]) as cluster:
        cluster.start("n1", "--bootstrap", "--peers", "n1")
        cluster.wait_for("n1")
        with raftplug.Client(server.url, key=SIGNING) as client:
            KV(client).put(b"k", b"v")
        for keys in ([SIGNING, ENCRYPTING], [ENCRYPTING, SIGNING], [ENCRYPTING]):
            file.write_text(",".join(keys))
            if how == "reload":
                reload(cluster, "n1")
            else:
                cluster.kill("n1")
                cluster.start("n1")
                cluster.wait_for("n1")
        assert_reported(server.url, ENCRYPTING, "encrypted", False)
        with Monitor(server) as monitor, raftplug.Client(server.url, key=SIGNING) as client:
            with pytest.raises(InvalidArgument, match="another cluster key"):
                KV(client).put(b"k", MARKER.encode())
            monitor.end_step("put")
        assert monitor.shown == {"put": False}
        refused(invoke("status", "--url", server.url, RAFTPLUG_CLUSTER_KEY=SIGNING), 2, "another cluster key")
        for environment in ({}, {"RAFTPLUG_CLUSTER_KEY": SIGNING}):
            report = json.loads(succeeded(invoke("doctor", "--json", "--url", server.url, **environment)).stdout)
            checks = {check["check"]: check for check in report["checks"]}
            assert checks["cluster key"]["result"] == checks["traffic"]["result"] == "note"
            assert "but the nodes have" in checks["cluster key"]["found"]
            assert checks["traffic"]["found"] == "not verified: encrypted"


@pytest.mark.process
def test_encrypting_key_without_cryptography_is_ignored_on_reload_and_fails_at_startup(server, tmp_path):
    (tmp_path / "cryptography.py").write_text("raise ImportError('not installed')")
    file = tmp_path / "key"
    file.write_text(SIGNING)
    with NodeProcesses("kv", (), url=server.url, options=lambda id: ["--key-file", str(file)]) as cluster:
        cluster.start("n1", "--bootstrap", "--peers", "n1", PYTHONPATH=path_with(tmp_path))
        cluster.wait_for("n1")
        with appending(server.url, SIGNING, []):
            file.write_text(ENCRYPTING)
            reload(cluster, "n1", "the previous content stays in use")
        assert "package cryptography" in cluster.log("n1")
        cluster.kill("n1")
        again = cluster.start("n1", PYTHONPATH=path_with(tmp_path))
        assert again.wait() == 2 and "raftplug[encryption]" in again.stderr()
