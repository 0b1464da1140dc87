"""Each read and write is counted once in the cluster, with its outcome and its latency."""

import logging
from collections import Counter as Tally

import pytest

from raftplug import Settings, StateMachine
from raftplug.errors import InvalidArgument, OutcomeUnknown, Overloaded, QueryFailed, TransitionFailed, Unavailable
from raftplug.kit.batching import counted_as, nothing
from raftplug.node.monitoring.measurements import Measurements
from raftplug.testing import VirtualCluster
from support.processes import story


class Picky(StateMachine):
    def apply_transition(self, transition):
        return 1 // transition

    def query(self, request):
        return 1 // request


def outcomes(*nodes):
    found = Tally()
    for node in nodes:
        for kind, meter in node.status()["metrics"]["requests"][node.group].items():
            found.update({kind: sum(meter["counts"]), **{f"{kind} {name}": n for name, n in meter["errors"].items()}})
    return +found


def roles(cluster):
    cluster.client.status()
    leader = cluster.nodes[cluster.leader()]
    return leader, *(node for node in cluster.nodes.values() if node is not leader)


@pytest.mark.slow
def test_node_and_client_requests_are_counted_once_on_the_node_that_receives_them():
    with VirtualCluster(Picky) as cluster:
        leader, follower, other = roles(cluster)
        client = cluster.client
        for number, node in enumerate((leader, follower), 2):
            node.propose_many([1] * number)
            node.propose(1).result()
            node.read(1)
            node.read(lambda machine: 1, consistency="stale")
            assert isinstance(node.propose(0).exception(), TransitionFailed)
            assert isinstance(node.read_async(0).exception(), QueryFailed)
            assert outcomes(node) == {"write": number + 1, "read": 2, "write failed": 1, "read failed": 1}
        assert not outcomes(other)
        before = outcomes(leader, follower, other)
        client.propose_many([1] * 7)
        for node in cluster.nodes:
            client.read(1, at=node)
        with pytest.raises(TransitionFailed):
            client.propose(0)
        with pytest.raises(QueryFailed):
            client.read(0)
        assert outcomes(leader, follower, other) - before == {
            "write": 7,
            "read": 3,
            "write failed": 1,
            "read failed": 1,
        }


def test_counted_as_sets_how_many_times_a_request_is_counted_in_the_metrics():
    with VirtualCluster(Picky) as cluster:
        for node in roles(cluster)[:2]:
            node.read(nothing)
            with counted_as(0):
                node.read(1)
            with counted_as(5):
                node.propose(1).result()
                node.read_async(0).exception()
            node.propose(1).result()
            assert outcomes(node) == {"write": 6, "read failed": 5}


@pytest.mark.parametrize("requests", [-1, 1 << 70, 1.5, "2", None])
def test_counted_as_rejects_an_invalid_weight(requests):
    with pytest.raises(InvalidArgument), counted_as(requests):
        pass


@pytest.mark.slow
def test_requests_without_a_quorum_are_counted_by_error_kind():
    with VirtualCluster(Picky, settings=Settings(max_pending=4)) as cluster:
        leader, *followers = roles(cluster)
        leader.propose(1).result()
        for node in followers:
            node.stop()
        write, read = leader.propose(1, timeout=0.1), leader.read_async(1, timeout=0.1)
        assert isinstance(write.exception(), OutcomeUnknown) and isinstance(read.exception(), Unavailable)
        assert outcomes(leader) == {"write": 1, "write outcome_unknown": 1, "read unavailable": 1}
        cluster.wait_until(lambda: leader.status()["leader"] is None)
        with pytest.raises(Unavailable):
            cluster.client.read(1, timeout=5)
        assert outcomes(leader)["read unavailable"] > 1
        queued = [leader.propose(1, timeout=1) for _ in range(4)]
        with pytest.raises(Overloaded):
            leader.propose(1)
        refused = sum(isinstance(each.exception(), Overloaded) for each in queued)
        found = outcomes(leader)
        assert (found["write overloaded"], found["write unavailable"]) == (1 + refused, 4 - refused)


def all_origins_and_errors():
    logging.disable()  # Hide the state machine's exceptions.
    test_node_and_client_requests_are_counted_once_on_the_node_that_receives_them()
    test_counted_as_sets_how_many_times_a_request_is_counted_in_the_metrics()
    test_requests_without_a_quorum_are_counted_by_error_kind()


@pytest.mark.slow
@pytest.mark.process
def test_request_and_error_counts_are_correct_with_both_the_compiled_and_the_interpreted_core(core):
    story(core, all_origins_and_errors)


def test_meter_records_the_weighted_latency_from_start_to_completion_of_a_future(core):
    now = 1000
    meter, futures = core.Meter(lambda: now), [core.Future() for _ in range(4)]
    for future, since in zip(futures, (900, 900, 0, 0), strict=True):
        future.note_start(meter, since)
    futures[0].note_weight(3)
    for future in futures[:3]:
        future.set_result(None)
    futures[3].set_exception(KeyError())
    for found in (meter.plain(), meter.plain()):
        assert {power: n for power, n in enumerate(found["counts"]) if n} == {7: 4, 10: 1}
        assert found["total_us"] == 1400 and +Tally(found["errors"]) == {"other": 1}


def test_thousands_of_groups_share_a_bounded_number_of_meters(core):
    measurements, groups = Measurements(core, {}, lambda: 1), [f"g{n}" for n in range(2000)]
    for group in groups:
        measurements.meters(group)["write"].end(0, 1, None)
    found = {name: kinds for group in groups for name, kinds in measurements.plain(group)["requests"].items()}
    counts = {name: sum(kinds["write"]["counts"]) for name, kinds in found.items()}
    assert counts == {**dict.fromkeys(groups[:16], 1), "(others)": 1984}
