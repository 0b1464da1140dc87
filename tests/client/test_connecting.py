"""Tests for when a `Client` connects, where its configuration comes from, and when it retries a request."""

import os
import socket
import sys
import threading
import time
from contextlib import closing

import pytest
import redis

from raftplug import Client, Node, Settings, codec
from raftplug.base.constants import NEVER
from raftplug.client import environment
from raftplug.core import Future
from raftplug.errors import InvalidArgument, Unavailable
from raftplug.transport.redis.objects import url_of
from raftplug.transport.redis.url import parse
from support.children import in_child
from support.deployment import Deployment
from support.processes import story
from support.servers import Sum
from support.servers import start_server as start_server
from support.servers import valkey_server as valkey_server
from support.shapes import Single
from support.waiting import PATIENCE_S
from support.world import World

KEY = "c" * 32


@pytest.fixture
def nowhere():
    """The address of a port that refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


@pytest.fixture
def configure(tmp_path, monkeypatch):
    def configure(text):
        (tmp_path / "raftplug.toml").write_text(f"[raftplug]\n{text}")
        monkeypatch.setenv("RAFTPLUG_CONFIG", str(tmp_path / "raftplug.toml"))

    for name in ("REDIS", "URL", "PREFIX", "CONFIG", "CLUSTER_KEY"):
        monkeypatch.delenv(f"RAFTPLUG_{name}", raising=False)
    environment._warn.cache_clear()
    return configure


def node_of(url, directory, machine, **options):
    return Node("n1", peers=["n1"], url=url, data_dir=directory, groups={"g": machine}, bootstrap=True, **options)


@pytest.mark.skipif(sys.version_info[:2] == (3, 12), reason="it connects at once")
def test_an_unused_client_starts_no_thread(nowhere):
    before = set(threading.enumerate())
    with closing(Client(f"rediss://{nowhere}")) as client:
        repr(client)
        assert set(threading.enumerate()) <= before
    with pytest.raises(Unavailable, match="closed"):
        client.info()


@pytest.mark.parametrize(("query", "prefix"), [("?nonsense=1", "p"), ("", "a b")])
def test_invalid_url_or_prefix_raises_in_the_constructor(nowhere, query, prefix):
    with pytest.raises(InvalidArgument):
        Client(f"redis://{nowhere}{query}", prefix=prefix, key=KEY)


@pytest.mark.slow
def test_transport_problems_reports_an_outage_even_as_the_first_call(nowhere):
    with closing(Client(f"redis://{nowhere}")) as client:
        time.sleep(0.5)
        assert client.transport_problems()


def fork_while_connecting(url, data_dir):
    began, is_connecting = threading.Event(), set()

    class Slow(redis.SSLConnection):
        def connect(self):
            is_connecting.add(self)
            began.set()
            time.sleep(0.2)
            super().connect()
            is_connecting.discard(self)

    def child():
        assert not is_connecting
        assert client.read(None, PATIENCE_S) == 0

    pool = redis.ConnectionPool.from_url(url)
    pool.connection_class = Slow
    with node_of(url, data_dir, Sum()), Client(pool, "g") as client:
        answer = client.read_async(None, PATIENCE_S)
        assert began.wait(PATIENCE_S)
        assert not (said := in_child(child)), said
        assert answer.result() == 0


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork here")
def test_fork_waits_for_a_tls_handshake_in_progress(core, tmp_path):
    with Single(tmp_path / "redis", "tls") as server:
        story(core, fork_while_connecting, server.url, tmp_path / "n1")


def test_client_without_a_url_connects_using_the_configuration_file(valkey_server, configure, tmp_path):
    (tmp_path / "key").write_text(KEY)
    configure(
        f'redis = "{valkey_server.url}"\nprefix = "staging"\nkey_file = "key"\ngroups = ["g"]\n'
        'max_pending = 7\ndata_dir = "${ONLY_NODES_HAVE_IT}"'
    )
    with node_of(valkey_server.url, tmp_path / "n1", Sum(), prefix="staging", key=KEY), Client() as client:
        assert client.read(None, PATIENCE_S) == 0
        assert client.settings.max_pending == 7


def test_arguments_override_environment_variables_which_override_the_config_file(configure, monkeypatch, nowhere):
    with pytest.raises(InvalidArgument, match="RAFTPLUG_REDIS"):
        Client()
    url = f"redis://{nowhere}"
    configure(f'redis = "{url}"\nprefix = "file"\ngroup = "g"\ncluster = "prod"')
    monkeypatch.setenv("RAFTPLUG_PREFIX", "variable")
    with Client() as plain, Client(group="default", prefix="raftplug", cluster="test") as explicit:
        assert repr(plain) == f"<Client group='g' url='{url}' prefix='variable' cluster='prod'>"
        assert repr(explicit) == f"<Client group='default' url='{url}' cluster='test'>"


def test_a_client_with_a_url_needs_a_prefix_argument_if_another_prefix_is_configured(configure, monkeypatch, nowhere):
    url = f"redis://{nowhere}"
    for unrelated in ("not TOML", 'prefix = "raftplug"\ngroup = "g"'):
        configure(unrelated)
        with Client(url) as client:
            assert repr(client) == f"<Client group='default' url='{url}'>"
            assert type(client.group) is str
    configure('prefix = "staging"\nunknown = 1')
    with pytest.raises(InvalidArgument, match=r"raftplug\.toml: prefix is 'staging'.*prefix="):
        Client(url)
    monkeypatch.setenv("RAFTPLUG_PREFIX", "other")
    with pytest.raises(InvalidArgument, match="RAFTPLUG_PREFIX is 'other'"):
        Client(url)
    with Client(url, prefix="raftplug") as client:
        assert "prefix" not in repr(client)


def test_client_repr_hides_passwords_and_the_cluster_key(nowhere):
    servers = [f"redis://user:secret@{nowhere}/1", f"rediss://{nowhere}?password=secret"]
    client = Client([*servers, redis.Redis.from_url(servers[0])], key=KEY)
    client.close()
    shown = f"redis://{nowhere}/1, rediss://{nowhere}, redis://{nowhere}"
    assert repr(client) == f"<Client group='default' url='{shown}' closed>"


def client_of_slow_nodes(core, settings):
    world = World(core, settings=Settings(election_timeout_ms=3000))
    world.elect()
    world.settings = settings
    client = world.client(core=core)
    read(client, NEVER)
    world.until(lambda: not client.requester.pending())
    return world, client


def read(client, deadline_us):
    future = Future()
    client.read(codec.encode(None), future, deadline_us)
    return future


@pytest.mark.parametrize(
    ("own_ms", "timeout_ms", "repeats_ms"), [(500, 60_000, 3000), (500, 2000, 1000), (700, 60_000, 700)]
)
def test_client_resends_after_the_nodes_election_timeout_or_sooner_if_its_deadline_is_near(
    core, own_ms, timeout_ms, repeats_ms
):
    world, client = client_of_slow_nodes(core, Settings(election_timeout_ms=own_ms))
    world.cut.add("~client")
    answer = read(client, world.now + 1000 * timeout_ms)
    world.run(50)
    world.cut.clear()
    world.run(repeats_ms - 100)
    assert not answer.done()
    world.run(200)
    assert answer.result(0) == 0


@pytest.mark.slow
def test_slow_query_is_not_retried_if_the_node_has_a_long_election_timeout(valkey_server, tmp_path):
    class Reports(Sum):
        def query(self, seconds):
            runs.append(seconds)
            time.sleep(seconds)

    runs, url = [], valkey_server.url
    with node_of(url, tmp_path, Reports(), settings=Settings(election_timeout_ms=30_000)), Client(url, "g") as client:
        client.read(0, PATIENCE_S)
        client.read(3, 5)
        client.read(0, PATIENCE_S)
    assert runs.count(3) == 1


@pytest.mark.parametrize("peers", [["n1"], ["n1", "n2", "n3"]])
def test_request_dropped_during_bootstrap_is_retried_promptly(tmp_path, peers):
    def is_dropped(source, target, message):
        """Drop frames as a node does if they were sent before the cluster had its ID, but arrive afterwards."""
        return str(source).startswith("~") and not client._loop.discovery().cluster_id

    with Deployment(tmp_path, peers=peers, settings=Settings(election_timeout_ms=30_000)) as site:
        client = site.client()
        site.hub.drop = is_dropped
        answer = client.read_async(None, 600)
        site.start(*peers).nodes["n1"].propose(1, timeout=300).result()
        assert answer.result(2) in ([], [1])


@pytest.mark.parametrize("peers", [["n1"], ["n1", "n2", "n3"]])
def test_query_sent_during_bootstrap_runs_only_once(tmp_path, peers):
    class Reports(Sum):
        def query(self, number):
            runs.append(number)

    def is_dropped(source, target, message):
        """Drop replies, as if each query lasted until the end of the bootstrap."""
        return str(target).startswith("~") and not site.nodes[source]._runtime.loop.cluster_id and bool(runs)

    runs = []
    with Deployment(tmp_path, {"a": Reports}, peers=peers) as site:
        site.hub.drop = is_dropped
        client = site.start(*peers).client()
        for number in range(3):
            client.read(number, 60)
    assert runs == [0, 1, 2]


def test_stale_read_works_before_the_cluster_has_bootstrapped(tmp_path):
    with Deployment(tmp_path) as site:
        site.cut = {"n2", "n3"}
        assert site.start("n1", "n2", "n3").client().read(None, 30, consistency="stale") == []


def test_socket_timeout_of_a_redis_object_is_used_only_if_it_is_not_the_default():
    assert parse(url_of(redis.Redis())).arguments["socket_timeout"] == 1
    assert parse(url_of(redis.Redis(socket_timeout=8))).arguments["socket_timeout"] == 8


def test_passing_a_group_name_as_the_url_suggests_the_group_argument():
    with pytest.raises(InvalidArgument, match=r"invalid transport URL.*group="):
        Client("primitives")


def test_a_client_reads_the_key_file_unless_it_has_a_key_or_a_memory_url(nowhere, monkeypatch):
    monkeypatch.setenv("RAFTPLUG_KEY_FILE", "missing.key")
    Client(f"redis://{nowhere}", key=KEY).close()
    Client("memory://of-a-test").close()
    with pytest.raises(InvalidArgument, match=r"missing\.key"):
        Client(f"redis://{nowhere}")
