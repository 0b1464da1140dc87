"""When a node has its transport check on a leader, and how soon a request then reaches the successor."""

import pytest

from raftplug._base.settings import Settings
from support.world import GROUP, IDS, World

ADD = {"add": 1}


class Checked(World):
    """Its transports report a dead node only when they are asked."""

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
def test_a_client_of_any_age_and_pace_soon_reaches_the_successor(core, count, pause_ms, within_ms):
    world = Checked(core)
    client = world.client()
    world.write(client, count, pause_ms)
    world.kill()
    future = world.ask(client, ADD)
    world.until(future.done, within_ms)
    assert future.result(0) == count + 1


@pytest.mark.slow_cases
@pytest.mark.parametrize("asker", ["client", "follower"])
def test_a_waiting_request_reveals_the_end_of_an_idle_leader(core, asker):
    world = Checked(core)
    client = world.client()
    world.write(client, 10)
    world.run(2000)
    world.kill()
    future = world.ask(client, ADD) if asker == "client" else world.propose(world.others[0], ADD)
    world.until(future.done, 70)


@pytest.mark.slow_cases
def test_one_slow_answer_does_not_delay_the_next_failover(core):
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
def test_a_follower_that_has_restarted_tells_a_busy_client_that_it_leads(core):
    world = Checked(core)
    client = world.client()
    world.write(client, 10)
    for id in world.others:
        world.restart(id)
    world.write(client, 60, 100)
    world.write(client, 100)
    world.kill()
    world.until(world.ask(client, ADD).done, 70)


def test_a_report_to_one_follower_has_the_others_check(core):
    world = Checked(core)
    world.kill()
    world.nodes[world.others[0]].report_gone(world.first)
    world.until(world.leader, 70)


@pytest.mark.slow
@pytest.mark.parametrize("quiesce_after_ms", [0, 200])
def test_a_leader_that_is_idle_or_answers_is_not_checked(core, quiesce_after_ms):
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


def test_a_flood_of_notes_causes_few_checks_and_no_election(core):
    world = Checked(core)
    term = world.raft(world.first).term
    for _ in range(200):
        for node in world.nodes.values():
            for note in (["late", GROUP], ["late", "unknown"], ["late", []], ["late"]):
                node.take_note("~client", note)
        world.run(1)
    assert 0 < len(world.checks) <= 2 * 10 and {world.raft(id).term for id in IDS} == {term}


@pytest.mark.slow
def test_with_leases_lateness_shortens_no_wait(core):
    world = Checked(core, lease_ms=400)
    client = world.client()
    world.write(client, 100)
    world.kill()
    future = world.ask(client, ADD)
    world.run(490)
    assert not world.checks and world.leader() is None
    world.until(future.done, 100)
