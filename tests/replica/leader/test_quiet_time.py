"""Tests that logged time survives restarts and leader changes after a long idle period."""

import pytest

import raftplug
from raftplug import logged
from raftplug.testing import VirtualCluster

DAY = 86_400


class Trial(raftplug.Replicated):
    def __init__(self):
        self.has_ended = False

    @raftplug.replicated
    def begin(self):
        logged.call_later(30 * DAY, self._end)

    def _end(self):
        self.has_ended = True

    @raftplug.replicated
    def time(self):
        return logged.monotonic()


def leader_first(cluster):
    leader = cluster.leader()
    return sorted(cluster.nodes, key=lambda id: id != leader)


def restart(cluster, ids):
    for id in ids:
        cluster.nodes.pop(id).stop()
    for id in ids:
        cluster.restart(id)


def lose_power(cluster):
    ids = list(cluster.nodes)
    for id in ids:
        cluster.kill(id)
    cluster.sleep(3600)
    for id in ids:
        cluster.restart(id)


def lost_by(event, *, has_timer, is_alone=False):
    """Return how many seconds of an idle period are missing from the logged time after the event."""
    with VirtualCluster(Trial) as cluster:
        trial = raftplug.proxy(Trial, cluster.client)
        trial.time()
        for id in leader_first(cluster)[1:] if is_alone else ():
            cluster.client.change_members("remove", id)
            cluster.kill(id)
        cluster.sleep(60 * DAY)
        if has_timer:
            trial.begin()
        offset = cluster.now() - trial.time()
        cluster.sleep(3 * DAY)
        cluster.sleep(100)
        event(cluster)
        time = trial.time()
        return cluster.now() - time - offset


EVENTS = {
    "transfer": lambda cluster: cluster.client.transfer_leadership(leader_first(cluster)[1]),
    "leader restarts": lambda cluster: restart(cluster, [cluster.leader()]),
    "leader crashes": lambda cluster: cluster.kill(cluster.leader()),
    "all restart, the leader first": lambda cluster: restart(cluster, leader_first(cluster)),
    "all restart, the leader last": lambda cluster: restart(cluster, leader_first(cluster)[::-1]),
}


@pytest.mark.parametrize("has_timer", [True, False])
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.slow
def test_logged_time_falls_under_15_seconds_behind_if_an_idle_group_restarts_or_changes_leader(event, has_timer):
    assert 0 <= lost_by(EVENTS[event], has_timer=has_timer) < 15


def test_leadership_transfers_neither_lose_nor_invent_logged_time():
    with VirtualCluster(Trial) as cluster:
        trial = raftplug.proxy(Trial, cluster.client)
        trial.time()
        before = trial.time()
        began = cluster.now()
        for _ in range(5):
            cluster.sleep(0.4)
            cluster.client.transfer_leadership()
        assert 5 * 0.4 <= trial.time() - before <= cluster.now() - began + 0.001


def test_a_single_node_logs_the_time_when_it_stops():
    assert 0 <= lost_by(EVENTS["leader restarts"], has_timer=False, is_alone=True) < 15


@pytest.mark.slow
def test_crash_of_all_nodes_delays_a_timer_by_at_most_the_outage_plus_200_seconds():
    assert 3600 <= lost_by(lose_power, has_timer=True) < 3600 + 200


@pytest.mark.slow
@pytest.mark.parametrize("has_timer", [True, False])
def test_idle_group_logs_ticks_rarely_and_only_if_it_has_a_timer(has_timer):
    with VirtualCluster(Trial) as cluster:
        trial = raftplug.proxy(Trial, cluster.client)
        trial.time()
        cluster.sleep(DAY)
        (trial.begin if has_timer else trial.time)()
        node = cluster.nodes[cluster.leader()]
        before = node.status()["metrics"]["ticks"]
        for _ in range(10):
            cluster.sleep(60)
        assert node.status()["metrics"]["ticks"] - before in ((3, 4) if has_timer else (0,))


def test_successor_of_a_crashed_leader_logs_the_time_that_the_group_was_idle():
    with VirtualCluster(Trial) as cluster:
        trial = raftplug.proxy(Trial, cluster.client)
        trial.time()
        before = trial.time()
        began = cluster.now()
        cluster.sleep(15)
        cluster.kill(cluster.leader())
        assert 10 <= trial.time() - before <= cluster.now() - began
