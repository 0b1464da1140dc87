"""A late response makes nodes call their transport's `check_peer` on the leader, which speeds up a failover."""

import pytest

from raftplug.base.settings import Settings
from support.world import GROUP, IDS, World

ADD = {"add": 1}


class Checked(World):
    """A cluster whose transports report a dead node only when `check_peer` is called."""

    def __init__(self, core, **settings):
        self.checks = []
        super().__init__(core, settings=Settings(**settings))
        self.first = self.elect()
        self.others = [id for id in IDS if id != self.first]
        self.run(1500)
        self.checks.clear()

    def boot(self, id, **options):
        def check(peer):
            self.checks.append((id, peer))
            if peer not in self.nodes:
                self.nodes[id].report_gone(peer)

        super().boot(id, **options)
        self.nodes[id].cluster.check_peer = check

    def write(self, client, count, pause_ms=0):
        for _ in range(count):
            self.run(pause_ms)
            self.result(self.ask(client, ADD))

    def kill(self):
        del self.nodes[self.first]
        self.cut.add(self.first)


@pytest.mark.slow_cases
@pytest.mark.parametrize(("count", "pause_ms", "within_ms"), [(0, 0, 70), (2, 0, 70), (100, 0, 70), (10, 150, 170)])
def test_client_soon_reaches_the_new_leader_whatever_its_earlier_request_rate(core, count, pause_ms, within_ms):
    world = Checked(core)
    client = world.client()
    world.write(client, count, pause_ms)
    world.kill()
    future = world.ask(client, ADD)
    world.until(future.done, within_ms)
    assert future.result(0) == count + 1


@pytest.mark.slow_cases
@pytest.mark.parametrize("asker", ["client", "follower"])
def test_pending_request_triggers_a_fast_failover_from_a_dead_idle_leader(core, asker):
    world = Checked(core)
    client = world.client()
    world.write(client, 10)
    world.run(2000)
    world.kill()
    future = world.ask(client, ADD) if asker == "client" else world.propose(world.others[0], ADD)
    world.until(future.done, 70)


@pytest.mark.slow_cases
def test_one_slow_response_does_not_delay_the_next_failover(core):
    world = Checked(core)
    client = world.client()
    world.write(client, 2)
    world.cut.add("~client")
    future = world.ask(client, ADD)
    world.run(100)
    world.cut.clear()
    world.result(future)
    world.run(1000)
    world.kill()
    world.until(world.ask(client, ADD).done, 70)


@pytest.mark.slow
def test_busy_client_soon_reaches_a_new_leader_that_had_restarted_as_a_follower(core):
    world = Checked(core)
    client = world.client()
    world.write(client, 10)
    for id in world.others:
        world.restart(id)
    world.write(client, 60, 100)
    world.write(client, 100)
    world.kill()
    world.until(world.ask(client, ADD).done, 70)


def test_telling_one_follower_that_the_leader_is_gone_is_enough_for_a_fast_election(core):
    world = Checked(core)
    world.kill()
    world.nodes[world.others[0]].report_gone(world.first)
    world.until(world.leader, 70)


@pytest.mark.slow
@pytest.mark.parametrize("quiesce_after_ms", [0, 200])
def test_check_peer_is_not_called_for_an_idle_or_responsive_leader(core, quiesce_after_ms):
    world = Checked(core, quiesce_after_ms=quiesce_after_ms)
    client = world.client()
    world.run(3000)
    world.write(client, 200)
    assert not world.checks
    world.run(1000)
    assert 0 < len(world.checks) <= 12
    world.checks.clear()
    world.write(client, 3, 1000)
    world.run(3000)
    assert not world.checks


def test_flood_of_slow_leader_complaints_causes_few_liveness_checks_and_no_election(core):
    world = Checked(core)
    term = world.raft(world.first).term
    for _ in range(200):
        for node in world.nodes.values():
            for note in (["late", GROUP], ["late", "unknown"], ["late", []], ["late"]):
                node.take_note("~client", note)
        world.run(1)
    assert 0 < len(world.checks) <= 2 * 10 and {world.raft(id).term for id in IDS} == {term}


@pytest.mark.slow
def test_late_response_does_not_shorten_the_election_timeout_with_leases(core):
    world = Checked(core, lease_ms=400)
    client = world.client()
    world.write(client, 100)
    world.kill()
    future = world.ask(client, ADD)
    world.run(490)
    assert not world.checks and world.leader() is None
    world.until(future.done, 100)
