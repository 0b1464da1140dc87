"""Tests that a class's call, timer or migration that exhausts the stack or the memory fails alone, on every replica.

`ROOM` stands for the host: while it is true, the work that would exhaust something succeeds.
"""

import errno
import os

import pytest

import raftplug
from raftplug import logged
from raftplug.base.constants import LEADER
from raftplug.classes.ledger.backlog import Backlog
from raftplug.errors import TransitionFailed
from raftplug.replica.agreement.verifier import Verifier
from raftplug.testing import VirtualCluster
from support.world import IDS, World


class Host:
    has_room = False
    tries = 0


class ArrayMemoryError(MemoryError):
    pass


@raftplug.unchecked
def exhaust(cause):
    if cause is None or Host.has_room:
        return
    Host.tries += 1
    if cause == "RecursionError":
        recurse()
    raise {"MemoryError": ArrayMemoryError, "SystemExit": SystemExit}[cause]


def recurse():
    recurse()


@raftplug.unchecked
def read_missing_file():
    os.stat("/no/such/file")


class Till(raftplug.Replicated):
    def __init__(self):
        self.rows = []

    @raftplug.replicated
    def add(self, row, cause=None):
        self.rows.append([row, logged.uuid4().hex, logged.serial()])
        logged.emit(row)
        logged.call_later(1_000, self._note)
        exhaust(cause)
        return len(self.rows)

    @raftplug.replicated
    def add_later(self, causes):
        for row, cause in enumerate(causes):
            logged.call_later(1, self.add, row, cause)

    @raftplug.replicated
    def forbid(self, how):
        self.rows.append(how)
        if how == "raised":
            raise PermissionError(403, "not your order", "order 7")
        try:
            raise FileNotFoundError(errno.ENOENT, "no such order")
        except OSError as error:
            if how == "real":
                read_missing_file()
            raise ValueError("converted") from error

    @raftplug.replicated
    def forbid_later(self):
        logged.call_later(1, self.forbid, "raised")

    def _note(self):
        pass

    def names(self):
        return [row[0] for row in self.rows]

    def all(self):
        return self.rows


class NewTill(Till):
    version = 2

    def migrate(self, old):
        self.rows.append(["migrated"])
        exhaust("MemoryError" if self.rows[0][:1] == ["huge"] else None)


NewTill.__name__ = NewTill.__qualname__ = "Till"
CAUSES = ["RecursionError", "MemoryError", "SystemExit"]
KEYED_ADD = {"key": "a", "call": ["add", 1]}


@pytest.fixture(autouse=True)
def host(monkeypatch):
    monkeypatch.setattr(Host, "has_room", False)
    monkeypatch.setattr(Host, "tries", 0)


@pytest.fixture(params=["single", "keyed"])
def is_keyed(request):
    return request.param == "keyed"


def cluster_of(is_keyed):
    return VirtualCluster(raftplug.keyed(Till) if is_keyed else Till)


def till_in(cluster, is_keyed):
    return raftplug.objects(Till, cluster.client)["a"] if is_keyed else raftplug.proxy(Till, cluster.client)


def terms(cluster):
    return {node.status()["term"] for node in cluster.nodes.values()}


def replay_with_room(cluster):
    """Kill all nodes, and start them on hosts where the aborted work would succeed."""
    Host.has_room = True
    for id in [*cluster.nodes]:
        cluster.kill(id)
    for id in IDS:
        cluster.restart(id)


def assert_no_divergence(cluster, caplog):
    cluster.sleep(2)
    assert not [record for record in caplog.records if "another outcome" in record.getMessage()]
    assert all(node.failure is None for node in cluster.nodes.values())
    assert not [record for record in caplog.records if "but not on the member that sealed it" in record.getMessage()]


@pytest.mark.parametrize("cause", CAUSES)
def test_exhausting_calls_fail_without_an_election_and_stay_failed_in_a_replay(is_keyed, cause, caplog):
    with cluster_of(is_keyed) as cluster:
        till = till_in(cluster, is_keyed)
        till.add("first")
        before = terms(cluster)
        for _ in range(3):
            with pytest.raises(TransitionFailed, match=f"had no effect: it raised {cause}") as raised:
                till.add("bad", cause)
            assert raised.value.kind == "EntrySkipped" and raftplug.was_executed(raised.value) is False
        till.add("last")
        assert (terms(cluster), Host.tries) == (before, 3)
        rows = till.all()
        assert till.names() == ["first", "last"]
        replay_with_room(cluster)
        assert till.all() == rows
        assert_no_divergence(cluster, caplog)


@pytest.mark.parametrize("cause", CAUSES)
def test_exhausting_timer_is_kept_as_failed_and_the_others_of_its_tick_replay_alike(is_keyed, cause, caplog):
    with cluster_of(is_keyed) as cluster:
        till = till_in(cluster, is_keyed)
        till.add_later([cause, None, cause, None])
        before = terms(cluster)
        cluster.sleep(3)
        outbox = raftplug.outbox(raftplug.objects(Till, cluster.client) if is_keyed else till)
        assert [cause in timer.error for timer in outbox.failed_timers()] == [True, True]
        assert (till.names(), terms(cluster), Host.tries) == ([1, 3], before, 2)
        rows = till.all()
        replay_with_room(cluster)
        assert till.all() == rows
        assert_no_divergence(cluster, caplog)
        outbox.retry_failed_timers()
        cluster.sleep(3)
        assert till.names() == [1, 3, 0, 2]


def test_timer_that_exhausts_the_bookkeeping_is_kept_as_failed_after_a_reload(is_keyed, monkeypatch, caplog):
    with cluster_of(is_keyed) as cluster:
        till = till_in(cluster, is_keyed)
        till.add_later([None, None])
        before = terms(cluster)
        failures = [MemoryError()]

        def publish(backlog, at, publish=Backlog.publish):
            if failures:
                raise failures.pop()  # The timer's changes to the object are already final.
            publish(backlog, at)

        monkeypatch.setattr(Backlog, "publish", publish)
        cluster.sleep(5)
        assert till.names() == [1] and terms(cluster) != before
        assert_no_divergence(cluster, caplog)


def test_transaction_with_an_exhausting_call_names_it_and_changes_nothing(caplog):
    with cluster_of(True) as cluster:
        tills = raftplug.objects(Till, cluster.client)
        calls = [raftplug.Call("a", Till.add, "x"), raftplug.Call("a", Till.add, "y", "MemoryError")]
        with pytest.raises(TransitionFailed, match="MemoryError"):
            tills.atomically(*calls)
        replay_with_room(cluster)
        assert tills["a"].names() == []
        assert_no_divergence(cluster, caplog)


def test_aborted_call_leaves_no_idempotency_record(is_keyed):
    with cluster_of(is_keyed) as cluster:
        till = raftplug.idempotent(till_in(cluster, is_keyed), "order 1")
        with pytest.raises(TransitionFailed, match="MemoryError"):
            till.add("x", "MemoryError")
        Host.has_room = True
        assert till.add("x", "MemoryError") == 1


def test_exhausting_migration_fails_only_its_object_even_where_a_read_has_migrated_it(caplog):
    running = Till
    with VirtualCluster(lambda directory, options: raftplug.keyed(running)(directory, options)) as cluster:
        tills = raftplug.objects(Till, cluster.client)
        for number in range(150):  # The trial migration takes the first objects.
            tills[f"a{number}"].add("small")
        tills["z"].add("huge")
        running = NewTill
        for id in IDS:
            cluster.nodes.pop(id).stop()
            cluster.restart(id)
            cluster.sleep(3)
        with pytest.raises(TransitionFailed, match="failed, and changed nothing: MemoryError"):
            tills["z"].add("later")
        assert tills["a0"].names() == ["small", "migrated"]
        replay_with_room(cluster)
        assert tills["z"].names() == ["huge", "migrated"]
        assert_no_divergence(cluster, caplog)


@pytest.mark.parametrize(("how", "error"), [("raised", PermissionError), ("converted", ValueError)])
def test_oserror_that_a_class_raises_reaches_the_caller(is_keyed, how, error):
    with cluster_of(is_keyed) as cluster:
        till = till_in(cluster, is_keyed)
        with pytest.raises(error) as raised:
            raftplug.idempotent(till, "a key").forbid(how)
        caught = raised.value
        assert how != "raised" or (caught.errno, caught.strerror, caught.filename) == (403, "not your order", "order 7")
        till.forbid_later()
        cluster.sleep(3)
        assert till.add("next") == 1


def test_oserror_of_the_operating_system_still_stops_the_replica(core):
    world = World(core, machine=Till, is_strict=True)
    world.propose(world.elect(), ["forbid", "real"])
    with pytest.raises(FileNotFoundError):
        world.run(1_000)


def rows_of(world):
    world.run(2_000)
    return [[row[0] for row in world.machines[id].rows] for id in IDS]


def test_follower_does_not_abort_a_call_that_the_leader_has_sealed(core):
    world = World(core, machine=Till, is_strict=True)
    leader = world.elect()
    world.result(world.propose(leader, ["add", "first"]))
    follower = next(id for id in IDS if id != leader)
    world.run(300)
    world.cut.add(follower)
    Host.has_room = True
    assert world.result(world.propose(leader, ["add", "large", "MemoryError"])) == 2
    world.run(200)
    Host.has_room = False
    world.cut.clear()
    assert rows_of(world) == [["first", "large"]] * 3
    assert not world.driver(follower).applier.aborts.known
    assert not [event for event in world.events if event[0] == "raftplug_group_failed"]
    assert Host.tries == 1


@pytest.mark.parametrize("leads_again", [False, True])
@pytest.mark.parametrize("old_has_room", [False, True])
def test_deposed_leader_follows_its_successors_decision_on_a_call(core, old_has_room, leads_again, caplog, monkeypatch):
    monkeypatch.setattr(Verifier, "allows_ahead", lambda _: False)  # So the call is committed before its abort or seal.
    world = World(core, machine=Till, is_strict=True)
    old = world.elect()
    world.result(world.propose(old, ["add", "first"]))
    Host.has_room = old_has_room
    future = world.propose(old, ["add", "doubtful", "MemoryError"], timeout_ms=60_000)
    index = world.raft(old).log.last_index + 1
    world.until(lambda: world.driver(old).applier.applied >= index)
    world.cut.add(old)  # Neither its abort nor its seal reaches anybody.
    Host.has_room = not old_has_room
    world.until(lambda: world.leader() not in (None, old))
    world.run(2_000)
    world.cut.clear()
    if leads_again:
        world.until(lambda: world.raft(old).leader not in (None, old))
        world.raft(world.leader()).transfer(old)
        world.until(lambda: world.raft(old).role == LEADER)
    assert rows_of(world) == [["first"] if old_has_room else ["first", "doubtful"]] * 3
    assert (future.exception() is not None) == old_has_room
    assert "another outcome" not in caplog.text


@pytest.mark.parametrize(("is_set", "single", "keyed"), [(False, 512 << 20, 2 << 30), (True, 2 << 30, 2 << 30)])
def test_single_instance_gets_a_quarter_of_the_default_quota_so_that_it_fits_into_memory(is_set, single, keyed):
    settings = raftplug.Settings(max_state_bytes=2 << 30) if is_set else None
    for machine, request, quota in (Till, ["add", 1], single), (raftplug.keyed(Till), KEYED_ADD, keyed):
        with VirtualCluster(machine, settings) as cluster:
            cluster.client.propose(request)
            assert cluster.nodes[cluster.leader()].status()["sizes"]["quota"] == quota
