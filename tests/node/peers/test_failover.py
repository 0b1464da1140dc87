"""Failure detection, ordered succession, election backoff, and the problems and metrics that follow them."""

import random

import pytest

from raftplug.base.constants import FOLLOWER
from raftplug.base.settings import Settings
from raftplug.problems import problems_in
from support.world import GROUP, IDS, World


class Links(World):
    """A cluster whose links can be delayed, or cut individually."""

    broken = ()

    def _drop(self, source, target, message):
        return (source, target) in self.broken or super()._drop(source, target, message)

    def delay(self, milliseconds):
        for node in self.nodes.values():

            def receive(arrivals=node.cluster.receive_messages, waiting=[]):  # noqa: B006
                waiting += [(self.now + 1000 * milliseconds, each) for each in arrivals()]
                return [waiting.pop(0)[1] for at, _ in list(waiting) if at <= self.now]

            node.cluster.receive_messages = receive

    def settled(self):
        leader = self.elect()
        self.run(700)
        return leader, *(id for id in IDS if id != leader)

    def kill(self, id, reported_to=()):
        del self.nodes[id]
        self.cut.add(id)
        for other in reported_to:
            self.nodes[other].report_gone(id)

    def codes(self, id):
        return {each.code for each in problems_in(self.driver(id).status())}

    def states(self, id, peer):
        told = [each for name, each in self.events if name == "raftplug_peer_state"]
        return [each["state"] for each in told if (each["node"], each["peer"]) == (id, peer)]


@pytest.mark.slow_cases
def test_killed_peer_becomes_suspect_then_dead_and_alive_after_a_restart(core):
    world = Links(core)
    leader, first, second = world.settled()
    assert not world.codes(leader)
    world.kill(second)
    world.run(1000)
    assert world.codes(leader) == world.codes(first) == {"voter_dead"}
    world.cut.clear()
    world.restart(second)
    world.run(500)
    assert world.states(leader, second) == ["suspect", "dead", "alive"] and not world.codes(leader)


def test_peer_is_not_declared_dead_while_another_node_can_reach_it(core):
    world = Links(core)
    _, first, second = world.settled()
    world.broken = {(second, first)}
    world.run(2500)
    assert world.states(first, second) == ["suspect", "alive"] and world.codes(first) == {"voter_unreachable"}
    world.kill(second)
    world.run(2000)
    assert world.states(first, second)[-1] == "dead"


def test_an_isolated_node_marks_a_peer_as_suspect_but_not_as_dead(core):
    world = Links(core)
    leader, first, second = world.settled()
    world.cut |= {leader, first}
    for id in (leader, first):
        world.propose(id, {"add": 1}, timeout_ms=300)
    world.run(2500)
    for id in (leader, first):
        assert world.states(id, second) == ["suspect"] and world.codes(id) == {"no_leader", "voter_unreachable"}
        assert world.driver(id).status()["metrics"]["proposals_failed"] == 1


@pytest.mark.slow_cases
def test_liveness_probes_add_no_frames_and_wake_no_quiesced_group(core):
    world = Links(core)
    leader, *_ = world.settled()
    frames, turns = world.nodes[leader].inspect().frames, world.driver(leader).turns
    world.run(3000)
    assert (world.nodes[leader].inspect().frames - frames, world.driver(leader).turns) == (2 * 30, turns)
    assert all(peer["round_trip_us"] <= 2000 for peer in world.driver(leader).status()["peer_states"])


@pytest.mark.slow_cases
@pytest.mark.parametrize("quiesce_after_ms", [0, 200])
@pytest.mark.parametrize(("is_reported", "within_ms"), [(True, 15), (False, 515)])
def test_successor_is_elected_in_one_term_as_soon_as_the_leader_is_missed(
    core, quiesce_after_ms, is_reported, within_ms
):
    for seed in range(3):
        world = Links(core, seed, Settings(quiesce_after_ms=quiesce_after_ms))
        leader, *others = world.settled()
        term = world.raft(leader).term
        world.kill(leader, others if is_reported else ())
        world.until(world.leader, within_ms)
        world.run(200)
        assert {world.raft(id).term for id in others} == {term + 1}
        assert not any(world.raft(id).leader is None for id in others)


@pytest.mark.slow_cases
@pytest.mark.parametrize("order", [1, -1])
def test_up_to_date_follower_is_elected_quickly_when_a_lagging_one_learns_that_the_leader_is_gone(core, order):
    world = Links(core)
    leader, *others = world.settled()
    ahead, behind = others[::order]
    world.broken = {(leader, behind)}
    world.result(world.propose(leader, {"add": 1}))
    world.kill(leader, [ahead])
    world.run(30)
    world.nodes[behind].report_gone(leader)
    world.until(lambda: world.leader() == ahead, 50)


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
def test_voters_that_miss_the_leader_at_different_times_do_not_split_the_vote(core, order):
    for apart_ms in range(0, 130, 7):
        world = Links(core)
        world.delay(4)
        leader, *others = world.settled()
        early, late = others[::order]
        term = world.raft(leader).term
        world.kill(leader)
        world.run(10)
        world.nodes[early].report_gone(leader)
        world.run(apart_ms)
        world.nodes[late].report_gone(leader)
        world.until(world.leader, 100)
        assert world.raft(early).term == term + 1


def test_invalid_election_schedule_messages_do_not_delay_an_election(core):
    world = Links(core)
    leader, *others = world.settled()
    for id in others:
        for rest in ([GROUP, 0, 0], [GROUP, 1 << 62, 20_000], [GROUP, 0, 1 << 62], [[], 0, 20_000], []):
            world.nodes[id].take_note(leader, ["rounds", *rest])
    world.kill(leader, others)
    world.until(world.leader, 15)


@pytest.mark.slow_cases
def test_falsely_telling_one_follower_that_the_leader_is_gone_does_not_depose_the_leader(core):
    world = Links(core)
    leader, first, _ = world.settled()
    term = world.raft(leader).term
    world.nodes[first].report_gone(leader)
    world.run(1000)
    assert {(world.raft(id).leader, world.raft(id).term, world.raft(id).quiesced) for id in IDS} == {
        (leader, term, True)
    }
    assert world.states(first, leader) == ["suspect", "alive"]


@pytest.mark.slow
@pytest.mark.parametrize("quiesce_after_ms", [0, 200])
def test_reporting_the_leader_as_gone_does_not_shorten_the_election_timeout_with_leases(core, quiesce_after_ms):
    world = Links(core, settings=Settings(lease_ms=400, quiesce_after_ms=quiesce_after_ms))
    leader, *others = world.settled()
    world.kill(leader)
    world.run(1)
    before = [(FOLLOWER, world.raft(id).contact, world.raft(id).deadline()) for id in others]
    for id in others:
        world.nodes[id].report_gone(leader)
        world.raft(id).doubt_leader()
    world.run(350)
    assert [(world.raft(id).role, world.raft(id).contact, world.raft(id).deadline()) for id in others] == before


def test_with_leases_followers_campaign_only_a_full_timeout_after_the_last_leader_contact(core):
    world = Links(core, settings=Settings(lease_ms=400))
    leader, *others = world.settled()
    world.kill(leader)
    world.run(300)
    for id in others:
        world.nodes[id].call(world.driver(id), world.raft(id).unquiesce)  # A contact without a frame.
    world.run(495)
    assert {world.raft(id).role for id in others} == {FOLLOWER}
    world.until(world.leader, 20)


@pytest.mark.slow_cases
@pytest.mark.parametrize("age_ms", [0, 1100])
def test_a_client_learns_of_the_new_leader_before_its_retry_timer(core, age_ms):
    world = Links(core)
    leader, *others = world.settled()
    client = world.client()
    world.result(world.ask(client, {"add": 1}))
    world.run(age_ms)
    world.kill(leader, others)
    if not age_ms:
        client.report_gone(leader)
    future = world.ask(client, {"add": 1})
    world.until(future.done, 50)
    assert future.result(0) == 2


@pytest.mark.slow
def test_elections_back_off_until_a_slow_network_has_a_lasting_leader(core):
    world = Links(core, settings=Settings(election_timeout_ms=50, heartbeat_ms=10, quiesce_after_ms=20))
    world.delay(60)
    world.run(4000)
    leader = world.leader()
    assert leader is not None
    term = world.raft(leader).term
    assert world.result(world.propose(leader, {"add": 1})) == 1
    world.run(1000)
    assert world.raft(leader).term == term < 10 and world.codes(leader) == {"slow_round_trip"}


def test_status_lag_counts_entries_that_a_follower_has_not_received(core):
    world = Links(core, settings=Settings(window_appends=1))
    leader, first, _ = world.settled()
    world.stuck[first] = []
    for _ in range(20):
        world.result(world.propose(leader, {"add": 1}))
    world.run(200)
    row = world.driver(first).status()
    assert row["lag"] == world.raft(leader).commit - row["applied"] >= 20 > row["commit"] - row["applied"]


@pytest.mark.slow
def test_malformed_control_messages_neither_depose_the_leader_nor_block_writes(core):
    world, chance = Links(core), random.Random(1)
    leader, first, second = world.settled()
    client, nonce = world.client(), world.driver(leader).nonce
    world.kill(second, [leader])
    atoms = [None, True, -(2**63), 2**63 - 1, 0, world.now, 1.5, "", second, GROUP, b"x", {}, []]
    for _ in range(1000):
        values = [*atoms, *([chance.choice(atoms), [second, chance.choice(atoms)]] for _ in range(9))]
        kind = chance.choice(["ping", "ack", "follow", "leads", None])
        note = [
            kind,
            chance.choice([nonce, chance.choice(values)]),
            *chance.choices(values, k=chance.choice((0, 2, 2))),
        ]
        world.nodes[first].releases.send_note(chance.choice([leader, leader, "~client"]), note)
        world.run(1)
    assert world.result(world.ask(client, {"add": 1})) == 1 and world.leader() == leader
