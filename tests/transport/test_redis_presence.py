"""Failure detection by pub/sub: a node whose subscription ends is reported as gone, and server faults report nobody."""

import contextlib
import logging
import math
import os
import signal
import subprocess
import sys

import fakeredis
import pytest

from raftplug.problems import Problem
from raftplug.transport.cluster import Cluster
from raftplug.transport.redis import presence
from raftplug.transport.redis.presence import Sightings
from raftplug.transport.redis.streams import RedisStreams
from raftplug.transport.redundant import Redundant
from raftplug.transport.servers import transport_url
from support import shapes
from support.waiting import wait_until

RIGHTS = ("&raftplug:*", "+subscribe", "+pubsub|numsub")


class Nodes(contextlib.ExitStack):
    """A set of transports.  The first one watches the peer "b"."""

    def __init__(self):
        super().__init__()
        self.all, self.gone, self.counts = [], [], []

    def open(self, url, id):
        made = self.enter_context(contextlib.closing(RedisStreams(url, own_id=id, cluster=bytes(16))))
        made.on_peer_gone(self.gone.append)
        made.set_members(frozenset("z" if self.all else "b"))
        made.announce({"id": id, "cluster": bytes(16).hex()})
        self.all.append(made)
        return made

    def turn(self):
        for each in self.all:
            each.wait(0.001)
            each.directory()
        self.all[0].check_peer("b")

    def until(self, condition):
        wait_until(lambda: self.turn() or condition(), "the transports get there")

    def see(self):
        self.until(lambda: all(each.directory() for each in self.all))
        self.counts.clear()
        self.until(lambda: len(self.counts) > 3 and all(self.counts[-3:]))


@pytest.fixture
def nodes(monkeypatch):
    def take(self, counts, *times, original=Sightings.take):
        made.counts += [counts["b"]] if "b" in counts else []
        return original(self, counts, *times)

    monkeypatch.setattr(Sightings, "take", take)
    with Nodes() as made:
        yield made


@pytest.fixture
def single(tmp_path):
    with shapes.Single(tmp_path) as shape:
        yield shape


@pytest.mark.parametrize(
    ("counts", "reports"), [("00000", 0), ("100", 0), ("1001001", 0), ("1000000", 1), ("10001000", 2)]
)
def test_sightings_reports_a_peer_once_and_only_after_a_lasting_absence(counts, reports):
    sightings = Sightings(grace_s=2)
    assert sum(len(sightings.take({"b": int(count)}, at, at)) for at, count in enumerate(counts)) == reports


def test_peer_that_restarts_without_a_subscription_is_not_reported_or_polled_forever():
    sightings = Sightings(grace_s=0.01)
    sightings.take({"b": 1}, 0, 0)
    sightings.search(["b"], 1)
    for _ in range(6):
        now = sightings.due()
        assert sightings.wanted(now) == {"b"} and not sightings.take({"b": 0}, now, now)
    assert sightings.due() == math.inf


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("kind", "access", "query"),
    [
        (shapes.Single, "plain", "?protocol=2"),
        (shapes.Single, "acl", ""),
        (shapes.Single, "tls", ""),
        pytest.param(shapes.Sentinel, "password", "", marks=pytest.mark.slow),
        pytest.param(shapes.Cluster, "plain", "", marks=pytest.mark.slow),
    ],
)
def test_closed_peer_is_reported_as_gone_but_a_redis_failover_is_not(tmp_path, nodes, monkeypatch, kind, access, query):
    monkeypatch.setattr(shapes, "ACL", " ".join([shapes.ACL, *(each for each in RIGHTS if each not in shapes.ACL)]))
    with kind(tmp_path, access) as shape:
        _, peer = (nodes.open(shape.url + query, id) for id in "ab")
        nodes.see()
        if kind is shapes.Cluster:  # The URL names only the server that will fail.
            nodes.until(lambda: all(len(each._route.candidates()) == len(shape.servers) for each in nodes.all))
        shape.failover()
        nodes.until(lambda: not any(each.problems() for each in nodes.all))
        nodes.see()
        assert not nodes.gone
        peer.close()
        nodes.until(lambda: nodes.gone == ["b"])


def test_killed_subscription_is_renewed_in_the_background(single, nodes, monkeypatch):
    monkeypatch.setattr(presence, "_GRACE_S", 60.0)
    for id in "ab":
        nodes.open(single.url, id)
    nodes.see()
    assert single.primary.ask("CLIENT", "KILL", "TYPE", "pubsub") == 2
    wait_until(lambda: len(single.primary.ask("PUBSUB", "CHANNELS")) == 2, "both subscribe again")
    nodes.see()


@pytest.mark.parametrize("old", range(16))
def test_sightings_considers_only_a_peers_newest_subscription(old):
    stale, live, next_one = (1 << (old + each) % 16 for each in range(3))
    for left, gone in ((stale, ["b"]), (live, []), (stale | next_one, [])):
        sightings = Sightings(grace_s=1)
        assert [sightings.take({"b": each}, at, at) for at, each in enumerate([stale | live, left, left])][-1] == gone


def test_stale_subscription_does_not_hide_that_a_peer_is_gone(single, nodes):
    _, peer = (nodes.open(single.url, id) for id in "ab")
    nodes.see()
    with single.primary.admin.pubsub() as stale:
        subscribers = single.primary.admin.client_list("pubsub").splitlines()
        stale.subscribe(*single.primary.ask("PUBSUB", "CHANNELS"))
        assert stale.get_message(timeout=10)
        for each in subscribers:
            single.primary.admin.client_kill_filter(_id=each.split()[0].removeprefix(b"id="))
        wait_until(lambda: len(single.primary.admin.client_list("pubsub").splitlines()) == 3, "both subscribe again")
        nodes.see()
        nodes.gone.clear()
        peer.close()
        nodes.until(lambda: nodes.gone == ["b"])


def test_running_nodes_use_pubsub_permissions_that_are_granted_later(single, nodes, monkeypatch, caplog):
    monkeypatch.setattr(presence, "_REFUSED_S", 0.05, raising=False)
    caplog.set_level(logging.DEBUG, "raftplug")
    single.primary.ask("ACL", "SETUSER", "default", "resetchannels")
    _, peer = (nodes.open(single.url, id) for id in "ab")
    nodes.until(lambda: all(f"{id}: no quick failover" in caplog.text for id in "ab"))
    single.primary.ask("ACL", "SETUSER", "default", "allchannels")
    nodes.see()
    peer.close()
    nodes.until(lambda: nodes.gone == ["b"])


@pytest.mark.slow
@pytest.mark.parametrize("access", ["plain", "acl", "tls"])
def test_subscriptions_are_released_at_maxclients_and_renewed_when_there_is_room(tmp_path, nodes, monkeypatch, access):
    for name in ("_FIRST_REVIEW_S", "_REVIEW_S", "_REFUSED_S"):
        monkeypatch.setattr(presence, name, 0.3, raising=False)
    with shapes.Single(tmp_path, access) as shape:
        others = len(shape.primary.admin.client_list().splitlines())
        for id in "ab":
            nodes.open(shape.url, id)
        nodes.see()
        shape.primary.ask("CONFIG", "SET", "maxclients", others + 6)
        late = nodes.open(shape.url, "c")
        nodes.until(lambda: len(late._connections.by_fd) == 2 and not shape.primary.ask("PUBSUB", "CHANNELS"))
        nodes.until(lambda: late.directory() and not late.problems())
        shape.primary.ask("CONFIG", "SET", "maxclients", 100)
        nodes.until(lambda: len(shape.primary.ask("PUBSUB", "CHANNELS")) == 3)


def test_node_locked_out_by_maxclients_releases_its_subscription_to_reconnect(single, nodes, monkeypatch):
    monkeypatch.setattr(presence, "_FIRST_REVIEW_S", 3600.0, raising=False)
    admin, made = single.primary.admin, nodes.open(single.url, "a")
    nodes.until(lambda: admin.pubsub_channels() and b"flags=b" in admin.client_list())
    admin.config_set("maxclients", len(admin.client_list().splitlines()) - 1)
    admin.client_kill_filter(_type="normal", skipme=True)
    nodes.until(lambda: not admin.pubsub_channels() and len(made._connections.by_fd) == 2 and not made.problems())


def test_node_with_the_same_id_in_another_database_does_not_hide_that_a_peer_is_gone(single, nodes):
    _, peer = (nodes.open(single.url, id) for id in "ab")
    nodes.open(single.url.removesuffix("/3"), "b")
    nodes.see()
    peer.close()
    nodes.until(lambda: nodes.gone == ["b"])


@pytest.mark.slow
def test_a_forked_child_does_not_keep_the_subscription(single, nodes):
    program = """if True:
        import os, select, sys
        from raftplug.transport.redis.streams import RedisStreams
        made = RedisStreams(sys.argv[1], own_id="b", cluster=bytes(16))
        made.set_members(frozenset("a"))
        while not select.select([0], [], [], 0)[0]:
            made.wait(0.01)
        if os.fork():
            os.kill(os.getpid(), 9)
        sys.stdin.read()
    """
    nodes.open(single.url, "a")
    with subprocess.Popen([sys.executable, "-Wignore", "-c", program, single.url], stdin=subprocess.PIPE) as parent:
        nodes.see()
        os.write(parent.stdin.fileno(), b"!")
        assert parent.wait() == -signal.SIGKILL
        nodes.until(lambda: nodes.gone == ["b"])


@pytest.mark.slow_cases
@pytest.mark.parametrize("lack", ["resetchannels", "-subscribe", "-pubsub", "fakeredis"])
def test_refused_pubsub_is_logged_once_and_not_reported_as_a_problem(single, nodes, caplog, lack):
    caplog.set_level(logging.DEBUG, "raftplug")
    if lack == "fakeredis":
        made = nodes.open(transport_url(None, fakeredis.FakeRedis(), None), "a")
    else:
        single.primary.ask("ACL", "SETUSER", "default", lack)
        made = nodes.open(single.url, "a")
    nodes.until(lambda: "no quick failover" in caplog.text)
    for _ in range(100):
        made.set_members(frozenset("b"))
        nodes.turn()
    assert caplog.text.count("no quick failover") == 1 and not made.problems() and not nodes.gone


class Part(Cluster):
    def __init__(self, checks=True, problems=()):
        self.check_peer, self.problems = lambda id: checks, lambda: list(problems)

    def on_peer_gone(self, report):
        self.report = report


def test_redundant_reports_a_peer_as_gone_only_if_all_connected_servers_agree():
    parts = [Part(), Part(), Part(problems=[Problem("redis_unreachable", "down")]), Part(checks=False)]
    gone = []
    with contextlib.closing(Redundant(parts)) as both:
        both.on_peer_gone(gone.append)
        both.set_members(frozenset("bc"))
        both.check_peer("b")
        parts[0].report("b")
        parts[1].report("c")
        assert not gone
        parts[1].report("b")
        parts[3].report("c")
        assert gone == ["b", "c"]
