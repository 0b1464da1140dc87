"""Tests that a lock or lease counts as held only while that is certain, and that errors report what was executed."""

import math
from types import SimpleNamespace

import pytest
from raftplug_primitives import Lease, Lock, LockLost, RLock
from raftplug_primitives.shares import changing

from raftplug import Future, was_executed
from raftplug.errors import OutcomeUnknown


def delay_answers(monkeypatch, client, seconds):
    propose = client.propose_async

    def delayed(request, timeout=None):
        answer = Future()
        sent = propose(request, timeout)
        client.sleep_async(seconds).when_done(lambda _: answer.set_result(sent.result(0)))
        return answer

    monkeypatch.setattr(client, "propose_async", delayed)


def test_lease_obtain_returns_false_if_the_grant_arrives_after_the_ttl(virtual, monkeypatch):
    lease = Lease(virtual.client, "late", 1)
    delay_answers(monkeypatch, virtual.client, 2)
    assert not lease.obtain() and not lease.is_held()


@pytest.mark.parametrize("end", [Lease.release, Lease.obtain])
def test_lease_is_not_held_after_a_release_or_shortening_whose_outcome_is_unknown(virtual, monkeypatch, end):
    lease = Lease(virtual.client, "shared", 60)
    assert lease.obtain()
    unanswered = Future()
    unanswered.set_exception(OutcomeUnknown("no answer"))
    monkeypatch.setattr(virtual.client, "propose_async", lambda *_: unanswered)
    with pytest.raises(OutcomeUnknown):
        end(Lease(virtual.client, "shared", 1))
    virtual.sleep(1)
    assert not lease.is_held()


@pytest.mark.parametrize(("cluster_id", "deadline"), [("one", -math.inf), (None, -math.inf), ("other", 60)])
def test_lease_obtained_while_its_release_is_in_flight_in_the_same_cluster_counts_as_expired(cluster_id, deadline):
    releasing, obtaining = (SimpleNamespace(group="g", cluster_id=id) for id in (cluster_id, "one"))
    with changing(releasing, 1, -math.inf), changing(obtaining, 1, 60) as claim:
        assert claim.deadline == deadline


def test_extend_answered_after_the_lock_expired_raises_lock_lost_with_was_executed_true(virtual, monkeypatch):
    lock = Lock(virtual.client, "late", ttl=1, renew=False)
    assert lock.acquire()
    with monkeypatch.context() as outage:
        delay_answers(outage, virtual.client, 2)
        with pytest.raises(LockLost) as caught:
            lock.extend(60)
    assert was_executed(caught.value) is True and not lock.is_held()


@pytest.mark.parametrize("call", [RLock.acquire, RLock.extend])
def test_expired_rlock_raises_lock_lost_on_acquire_and_extend(virtual, call):
    lock = RLock(virtual.client, "expired", ttl=1, renew=False)
    assert lock.acquire()
    virtual.sleep(2)
    with pytest.raises(LockLost) as caught:
        call(lock)
    assert was_executed(caught.value) is False
