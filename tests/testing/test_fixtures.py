"""Tests for the public pytest fixtures `raftplug_cluster` and `raftplug_redis`, which run clusters on fakeredis."""

import random

import pytest

import raftplug
from raftplug.errors import InvalidArgument
from support.pages import PLUGIN_GUIDE
from support.ports import REFUSED_URL
from support.servers import Sum


class Echo(raftplug.StateMachine):
    def apply_transition(self, transition):
        return transition


@pytest.mark.slow
def test_raftplug_cluster_survives_a_leader_kill_and_a_redis_restart(raftplug_cluster, raftplug_redis):
    cluster = raftplug_cluster(Sum)
    assert cluster.client.propose(1, timeout=60) == 1
    killed = cluster.client.status()["leader"] or "n1"
    cluster.kill(killed)
    assert cluster.client.propose(1, timeout=60) == 2
    raftplug_redis.restart()
    cluster.restart(killed)
    with raftplug.Client(raftplug_redis.url) as client:
        assert client.propose(1, timeout=60) == 3


@pytest.mark.slow
def test_two_clusters_in_one_test_are_isolated_and_accept_large_transitions(raftplug_cluster):
    sums, echo = raftplug_cluster(Sum), raftplug_cluster(Echo)
    data = random.Random(1).randbytes(500_000)
    with raftplug.Client(echo.url, prefix=echo.prefix) as client:
        assert client.propose(data, timeout=60) == data
    assert [sums.client.propose(2, timeout=60) for _ in range(2)] == [2, 4]


@pytest.mark.slow
def test_fakeredis_example_in_the_plugin_guide_passes(raftplug_cluster, raftplug_redis):
    pytest.importorskip("raftplug_kv")
    page = {}
    exec(PLUGIN_GUIDE.split("## A cluster on fakeredis")[1].split("```")[1].removeprefix("python"), page)  # noqa: S102
    page["test_a_key_survives_the_redis"](raftplug_cluster, raftplug_redis)


@pytest.mark.parametrize(
    "variables",
    [{"PREFIX": "staging"}, {"KEY_FILE": "/run/secrets/missing.key"}, {"KEY_FILE": "a.key", "CLUSTER_KEY": "ab" * 16}],
)
@pytest.mark.slow
def test_raftplug_cluster_ignores_a_deployments_prefix_and_key_file(raftplug_cluster, monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(f"RAFTPLUG_{name}", value)
    cluster = raftplug_cluster(Sum)
    with raftplug.Client(f"{cluster.url}/0") as client:  # Celery and SQLAlchemy rebuild the URL.
        assert client.propose(1, timeout=60) == 1
    with pytest.raises(InvalidArgument):
        raftplug.Client(REFUSED_URL)
