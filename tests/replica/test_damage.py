"""Tests that a replica rebuilds its state machine's damaged files, without harming callers or other replicas."""

import zlib

import pytest

from raftplug import Settings, Snapshot
from raftplug.base.constants import NEVER
from raftplug.errors import RaftplugError, StateDamaged
from raftplug.replica.agreement.divergences import Divergence
from raftplug.replica.agreement.retraction import is_overruled
from raftplug.testing import VirtualCluster

cases = pytest.mark.parametrize


class Total:
    """A number in a simulated file.  `is_unreadable` fails every use, but `is_stale` fails only a file check."""

    def __init__(self):
        self.resets = -1
        self.can_reset = True
        self.noise = 0
        self.reset()

    def reset(self):
        if not self.can_reset:
            raise OSError(5, "Input/output error")
        self.resets += 1
        self.total = 0
        self.is_unreadable = self.is_stale = False
        return True

    def lose_a_write(self):
        self.total -= 100
        self.is_stale = True

    def query(self, _):
        if self.is_unreadable:
            raise StateDamaged("total.db: a bad checksum", self.reset)
        return self.total

    def apply_transition(self, amount):
        self.total = self.query(None) + amount + self.noise * (amount == 1)
        return self.total

    def digest(self):
        return zlib.crc32(b"%d" % self.total).to_bytes(4)

    def verify_state_files(self):
        yield 1 << 20
        if self.is_stale or self.is_unreadable:
            raise StateDamaged("total.db: an old page", self.reset)

    def create_snapshot(self, index, term):
        return Snapshot(index, term, self.total)

    def set_snapshot(self, snapshot):
        self.total = snapshot.data
        self.is_stale = False


class Group:
    def __init__(self, cluster, machines):
        self.cluster, self.client, self.machines = cluster, cluster.client, machines
        assert self.client.propose(1000) == 1000
        cluster.sleep(3)
        self.leader = cluster.leader()
        self.follower = min(cluster.nodes.keys() - {self.leader})

    def row(self, id):
        return self.cluster.nodes[id].status()

    def codes(self):
        return {problem["code"] for id in self.cluster.nodes for problem in self.row(id)["problem_details"]}

    def assert_whole(self, total, repaired):
        self.cluster.sleep(3)
        assert [machine.total for machine in self.machines.values()] == [total] * 3
        assert self.client.propose(0) == total
        for id in self.cluster.nodes:
            row = self.row(id)
            assert row["damage"]["findings"] == row["damage"]["repairs"] == (id == repaired)
            assert not [note for note in row["notes"] if "deterministic" in note]


@pytest.fixture(params=[False, True], ids=["granted", "strict"])
def group(request):
    machines = {}

    def factory(node_id):
        machines[node_id] = Total()
        return machines[node_id]

    with VirtualCluster(factory, Settings(strict_outcomes=request.param, digest_entries=1)) as cluster:
        yield Group(cluster, machines)


@pytest.mark.slow_cases
@cases("role", ["leader", "follower"])
def test_write_is_applied_exactly_once_even_if_one_replicas_state_files_are_unreadable(group, role):
    victim = getattr(group, role)
    group.machines[victim].is_unreadable = True
    assert group.client.propose(1) == 1001
    group.assert_whole(1001, repaired=victim)
    assert not group.codes() and group.cluster.leader() != victim


@pytest.mark.slow_cases
def test_repaired_replica_has_no_repair_timers_left(group):
    group.machines[group.follower].is_unreadable = True
    group.client.propose(1)
    group.assert_whole(1001, repaired=group.follower)
    (driver,) = group.cluster.nodes[group.follower]._runtime.loop.drivers.values()
    assert driver.failure.deadline() == driver.file_check.deadline() == NEVER


@pytest.mark.slow_cases
def test_read_is_answered_by_another_member_while_the_leaders_state_files_stay_unreadable(group):
    machine = group.machines[group.leader]
    machine.is_unreadable, machine.can_reset = True, False
    assert group.client.read(None) == 1000 and group.client.propose(1) == 1001
    assert "state_damaged" in group.codes()
    machine.can_reset = True
    group.assert_whole(1001, repaired=group.leader)


def test_a_backup_comes_from_the_next_leader_while_the_disk_keeps_failing(group, tmp_path):
    machine = group.machines[group.leader]
    machine.is_stale, machine.can_reset = True, False
    group.client.backup(tmp_path / "total.backup", timeout=30)
    assert group.row(group.leader)["role"] != "leader"
    assert "state_damaged" in group.codes() and (tmp_path / "total.backup").exists()


@pytest.mark.slow_cases
def test_local_read_waits_for_the_damaged_state_to_be_rebuilt(group):
    group.machines[group.leader].is_unreadable = True
    assert group.cluster.nodes[group.leader].read(lambda machine: machine.query(None)) == 1000


@pytest.mark.slow_cases
def test_healthy_majority_overrules_a_damaged_leaders_result_and_reports_answers_in_doubt(group):
    group.machines[group.leader].lose_a_write()
    entry = group.row(group.leader)["last"] + 1
    assert group.client.propose(1) == 901
    group.assert_whole(1001, repaired=group.leader)
    assert group.codes() == {"answers_in_doubt"}
    first, last = group.row(group.cluster.leader())["damage"]["entries_in_doubt"]
    assert first <= entry <= last
    for id in [*group.cluster.nodes]:
        group.cluster.kill(id)
        group.cluster.restart(id)
    group.assert_whole(1001, repaired=None)


@pytest.mark.slow_cases
def test_majority_restores_the_correct_state_even_if_the_damaged_leader_cannot_be_repaired(group):
    group.machines[group.leader].lose_a_write()
    group.machines[group.leader].can_reset = False
    group.client.propose(1)
    group.cluster.sleep(3)
    assert group.client.propose(0) == 1001


@pytest.mark.slow_cases
def test_rebuilt_replica_counts_toward_the_majority_that_overrules_its_earlier_wrong_result(group):
    group.cluster.kill(group.follower)
    group.machines[group.leader].lose_a_write()
    group.client.propose(1)
    group.cluster.sleep(3)
    assert group.client.propose(0) == 1001


@pytest.mark.slow_cases
@cases("restarts", [1, 2])
def test_damaged_leaders_wrong_result_is_overruled_even_if_it_restarts_before_its_repair(group, restarts):
    group.cluster.kill(group.follower)
    group.machines[group.leader].lose_a_write()
    group.machines[group.leader].can_reset = False
    assert group.client.propose(1) == 901
    group.cluster.wait_until(lambda: group.row(group.leader)["damage"]["findings"])
    for _ in range(restarts):
        group.cluster.sleep(0.01)
        group.cluster.kill(group.leader)
        group.cluster.restart(group.leader)
    group.cluster.sleep(5)
    assert group.client.propose(0) == 1001
    group.cluster.restart(group.follower)
    group.assert_whole(1001, repaired=group.leader)


@pytest.mark.slow_cases
def test_diverged_follower_finds_its_file_damage_instead_of_reporting_nondeterminism(group):
    group.machines[group.follower].lose_a_write()
    assert group.client.propose(1) == 1001
    group.assert_whole(1001, repaired=group.follower)


@pytest.mark.slow_cases
def test_followers_adopt_an_undamaged_leaders_result_even_if_they_all_computed_another(group):
    group.machines[group.leader].noise = 7
    assert group.client.propose(1) == 1008
    group.cluster.sleep(5)
    assert [machine.total for machine in group.machines.values()] == [1008] * 3
    assert "answers_in_doubt" not in group.codes()


@pytest.mark.slow
def test_replicas_that_contradict_each_other_cannot_overrule_a_damaged_leaders_result(group):
    for noise, machine in enumerate(group.machines.values()):
        machine.noise = noise
    group.machines[group.leader].lose_a_write()
    group.client.propose(1)
    group.cluster.wait_until(lambda: "code_needed" in group.codes())
    with pytest.raises(RaftplugError):
        group.client.propose(0, timeout=5)


@pytest.mark.slow_cases
def test_damaged_state_is_not_saved_in_a_snapshot(group):
    group.machines[group.leader].lose_a_write()
    group.client.snapshot()
    group.assert_whole(1000, repaired=group.leader)
    group.cluster.kill(group.leader)
    group.cluster.restart(group.leader)
    group.assert_whole(1000, repaired=None)


@pytest.mark.slow
def test_recurring_damage_is_repaired_with_backoff(group):
    machine = group.machines[group.follower]

    def fail(_):
        raise StateDamaged("total.db: a bad sector", machine.reset)

    machine.query = fail
    group.client.propose(1)
    group.cluster.sleep(30)
    assert 3 <= machine.resets <= 10 and group.client.propose(1) == 1002


@cases(
    ("index", "is_edit", "count", "overruled"),
    [(5, False, 2, True), (6, False, 2, False), (5, True, 2, False), (5, False, 1, False)],
)
def test_agreed_outcome_is_overruled_only_if_withdrawn_and_disputed_by_a_majority_with_the_same_code(
    index, is_edit, count, overruled
):
    divergences = [Divergence(id, index, bytes(12), b"", "", is_edit) for id in range(count)]
    assert is_overruled(divergences, voters=3, retracted=5) == overruled
