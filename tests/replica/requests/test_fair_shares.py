"""Tests for fairness between reads and writes, slow queries, batch sizes, logged quotas, and byte limits."""

import copy
from concurrent import futures

import pytest

from raftplug import codec, replicated
from raftplug.base.constants import SEAL, STALE
from raftplug.base.settings import Settings
from raftplug.core import Future
from raftplug.errors import Overloaded, QueryFailed, QuotaExceeded, Unavailable
from raftplug.machine.state_machine import Wait
from raftplug.node.monitoring.events import LOST, Event, Subscription
from support.world import IDS, Counter, World


def call(world, id, method, query, *more, timeout_ms=10_000):
    future, driver = Future(), world.driver(id)
    function = driver.requester.read if method == "remote" else getattr(driver, method)
    world.nodes[id].call(driver, function, query, future, world.now + 1000 * timeout_ms, *more)
    return future


def started(core, **options):
    world = World(core, **options)
    leader = world.elect()
    world.run(300)
    return world, leader, next(id for id in IDS if id != leader)


@pytest.mark.slow_cases
def test_a_backlog_of_stale_reads_is_served_in_order_and_delays_no_write(core):
    world, leader, _ = started(core)
    served = []

    def look(number):
        world.now += 2_000
        served.append(number)

    reads = [call(world, leader, "read", lambda _, number=number: look(number), STALE) for number in range(100)]
    world.result(world.propose(leader, {"add": 1}))
    assert len(served) < 10
    world.result(reads[-1])
    assert served == list(range(100))


def deferring(core):
    asked = []

    class Reports(Counter):
        def query(self, request):
            asked.append(futures.Future())
            return asked[-1]

    return *started(core, machine=Reports), asked


@pytest.mark.slow
def test_deferred_query_runs_once_blocks_no_write_and_is_cancelled_on_timeout(core):
    world, leader, follower, asked = deferring(core)
    patient = call(world, follower, "remote", codec.encode(1))
    hasty = call(world, follower, "remote", codec.encode(2), timeout_ms=1_000)
    world.run(4_000)
    assert world.result(world.propose(leader, {"add": 1})) == 1
    assert [each.cancelled() for each in asked] == [False, True]
    asked[0].set_result("report")
    assert world.result(patient) == "report" and isinstance(hasty.exception(0), Unavailable)
    assert not world.driver(leader).inspect().held["deferred reads"]


@pytest.mark.slow_cases
@pytest.mark.parametrize("method", ["remote", "wait"])
def test_the_exception_of_a_deferred_query_reaches_its_caller(core, method):
    world, _, follower, asked = deferring(core)
    answer = call(world, follower, method, codec.encode(1))
    world.until(lambda: asked)
    asked[0].set_exception(ValueError("no report"))
    with pytest.raises(QueryFailed, match="ValueError: no report"):
        world.result(answer)


@pytest.mark.slow_cases
def test_a_slow_commit_logs_a_forwarded_transition_once(core):
    world, leader, follower = started(core)
    world.result(world.propose(follower, {"add": 1}))
    log = world.raft(leader).log
    world.until(lambda: log.kind_at(log.last_index) == SEAL)
    world.run(50)
    last = log.last_index
    world.stuck = {id: [] for id in IDS}
    world.propose(follower, {"add": 1})
    world.run(2_000)
    assert world.raft(leader).log.last_index == last + 1


@pytest.mark.slow_cases
@pytest.mark.parametrize(("fixed_us", "each_us", "least", "most"), [(2_000, 1, 200, 1_024), (0, 2_000, 1, 8)])
def test_batches_grow_large_only_if_apply_batch_has_a_fixed_cost_rather_than_one_per_transition(
    core, fixed_us, each_us, least, most
):
    class Database(Counter):
        def apply_batch(self, transitions):
            if self is world.machines[leader]:
                world.now += fixed_us + each_us * len(transitions)
                sizes.append(len(transitions))
            return [None] * len(transitions)

    sizes = []
    world, leader, _ = started(core, machine=Database)
    world.result([world.propose(leader, bytes(1_000)) for _ in range(1_000)][-1])
    assert least <= max(sizes[-3:]) <= most


class Full(Counter):
    def apply_at(self, transition, at):
        if transition:
            raise QuotaExceeded("full")
        return [at.max_state_bytes, at.history_bytes]

    def state_sizes(self):
        return {"state": 990}

    def query(self, request):
        return Wait("never")


@pytest.mark.slow_cases
def test_leaders_state_quota_applies_on_every_replica_and_survives_log_compaction(core):
    settings = Settings(max_state_bytes=1_000, history_bytes=7, snapshot_entries=2)
    world, leader, follower = started(core, machine=Full, settings=settings)
    for id in (leader, follower):
        assert world.result(world.propose(id, None)) == [1_000, 7]
        with pytest.raises(QuotaExceeded) as raised:
            world.result(world.propose(id, "more"))
        assert copy.copy(raised.value).message == "full"
    world.run(200)
    world.restart(follower, settings=Settings())
    status = world.driver(follower).status()
    assert status["sizes"]["quota"] == 1_000 and status["sizes"]["snapshot"]
    assert [each["code"] for each in status["problem_details"]] == ["quota_reached", "no_leader"]


class Unmeasured:
    def __init__(self):
        self.text = ""

    @replicated
    def put(self, text):
        self.text = text


@pytest.mark.slow_cases
def test_machine_without_state_sizes_reports_quota_reached_while_its_snapshot_is_too_large(core):
    world, leader, _ = started(core, machine=Unmeasured, settings=Settings(max_state_bytes=2_000, snapshot_entries=2))
    for text, codes in [("x" * 5_000, ["quota_reached"]), ("", [])]:
        for _ in range(6):
            world.result(world.propose(leader, ["put", text]))
        world.run(200)
        assert [each["code"] for each in world.driver(leader).status()["problem_details"]] == codes


@pytest.mark.slow_cases
@pytest.mark.parametrize("arguments", [("wait", codec.encode(bytes(600))), ("read", id, STALE, 600)])
def test_queries_over_the_byte_limit_fail_with_overloaded_until_earlier_queries_end(core, arguments):
    world, leader, _ = started(core, machine=Full, settings=Settings(max_uncommitted_bytes=1_000))
    for _ in range(2):
        calls = [call(world, leader, *arguments, timeout_ms=20) for _ in range(3)]
        world.run(50)
        assert [isinstance(each.exception(0), Overloaded) for each in calls] == [False, False, True]


def test_queued_calls_are_refused_and_queued_events_dropped_beyond_their_byte_limits(core):
    calls = core.Calls(int, int, int)
    assert [calls.admit(40 << 20, 100, 64 << 20) for _ in range(3)] == [True, True, False]
    calls.end_sleep()
    assert calls.admit(40 << 20, 100, 64 << 20)
    events = Subscription("n1")
    for _ in range(20):
        events.put(Event("transition_state", "g", "n1", {"transition_id": bytes(1 << 20)}))
    assert events.get(0) == Event(LOST, None, "n1", {"count": 4})
