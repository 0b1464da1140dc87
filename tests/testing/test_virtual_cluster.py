"""`VirtualCluster`: time passes only while all threads wait, and idle hours cost no real time."""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from datetime import timedelta
from unittest.mock import patch

import pytest
from raftplug_kv import KV, AsyncKV
from raftplug_primitives import AsyncLock, Lease, Lock
from raftplug_queue import Jobs, NoJob

import raftplug
from raftplug import Client, Future, Node, Settings, logged
from raftplug.errors import InvalidArgument, Unavailable
from raftplug.testing import ThreeNodes, VirtualCluster, clock
from support.cores import other_core_is_slow
from support.processes import story
from support.world import Counter

HOUR = 3600


def leader_and_term(cluster):
    (seen,) = {(row["leader"], row["term"]) for row in (node.status() for node in cluster.nodes.values())}
    return seen


def expire_a_lease():
    with VirtualCluster("primitives") as cluster:
        first, second = (Lease(cluster.client, "cleanup", ttl=HOUR, holder=holder) for holder in "ab")
        assert first.obtain()
        before = leader_and_term(cluster)
        cluster.sleep(0.9 * HOUR - 1)
        assert first.is_held()
        cluster.sleep(0.1 * HOUR)
        assert not first.is_held() and not second.obtain()
        cluster.sleep(2)
        assert second.obtain() and leader_and_term(cluster) == before


@pytest.mark.slow
@other_core_is_slow
def test_one_hour_lease_expires_on_time_without_an_election(core):
    story(core, expire_a_lease)


def count_steps():
    with VirtualCluster("primitives", Settings(scrub_interval_ms=0)) as cluster:  # A scrub has its own thread.
        assert Lease(cluster.client, "cleanup", ttl=HOUR, holder="a").obtain()
        applied = cluster.nodes["n1"].status()["applied"]
        with patch.object(cluster._clock, "_resume", wraps=cluster._clock._resume) as switches:
            cluster.sleep(HOUR + 1)
        assert switches.call_count < 500, "with every tick of real time there are 5,000"
        assert cluster.nodes["n1"].status()["applied"] - applied < 20
        assert Lease(cluster.client, "cleanup", ttl=HOUR, holder="b").obtain()


@pytest.mark.slow
def test_sleeping_through_a_one_hour_lease_takes_under_500_thread_switches(core):
    story(core, count_steps)


@pytest.mark.slow
@pytest.mark.parametrize("failovers", [0, 1, 3])
def test_skipped_time_is_logged_so_a_failover_delays_a_lease_only_by_the_election(failovers):
    with VirtualCluster("kv") as cluster:
        kv = KV(cluster.client)
        kv.revision()
        began = cluster.now()
        kv.put(b"a", b"", kv.grant(HOUR, renew=False).id)
        for _ in range(failovers):
            cluster.sleep(HOUR / 4)
            cluster.restart(leader_and_term(cluster)[0])
        cluster.sleep(began + HOUR - 0.001 - cluster.now())
        assert kv.get(b"a") == b""
        cluster.wait_until(lambda: kv.get(b"a") is None, 0.02 + 3 * failovers)


def count_messages():
    with VirtualCluster("kv") as cluster:
        kv, messages = KV(cluster.client), []
        lease = kv.grant(HOUR)
        kv.put(b"a", b"1", lease.id)
        cluster._hub.drop = lambda *message: messages.append(message)
        cluster.sleep(timedelta(hours=2))
        assert kv.get(b"a") == b"1" and not lease.lost.done()
        assert len(messages) < 1_000, "the heartbeats of two hours are 400,000 messages"


@other_core_is_slow
@pytest.mark.slow
def test_lease_is_renewed_for_hours_while_idle_heartbeats_are_skipped(core):
    story(core, count_messages)


def test_time_stands_still_while_a_thread_is_busy():
    with VirtualCluster(Counter) as cluster:

        def work():
            began = cluster.now()
            time.sleep(0.05)
            return cluster.now() - began

        assert cluster.spawn(work).result(0.001) == work() == 0


def test_spawned_threads_wake_in_deadline_order_and_their_futures_get_exceptions():
    with VirtualCluster(Counter) as cluster:
        woken, began = [], cluster.now()

        def sleep(hours):
            cluster.sleep(hours * HOUR)
            woken.append(round(cluster.now() - began, 2))
            return 1 / (hours - 2)

        futures = [cluster.spawn(sleep, hours) for hours in (3, 1, 2)]
        assert [type(each.exception()) for each in futures] == [type(None), type(None), ZeroDivisionError]
        assert woken == [HOUR, 2 * HOUR, 3 * HOUR]


def test_a_killed_leader_is_replaced_before_idle_time_is_skipped():
    with VirtualCluster(Counter) as cluster:
        cluster.client.propose({"add": 1})
        cluster.sleep(HOUR)
        killed = leader_and_term(cluster)[0]
        cluster.kill(killed)
        cluster.sleep(HOUR)
        assert leader_and_term(cluster)[0] not in (killed, None)
        cluster.restart(killed)
        assert cluster.nodes[killed].read(None) == 1


@pytest.mark.slow
def test_client_node_and_wait_until_timeouts_use_virtual_time():
    with VirtualCluster(Counter) as cluster:
        cluster.kill("n1")
        cluster.kill("n2")
        began = cluster.now()
        with pytest.raises(Unavailable):
            cluster.client.read(None, 20)
        with pytest.raises(Unavailable):
            cluster.nodes["n3"].read(None, timeout=20)
        with pytest.raises(TimeoutError, match="still false after 20 virtual seconds"):
            cluster.wait_until(lambda: False, 20)
        assert cluster.now() - began == pytest.approx(60, abs=0.1)


@pytest.mark.slow
def test_a_waiting_thread_gets_the_lock_of_a_closed_client_after_its_ttl():
    with VirtualCluster("primitives") as cluster:
        with Client(cluster.url) as other:
            assert Lock(other, "printer", ttl=6).acquire()
            waiting = cluster.spawn(Lock(cluster.client, "printer").acquire)
            cluster.sleep(10)
            assert not waiting.done()
        closed_at = cluster.now()
        assert waiting.result() and 4 <= cluster.now() - closed_at <= 6.1


@pytest.mark.slow
def test_a_delayed_job_becomes_ready_on_time():
    with VirtualCluster("queue") as cluster:
        jobs = Jobs(cluster.client, "mail")
        id = jobs.put("later", delay=HOUR)
        cluster.sleep(HOUR - 1)
        with pytest.raises(NoJob):
            jobs.reserve(0)
        assert jobs.reserve(1.1).id == id


class Alarm(raftplug.Replicated):
    def __init__(self):
        self.rings = 0

    @raftplug.replicated
    def set(self, delay: float) -> None:
        logged.call_later(delay, self._ring)

    def _ring(self) -> None:
        self.rings += 1


@pytest.mark.slow
def test_the_timer_of_a_replicated_object_fires_on_time():
    with VirtualCluster(Alarm) as cluster:
        raftplug.proxy(Alarm, cluster.client).set(HOUR)
        cluster.sleep(HOUR - 1)
        assert cluster.nodes["n1"].read(lambda alarm: alarm.rings) == 0
        cluster.sleep(2)
        assert cluster.nodes["n1"].read(lambda alarm: alarm.rings) == 1


def use_asyncio():
    async def main(cluster):
        async with Client(cluster.url) as client:
            kv = AsyncKV(client)
            await kv.put(b"a", b"", (await kv.grant(HOUR, renew=False)).id)
            await asyncio.sleep(HOUR - 10)
            deletions = kv.watch(b"a")
            assert await asyncio.to_thread(KV(client).get, b"a") == b""
            assert (await asyncio.wait_for(anext(deletions), 11)).is_delete
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(Future(), HOUR)

    with VirtualCluster("kv") as cluster:
        cluster.run(main(cluster))


@other_core_is_slow
@pytest.mark.slow
def test_asyncio_sleeps_and_times_out_in_virtual_time(core):
    story(core, use_asyncio)


@pytest.mark.slow
def test_a_task_holds_a_lock_while_it_sleeps():
    async def main(client):
        async with AsyncLock(client, "printer", ttl=HOUR) as lock:
            await asyncio.sleep(1.5 * HOUR)
            return lock.is_held()

    with VirtualCluster("primitives") as cluster:
        assert cluster.run(main(cluster.client))


@pytest.mark.slow
def test_extra_node_joins_takes_leadership_and_notifies_its_subscriber(tmp_path):
    with VirtualCluster(Counter) as cluster:
        cluster.client.propose({"add": 1})
        with Node("n4", url=cluster.url, data_dir=tmp_path, state_machine=Counter(), join=True) as node:
            cluster.client.change_members("add", "n4")
            cluster.client.wait_for_voter("n4")
            seen = []
            node.subscribe("leader_changed", callback=lambda event: seen.append(event.details["leader"]))
            assert cluster.client.transfer_leadership("n4") == "n4" == seen[-1]
        assert cluster.nodes["n1"].leader not in ("n4", None), "it has handed the leadership over"


def test_leaving_the_cluster_raises_an_unretrieved_exception_of_a_spawned_thread():
    def test():
        with VirtualCluster(Counter) as cluster:
            assert type(cluster.spawn(int, "x").exception()) is ValueError
            cluster.spawn(divmod, 1, 0)
            cluster.sleep(0)

    with pytest.raises(ZeroDivisionError):
        test()


@pytest.mark.slow
def test_a_spawned_loop_ends_with_the_cluster():
    def work():
        while True:
            cluster.sleep(HOUR)

    with VirtualCluster(Counter) as cluster:
        working = cluster.spawn(work)
        cluster.sleep(1)
    assert "not open" in str(working.exception(60))


def test_a_thread_that_blocks_outside_the_clock_is_reported_with_its_stack(monkeypatch):
    reported, messages = threading.Event(), []
    monkeypatch.setattr(clock, "_STALL_S", 0.1)

    def warn(text, *rest):
        if "reported.wait(60)" in text % rest:  # On a busy machine, the start of the nodes is reported too.
            messages.append(text % rest)
            reported.set()

    monkeypatch.setattr(clock._logger, "warning", warn)
    with VirtualCluster(Counter):
        assert reported.wait(60)
    assert "MainThread" in messages[0]


@pytest.mark.slow
def test_virtual_cluster_misuse_raises_an_error_that_explains_the_fix():
    async def enter():
        with VirtualCluster(Counter):
            pass

    with pytest.raises(InvalidArgument, match=r"cluster\.run"):
        asyncio.run(enter())
    with pytest.raises(InvalidArgument, match="pass Counter itself"):
        VirtualCluster(Counter())
    cluster = VirtualCluster(Counter)
    with pytest.raises(AttributeError, match="`with`"):
        cluster.client.status()
    with cluster:
        for call, argument, text in [
            (cluster.spawn, enter, "cluster.run"),
            (cluster.wait_until, enter, "cluster.run"),
            (cluster.sleep, 2e9, "at most"),
            (cluster.kill, "n9", "running nodes"),
            (cluster.restart, "n9", "the nodes are"),
            (VirtualCluster.__enter__, cluster, "already open"),
        ]:
            with pytest.raises((InvalidArgument, KeyError), match=text):
                call(argument)
    with pytest.raises(InvalidArgument, match="not open"):
        cluster.restart("n1")
    with cluster:
        cluster.kill(killed := cluster.leader())
        assert cluster.leader() != killed and cluster.client.propose({"add": 1}) == 1


@pytest.mark.slow
def test_virtual_time_does_not_affect_a_real_cluster_in_the_same_process():
    with ThreeNodes("primitives") as real, VirtualCluster("primitives") as virtual:
        leases = [Lease(each.client, "a", ttl=ttl, timeout=60) for each, ttl in ((real, HOUR), (virtual, 2))]
        lock = Lock(real.client, "b", ttl=HOUR)
        assert all(lease.obtain() for lease in leases) and lock.acquire()
        virtual.sleep(2 * HOUR)
        assert [each.is_held() for each in (*leases, lock)] == [True, False, True]
        began = time.monotonic()
        assert real.client.sleep_async(0.3).result(30) is None and time.monotonic() - began >= 0.3


@pytest.mark.slow
def test_clusters_of_one_thread_share_a_clock():
    with VirtualCluster(Counter) as first:
        with VirtualCluster(Counter) as second:
            assert [each.client.propose({"add": 1}) for each in (first, second)] == [1, 1]
            assert first.now() == second.now()
        first.sleep(HOUR)
        assert first.client.propose({"add": 1}) == 2


def test_no_thread_is_left_once_a_forgotten_client_is_closed():
    before = set(threading.enumerate())
    with VirtualCluster(Counter) as cluster:
        forgotten = Client(cluster.url)
        forgotten.propose({"add": 1})
    with pytest.raises(Unavailable):
        forgotten.read(None, 0.01)
    forgotten.close()
    for thread in set(threading.enumerate()) - before:
        threading.Thread.join(thread, 60)
    assert set(threading.enumerate()) <= before


@pytest.mark.slow
def test_keyboard_interrupt_ends_an_endless_wait_and_the_cluster_keeps_working():
    def interrupt(*_):
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with VirtualCluster(Counter) as cluster:

            def send():
                cluster.sleep(1)
                signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

            cluster.spawn(send)
            with pytest.raises(KeyboardInterrupt):
                Future().result()
            assert cluster.client.propose({"add": 1}) == 1
    finally:
        signal.signal(signal.SIGUSR1, before)
