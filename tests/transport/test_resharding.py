"""Some Redis versions crash if a slot migrates under a blocked XREADGROUP, so the transport avoids it on those."""

import contextlib

import pytest

from raftplug.transport.redis import reads
from raftplug.transport.redis.streams import RedisStreams
from raftplug.transport.redis.wire import Wire
from support import servers
from support.waiting import wait_until

pytestmark = pytest.mark.server
start_server, start_redis_cluster = servers.start_server, servers.start_redis_cluster
INBOX = "raftplug:{0000000000000000/n1}:inbox"


@pytest.fixture
def versions(monkeypatch):
    """Return a dict that overrides the version of the server at a port.  Every server counts as distant."""
    claimed, greeting = {}, Wire.greeting

    def claim(wire, field):
        return claimed.get(wire.peer[1], greeting(wire, field)) if field == "version" else greeting(wire, field)

    monkeypatch.setattr(Wire, "greeting", claim)
    monkeypatch.setattr(reads, "DISTANT_S", 1e-9)
    monkeypatch.setattr(reads, "_AGAIN_S", 0.0)
    return claimed


def opened(url):
    return contextlib.closing(RedisStreams(url, own_id="n1", cluster=bytes(16)))


def queues(end, holder):
    """Whether frames through this server are read by XREADGROUP, once the distance is known."""
    holder.config_resetstat()
    wait_until(lambda: holder.exists(INBOX) and end._inbox.state.name == "READY", "an inbox", lambda: end.wait(0.01))
    for number in range(20):
        holder.xadd(INBOX, {"f": (frame := b"%d" % number)})
        assert wait_until(end.receive_messages, "it arrives", lambda: end.wait(0.01)) == [frame]
    return "cmdstat_xreadgroup" in holder.info("commandstats")


@pytest.mark.parametrize(
    ("version", "crashes"),
    [
        *((each, True) for each in ("7.1.240", "7.2.0", "7.2.4", "7.2.6", "7.3.240", "", "8", "unstable")),
        *((each, False) for each in ("6.2.14", "7.0.15", "7.2.7", "7.2.10", "7.4.0", "8.0.0", "10.0.1")),
    ],
)
def test_may_crash_only_for_redis_cluster_with_an_affected_or_unknown_version(version, crashes):
    class Greeted:
        def __init__(self, mode):
            self.greeting = {"version": version, "mode": mode}.get

    assert reads._may_crash(Greeted("cluster"), False) is reads._may_crash(Greeted(""), True) is crashes
    assert not reads._may_crash(Greeted("standalone"), False)


@pytest.mark.slow
def test_xreadgroup_use_is_decided_again_for_each_server_that_an_inbox_migrates_to(start_redis_cluster, versions):
    cluster = start_redis_cluster(2)
    slot = cluster.slot(INBOX)
    source = 2 * slot // cluster.SLOTS
    versions |= {cluster.parts[source].port: "7.2.7", cluster.parts[1 - source].port: "7.2.5"}
    with opened(cluster.url) as end:
        assert queues(end, cluster.clients[source])
        for target, is_fixed in ((1 - source, False), (source, True)):
            old, new = cluster.clients[1 - target], cluster.clients[target]
            old_id, new_id = (each.execute_command("CLUSTER", "MYID") for each in (old, new))
            new.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", old_id)
            old.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", new_id)
            old.execute_command("MIGRATE", "127.0.0.1", cluster.parts[target].port, INBOX, 0, 10_000)
            for each in (new, old):
                each.execute_command("CLUSTER", "SETSLOT", slot, "NODE", new_id)
            assert queues(end, new) is is_fixed


@pytest.mark.slow
def test_version_check_for_xreadgroup_needs_resp3_but_no_acl_permission(start_redis_cluster, versions):
    cluster = start_redis_cluster(1)
    [holder], [part] = cluster.clients, cluster.parts
    holder.execute_command("ACL", "SETUSER", "u", "on", ">x", "~*", "+@all", "-info", "-hello")
    version = tuple(map(int, holder.execute_command("INFO", "server").get("valkey_version", "0").split(".")))
    if version < (8,):
        versions[part.port] = "7.2.7"
    with opened(cluster.url.replace("//", "//u:x@")) as end:
        assert queues(end, holder)
    versions.clear()
    with opened(cluster.url + "?protocol=2") as end:
        assert not queues(end, holder)
    versions[part.port] = "7.2.5"
    with opened(part.url) as end:  # The URL does not say that it is a Redis Cluster.
        assert not queues(end, holder)
