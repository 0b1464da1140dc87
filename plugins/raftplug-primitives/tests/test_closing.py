"""Tests for `release_on_close`: what `Client.close` releases, and how long it waits for the releases."""

import pytest
from raftplug_primitives import Election, Lock

from raftplug.client.repairs import REPAIR_S
from raftplug.errors import Unavailable
from raftplug.kit.closing import finish_before_close


@pytest.mark.slow_cases
@pytest.mark.parametrize("kind", [Lock, Election])
@pytest.mark.parametrize("releases", [False, True])
def test_client_close_releases_a_lock_or_election_only_with_release_on_close(virtual, kind, releases):
    with virtual.client._another() as client:
        held = kind(client, "a", ttl=600, release_on_close=releases)
        held.acquire()
    assert held.lost.done() and not held.is_held()
    assert kind(virtual.client, "a").acquire(0) == releases


def test_client_close_withdraws_a_pending_acquire_of_a_release_on_close_lock(virtual):
    holder = Lock(virtual.client, "a")
    holder.acquire()
    with virtual.client._another() as client:
        waiting = virtual.spawn(Lock(client, "a", ttl=600, release_on_close=True).acquire)
        virtual.wait_until(lambda: len(holder.contenders()) == 2)
        finish_before_close(client, client.sleep_async(1))  # Long enough for the waiter to request another ticket.
    assert isinstance(waiting.exception(), Unavailable)
    assert len(holder.contenders()) == 1


def test_lock_granted_while_its_client_closes_is_released(virtual):
    with virtual.client._another() as client:
        lock = Lock(client, "a", ttl=600, release_on_close=True)
        assert not lock.locked()
        virtual.kill(virtual.leader())
        waiting = virtual.spawn(lock.acquire)
        virtual.sleep(0.01)
    assert isinstance(waiting.exception(), Unavailable)
    assert not Lock(virtual.client, "a").contenders()


@pytest.mark.slow
def test_client_close_releases_a_lock_despite_a_raft_leader_failover(virtual):
    with virtual.client._another() as client:
        Lock(client, "a", ttl=600, release_on_close=True).acquire()
        virtual.kill(virtual.leader())
    assert Lock(virtual.client, "a").acquire(0)


@pytest.mark.slow_cases
@pytest.mark.parametrize("repair_s", [0, 1, 600])
def test_client_close_waits_a_bounded_time_and_only_for_futures_passed_to_finish_before_close(virtual, repair_s):
    with virtual.client._another() as client:
        client.sleep_async(600)
        finish_before_close(client, client.sleep_async(repair_s))
        began = virtual.now()
    assert virtual.now() - began == pytest.approx(min(repair_s, REPAIR_S), abs=0.1)


@pytest.mark.slow
def test_client_close_releases_a_lock_that_another_thread_has_only_begun_to_release(virtual):
    with virtual.client._another() as client:
        lock = Lock(client, "a", ttl=600, release_on_close=True)
        lock.acquire()
        ticket = lock._hold
        assert lock._forget(ticket)  # The first step of `release`, in a thread that gets no further.
    assert Lock(virtual.client, "a").acquire(0)
