"""A slow disk is reported, and its node transfers leadership if a quorum is clearly faster."""

import itertools

import pytest

from raftplug.base.settings import Settings
from raftplug.transport.memory import MemoryCluster
from support.cores import other_core_is_slow
from support.world import IDS, World

pytestmark = other_core_is_slow
STEP_MS = 10


class Metered(MemoryCluster):
    is_metered = True


class Disks(World):
    """Nodes whose commits take time, and that rest when they are idle.

    Attributes:
        sync_ms: by node, a function that returns the duration of its next commit.
        paused: the nodes that get no turns.
    """

    def __init__(self, core, **options):
        self.sync_ms = {}
        self.paused = set()
        self.commits = 0
        self._under_way = {}
        self._began = []
        super().__init__(core, **options)
        self.old = self.elect()
        self.others = [id for id in IDS if id != self.old]
        self.write_for(1)
        self.term = self.raft(self.old).term

    def boot(self, id, **options):
        def commit(job, done):
            self.commits += 1
            self._under_way[id] = self.now, self.now + 1000 * self.sync_ms.get(id, int)(), job, done

        def clock():
            return self._began.pop() if self._began else self.now  # A job runs at its end, but began earlier.

        self._under_way.pop(id, None)
        super().boot(id, commit=commit, clock=clock, cluster=Metered(self.hub, id, self.uuid), **options)

    def run(self, milliseconds):
        for _ in range(0, milliseconds, STEP_MS):
            self.now += 1000 * STEP_MS
            for id, node in self.nodes.items():
                if id not in self.paused:
                    self._end_commit(id)
                    node.turn()

    def _end_commit(self, id):
        if id in self._under_way and self._under_way[id][1] <= self.now:
            began, _, job, done = self._under_way.pop(id)
            self._began.append(began)
            job()
            done(None)

    def slow_down(self, ids, *milliseconds):
        for id in ids:
            self.sync_ms[id] = itertools.cycle(milliseconds).__next__

    def write_for(self, seconds, tag=None):
        """Propose five writes a second; return their futures."""
        futures = []
        for _ in range(5 * seconds):
            futures.append(self.propose(self.leader() or self.old, {"add": 1, "tag": tag}))
            self.run(200)
        return futures

    def reported(self):
        rows = {id: self.driver(id).status() for id in IDS}
        return {id for id, row in rows.items() if "disk_slow" in [each["code"] for each in row["problem_details"]]}

    def elections(self):
        return max(self.raft(id).term for id in IDS) - self.term


@pytest.mark.slow_cases
@pytest.mark.parametrize("sync_ms", [(1500,), (200,), (3000,), (1500, 0)], ids=str)
def test_leader_reports_its_slow_disk_and_transfers_leadership_without_failing_a_write(core, sync_ms):
    world = Disks(core)
    world.slow_down([world.old], *sync_ms)
    futures = world.write_for(18)
    assert world.reported() == {world.old}
    assert world.leader() in world.others
    assert world.elections() == 1
    assert all(future.done() for future in world.write_for(1))
    results = [world.result(future) for future in futures]
    assert len(set(results)) == len(futures)


@pytest.mark.slow
@pytest.mark.parametrize("others_ms", [150, 300])
def test_leader_with_a_very_slow_disk_transfers_leadership_to_a_node_with_a_less_slow_disk(core, others_ms, caplog):
    world = Disks(core)
    world.slow_down([world.old], 1500)
    world.slow_down(world.others, others_ms)
    world.write_for(12)
    assert world.leader() in world.others
    elections = world.elections()  # An election needs two syncs, so on these disks it may take a second term.
    world.write_for(10)
    assert world.elections() == elections
    assert caplog.text.count("is slow: transferring leadership to") == 1


@pytest.mark.slow
def test_idle_cluster_detects_a_slow_disk_and_its_recovery_and_then_stops_probing(core):
    world = Disks(core)
    world.run(5000)
    world.slow_down([world.old], 1500)
    world.propose(world.old, {"add": 1})
    world.run(15_000)
    assert world.reported() == {world.old}
    assert world.leader() in world.others
    world.slow_down([world.old], 0)
    world.run(12_000)
    assert not world.reported()
    world.run(4000)
    commits = world.commits
    world.run(6000)
    assert world.commits == commits
    assert all(node.inspect().resting for node in world.nodes.values())
    assert world.elections() == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "sync_ms",
    [(0, 1500, 0), (1500, 1500, 0), (1500, 1500, 1500), (600, 300, 300)],
    ids=["follower", "two", "all", "a little slower"],
)
def test_slow_disks_cause_no_election_unless_a_quorum_is_clearly_faster_than_the_leader(core, sync_ms):
    world = Disks(core)
    disks = dict(zip([world.old, *world.others], sync_ms, strict=True))
    for id, milliseconds in disks.items():
        world.slow_down([id], milliseconds)
    world.write_for(12)
    assert world.reported() == {id for id in IDS if disks[id]}
    world.slow_down(IDS, 0)
    world.write_for(8)
    assert not world.reported()
    assert world.elections() == 0


def test_outdated_disk_measurement_of_an_idle_peer_causes_no_leadership_transfer(core):
    world = Disks(core)
    world.run(3000)
    world.slow_down(IDS, 1500)
    world.nodes[world.old].take_note(world.others[0], ["ask_disk_speed"])  # Only this node probes its disk.
    world.run(22_000)
    assert world.reported() == set(IDS)
    assert world.elections() == 0


def test_a_few_slow_syncs_are_not_reported(core):
    world = Disks(core)
    world.sync_ms[world.old] = itertools.chain([2000, 2000], itertools.repeat(0)).__next__
    for _ in range(8):
        world.write_for(1)
        assert not world.reported()
    assert world.elections() == 0


@pytest.mark.slow
def test_large_commits_may_take_longer_without_a_disk_slow_report(core):
    world = Disks(core)
    world.slow_down([world.old], 130)
    for _ in range(7):
        world.propose(world.old, {"add": 1, "padding": bytes(900_000)})
        world.run(100)
        world.propose(world.old, {"add": 1, "padding": bytes(900_000)})
        world.run(900)
    assert not world.reported()
    assert world.elections() == 0


@pytest.mark.slow
def test_pauses_of_a_busy_host_are_not_reported_as_a_slow_disk(core):
    world = Disks(core)
    for _ in range(20):
        world.propose(world.old, {"add": 1})
        world.run(STEP_MS)
        world.paused = {world.old}
        world.run(300)
        world.paused = set()
        world.run(STEP_MS)
    assert not world.reported()
    assert world.elections() == 0


@pytest.mark.slow
def test_leader_with_a_slow_disk_keeps_leading_if_a_peers_disk_speed_is_unknown(core):
    world = Disks(core)
    node = world.nodes[world.others[0]]
    node.releases.on_note = lambda source, note: "disk_speed" in note[0] or node.take_note(source, note)
    world.slow_down([world.old], 1500)
    world.write_for(12)
    assert world.reported() == {world.old}
    assert world.elections() == 0


@pytest.mark.slow
@pytest.mark.parametrize("reluctant", [0, 1])
def test_leader_with_a_slow_disk_prefers_a_successor_without_lead_reluctance(core, reluctant):
    world = Disks(core)
    world.restart(world.others[reluctant], settings=Settings(lead_reluctance=1))
    world.slow_down([world.old], 200)
    world.write_for(8)
    assert world.leader() == world.others[1 - reluctant]


@pytest.mark.slow
def test_repeated_transfers_to_a_node_with_a_slow_disk_cause_few_elections(core):
    world = Disks(core)
    world.slow_down([world.old], 150)
    for _ in range(25):
        world.write_for(1)
        if (leader := world.leader()) in world.others:
            world.nodes[leader].call(world.driver(leader), world.raft(leader).transfer, world.old)
    assert 4 <= world.elections() <= 8


@pytest.mark.slow
def test_balancing_gives_no_group_to_a_node_with_a_slow_disk(core):
    world = Disks(core, groups=[f"g{number}" for number in range(12)])
    world.slow_down(["n1"], 200)
    world.write_for(10)
    assert "n1" not in map(world.leader, world.names)
    terms = [world.raft("n2", group).term for group in world.names]
    world.restart("n1")  # It forgets which groups it has handed over, and that its disk is slow.
    world.run(8000)
    assert [world.raft("n2", group).term for group in world.names] == terms
