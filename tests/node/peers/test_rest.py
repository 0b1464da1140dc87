"""Idle nodes on a metered transport "rest": they send few heartbeats, but still detect a silent peer in time.

Three resting nodes send 6 frames per second in total, and 60 when they are awake.
"""

import collections
import random

import pytest

from raftplug import codec
from raftplug.base.settings import Settings
from raftplug.machine.state_machine import Wait
from raftplug.transport.memory import MemoryCluster
from support.world import IDS, Counter, World

SEEDS = 4


class Metered(MemoryCluster):
    is_metered = True


class Resting(World):
    broken = ()

    def boot(self, id, **options):
        super().boot(id, **{"cluster": options.get("cluster") or Metered(self.hub, id, self.uuid), **options})

    def _drop(self, source, target, message):
        return (source, target) in self.broken or super()._drop(source, target, message)

    def settled(self):
        self.elect()
        self.run(6000)
        self.events.clear()
        return self.leader(), *(id for id in IDS if id != self.leader())

    def frames_in(self, milliseconds):
        before = sum(node.inspect().frames for node in self.nodes.values())
        self.run(milliseconds)
        return sum(node.inspect().frames for node in self.nodes.values()) - before

    def alarms(self):
        return [each for name, each in self.events if name in ("raftplug_peer", "raftplug_peer_state")]

    def stir(self, chance, client):
        """Make random requests, and cause outages too short for nodes at the full heartbeat rate to notice."""
        for _ in range(6):
            self.run(chance.randrange(500, 2500))
            links = [(a, b) for a in IDS for b in IDS if a != b]
            self.broken, before = chance.sample(links, chance.choice((0, 1, 2, 6))), chance.randrange(290)
            self.run(before)
            if (id := chance.choice((*IDS, None, None, None))) is not None:
                self.propose(id, {"add": 1})
            self.run(290 - before)
            self.broken = ()
        self.result(self.ask(client, {"add": 1}))


@pytest.mark.slow_cases
def test_idle_nodes_send_each_peer_one_frame_a_second(core):
    world = Resting(core)
    leader, *_ = world.settled()
    assert world.frames_in(10_000) == 60
    assert not world.alarms() and not world.driver(leader).status()["problems"]


@pytest.mark.slow_cases
def test_witness_returns_to_idle_heartbeats_after_it_alone_was_woken(core):
    world = Resting(core, witnesses=("n3",))
    leader, *_ = world.settled()
    term = world.raft(leader).term
    world.nodes["n3"].wake(leader)  # As after a false report that the leader is gone.
    assert world.raft(leader).quiesced and not world.raft("n3").quiesced
    world.settled()
    assert world.frames_in(2000) == 12 and world.raft(leader).term == term


@pytest.mark.slow
def test_idle_heartbeats_do_not_slow_down_if_one_node_has_another_transport_type_or_timeout(core):
    world = Resting(core)
    *_, other = world.settled()
    for options in (
        lambda: {"cluster": MemoryCluster(world.hub, other, world.uuid)},
        lambda: {"settings": Settings(election_timeout_ms=700)},
    ):
        world.restart(other, **options())
        world.settled()
        assert world.frames_in(3000) == 180 and not world.alarms()


@pytest.mark.slow
@pytest.mark.parametrize("asker", ["client", "follower", "reader", "nobody"])
def test_followers_of_an_idle_cluster_detect_a_partitioned_leader_within_a_bounded_time(core, asker):
    for seed in range(SEEDS):
        chance = random.Random(f"{asker}{seed}")
        world = Resting(core, seed, Settings(lease_ms=chance.choice((0, 0, 300))))
        leader, *others = world.settled()
        client, term = world.client(), world.raft(leader).term
        world.stir(chance, client)
        world.run(chance.randrange(1000, 4000))
        assert not world.alarms() and world.raft(leader).term == term, seed
        world.cut.add(leader)
        world.run(chance.randrange(2, 100))
        if asker == "client":
            world.ask(client, {"add": 1})
        elif asker == "follower":
            world.propose(others[0], {"add": 1})
        elif asker == "reader":
            world.read(others[1])  # This node runs last, so its note misses the other follower's heartbeat.
        world.run(1600 if asker == "nobody" else 503)  # A hop takes a millisecond.
        assert all(leader in world.nodes[id].inspect().lost for id in others), seed
        world.until(world.leader, 100)
        world.cut.clear()
        world.settled()
        assert world.frames_in(2000) == 12, seed


@pytest.mark.slow_cases
def test_status_reports_a_node_as_dead_that_failed_while_the_cluster_was_idle(core):
    world = Resting(core)
    *_, other = world.settled()
    world.cut.add(other)
    world.client().status(future := core.Future(), world.now + 1_100_000)
    assert [row["id"] for row in world.result(future)["nodes"] if row["liveness"] == "dead"] == [other]


@pytest.mark.slow
def test_status_requests_keep_the_idle_heartbeat_rate(core):
    world = Resting(core)
    world.settled()
    client = world.client()
    for _ in range(5):
        client.status(future := core.Future(), world.now + 1_000_000)
        status = world.result(future)
        assert (status["obstacle"], status["quorum"]["reachable"], status["survives"]) == (None, 3, 1)
        assert world.frames_in(1000) < 12  # Nodes that are awake send 60.


@pytest.mark.slow_cases
def test_idle_client_sleeps_and_then_finds_the_new_leader_quickly(core):
    world = Resting(core)
    leader, *_ = world.settled()
    client = world.client()
    client.cluster.is_metered = True
    world.result(world.ask(client, {"add": 1}))
    world.run(2500)
    assert client.turn(world.now) > world.now + 50_000_000
    del world.nodes[leader]
    world.settled()
    client.info(future := core.Future(), world.now + 60_000)
    assert world.result(future)


class Timed(Counter):
    def apply_at(self, transition, context):
        return self.apply_transition(transition)

    def due(self):
        return 30_000_000

    def tick(self, context):
        pass


@pytest.mark.slow
def test_heartbeats_keep_their_full_rate_in_the_last_seconds_before_a_timer_is_due(core):
    world = Resting(core, machine=Timed)
    world.elect()
    world.run(22_000)
    for _ in range(70):
        assert world.frames_in(100) >= 6


class Distant(Timed):
    def due(self):
        return 600_000_000

    def query(self, request):
        return Wait("change")


class Watched(Counter):
    query = Distant.query


class Counted(Resting):
    """Counts the frames on each link.  Between two followers there are only node heartbeats."""

    def __init__(self, *arguments, **options):
        self.links = collections.Counter()
        super().__init__(*arguments, **options)

    def _drop(self, source, target, message):
        self.links[source, target] += 1
        return super()._drop(source, target, message)


@pytest.mark.slow
def test_waiting_watch_adds_only_its_responses_to_the_idle_traffic(core):
    world = Resting(core, machine=Watched)
    world.settled()
    world.client().wait(codec.encode(None), core.Future(), world.now + 100_000_000)
    world.run(3000)
    assert world.frames_in(12_000) == 12 * 6 + 3


@pytest.mark.slow
@pytest.mark.parametrize("work", ["mirror", "read", "write"])
def test_occasional_requests_keep_the_idle_heartbeat_rate(core, work):
    world = Counted(core, machine=Watched)
    leader, one, other = world.settled()
    client = world.client()
    world.result(world.ask(client, {"add": 1}))
    world.run(3030 - world.now // 1000 % 100)
    world.links.clear()
    for _ in range(4):
        if work == "mirror":
            client.wait(codec.encode(None), future := core.Future(), world.now + 2_490_000)
        else:
            future = world.read(one) if work == "read" else world.ask(client, {"add": 1})
        world.run(2500)
        future.result(0)
    each = 9 if work == "write" else 5  # A round, and the group's heartbeats until it quiesces.
    assert world.links[one, other] == 10 and world.links[leader, other] <= 10 + 4 * each


@pytest.mark.slow
def test_distant_timer_keeps_the_idle_heartbeat_rate(core):
    world = Counted(core, machine=Distant)
    leader, one, other = world.settled()
    world.run(10_000)
    world.links.clear()
    last = world.raft(leader).log.last_index
    world.run(10_000)
    assert world.links[one, other] == 10 and world.raft(leader).log.last_index > last


@pytest.mark.slow
@pytest.mark.parametrize("silent", ["leader", "followers"])
def test_read_on_an_idle_cluster_detects_unreachable_peers_within_one_election_timeout(core, silent):
    for pause in range(5, 450, 55):
        world = Resting(core, pause)
        leader, *others = world.settled()
        world.result(world.read(leader))
        world.run(pause)
        cut, live = ([leader], others) if silent == "leader" else (others, [leader])
        world.cut.update(cut)
        world.run(2)
        world.read(live[0])
        world.run(503)
        assert all(world.nodes[id].inspect().lost == set(cut) for id in live), pause


@pytest.mark.slow
@pytest.mark.parametrize("late", [0, 1])
def test_a_group_quiesces_even_if_one_followers_agreement_to_quiesce_is_delayed(core, late):
    world = Resting(core)
    leader, *others = world.settled()
    world.result(world.read(leader))
    world.run(150)
    world.broken = [(others[late], leader)]
    world.until(lambda: world.driver(leader).quiescence.agreed)
    world.run(5)
    world.broken = ()
    world.settled()
    assert world.frames_in(2000) == 12
