"""What a client releases when it closes, and how long it waits for that."""

import pytest
from raftplug_primitives import Election, Lock

from raftplug.client.repairs import REPAIR_S
from raftplug.errors import Unavailable
from raftplug.kit.closing import finish_before_close


@pytest.mark.slow_cases
@pytest.mark.parametrize("kind", [Lock, Election])
@pytest.mark.parametrize("releases", [False, True])
def test_close_releases_only_what_has_the_option(virtual, kind, releases):
    with virtual.client._another() as client:
        held = kind(client, "a", ttl=600, release_on_close=releases)
        held.acquire()
    assert held.lost.done() and not held.is_held()
    assert kind(virtual.client, "a").acquire(0) == releases


def test_a_waiter_with_the_option_leaves_the_queue_and_gets_an_error(virtual):
    holder = Lock(virtual.client, "a")
    holder.acquire()
    with virtual.client._another() as client:
        waiting = virtual.spawn(Lock(client, "a", ttl=600, release_on_close=True).acquire)
        virtual.wait_until(lambda: len(holder.contenders()) == 2)
        finish_before_close(client, client.sleep_async(1))  # Time enough to take another ticket.
    assert isinstance(waiting.exception(), Unavailable)
    assert len(holder.contenders()) == 1


def test_a_lock_that_is_granted_while_its_client_closes_is_released(virtual):
    with virtual.client._another() as client:
        lock = Lock(client, "a", ttl=600, release_on_close=True)
        assert not lock.locked()
        virtual.kill(virtual.leader())
        waiting = virtual.spawn(lock.acquire)
        virtual.sleep(0.01)
    assert isinstance(waiting.exception(), Unavailable)
    assert not Lock(virtual.client, "a").contenders()


@pytest.mark.slow
def test_close_releases_a_lock_through_an_election(virtual):
    with virtual.client._another() as client:
        Lock(client, "a", ttl=600, release_on_close=True).acquire()
        virtual.kill(virtual.leader())
    assert Lock(virtual.client, "a").acquire(0)


@pytest.mark.slow_cases
@pytest.mark.parametrize("repair_s", [0, 1, 600])
def test_close_waits_for_repairs_only_and_not_beyond_its_limit(virtual, repair_s):
    with virtual.client._another() as client:
        client.sleep_async(600)
        finish_before_close(client, client.sleep_async(repair_s))
        began = virtual.now()
    assert virtual.now() - began == pytest.approx(min(repair_s, REPAIR_S), abs=0.1)


@pytest.mark.slow
def test_close_releases_a_lock_whose_owner_has_just_stopped_its_renewal(virtual):
    with virtual.client._another() as client:
        lock = Lock(client, "a", ttl=600, release_on_close=True)
        lock.acquire()
        ticket = lock._hold
        assert lock._forget(ticket)  # The first step of `release`, in a thread that gets no further.
    assert Lock(virtual.client, "a").acquire(0)
