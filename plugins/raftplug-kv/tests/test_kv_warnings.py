"""Tests that problems which raise no error, such as a disconnected mirror or watch, are logged once."""

import pytest
from raftplug_kv import KV, DistributedDict

from raftplug.testing import VirtualCluster


@pytest.fixture
def cluster(only_own_losses):
    with VirtualCluster("kv") as cluster:
        cluster.leader()
        yield cluster


def outage_messages(caplog):
    return [each for each in caplog.messages if each.startswith(("the mirror of", "watches"))]


def wait(cluster, seconds):
    for _ in range(seconds):
        cluster.sleep(1)


@pytest.mark.slow_cases
@pytest.mark.parametrize("killed", [["n1", "n2"], ["n1", "n2", "n3"]])
@pytest.mark.parametrize("reader", ["mirror", "watch", "watch that begins in the outage"])
def test_mirror_or_watch_warns_once_in_an_outage_and_logs_its_recovery(cluster, caplog, reader, killed):
    def watch():
        return cluster.spawn(lambda: next(KV(cluster.client).watch(b"flags/a")))

    if reader == "mirror":
        _kept = DistributedDict(cluster.client, "flags/").mirror(max_age=None)
    elif reader == "watch":
        watch()
    wait(cluster, 30)
    assert outage_messages(caplog) == []
    for id in killed:
        cluster.kill(id)
    if "begins" in reader:
        watch()
    wait(cluster, 70)
    assert ["cannot" in each for each in outage_messages(caplog)] == [True]
    for id in killed:
        cluster.restart(id)
    wait(cluster, 20)
    assert ["recovered" in each for each in outage_messages(caplog)] == [False, True]


@pytest.mark.slow_cases
@pytest.mark.parametrize("offset", [0.8, 0.6, 0.4, 0.2])
def test_mirror_warns_once_per_outage_regardless_of_when_the_outage_begins(cluster, caplog, offset):
    # The client checks for outages once a second.  The offset shifts the mirror's polls against those checks.
    cluster.client.info()
    cluster.sleep(offset)
    _kept = DistributedDict(cluster.client, "flags/").mirror(max_age=None)
    cluster.sleep(5)
    for id in ("n1", "n2", "n3"):
        cluster.kill(id)
    wait(cluster, 70)
    warnings = [each.partition(":")[0] for each in outage_messages(caplog)]
    assert warnings == ["the mirror of 'flags/' cannot be updated"]
