"""Bugs in the detection of a slow disk, and in the handover that follows it."""

from mutants.mutant import Mutant

SPEED = "node/disk_speed.py"
LEADER = "node/peers/slow_leader.py"


def _mutant(name: str, module: str, function: str, old: str, new: str, test: str) -> Mutant:
    return Mutant(name, module, function, old, new, tests=(f"tests/node/peers/test_slow_disk.py::test_{test}",))


_HANDS_OVER = "leader_reports_its_slow_disk_and_transfers_leadership_without_failing_a_write"
_NO_ELECTION = "slow_disks_cause_no_election_unless_a_quorum_is_clearly_faster_than_the_leader"
_IDLE = "idle_cluster_detects_a_slow_disk_and_its_recovery_and_then_stops_probing"

MUTANTS = (
    _mutant(
        "one slow period makes a disk slow",
        SPEED,
        "DiskSpeed._end_period",
        "slow_periods == _PERIODS",
        "slow_periods",
        "a_few_slow_syncs_are_not_reported",
    ),
    _mutant(
        "a large commit makes a disk slow",
        SPEED,
        "DiskSpeed._end_period",
        " + self._commit.slow_bytes // _BYTES_PER_US",
        "",
        "large_commits_may_take_longer_without_a_disk_slow_report",
    ),
    _mutant(
        "a busy host makes a disk slow",
        SPEED,
        "DiskSpeed.tick",
        "not is_punctual",
        "False",
        "pauses_of_a_busy_host_are_not_reported_as_a_slow_disk",
    ),
    _mutant("an idle disk is never probed", SPEED, "DiskSpeed.tick", "self._needs_probe(now)", "False", _IDLE),
    _mutant("a healthy disk is probed", SPEED, "DiskSpeed.tick", "self._needs_probe(now)", "True", _IDLE),
    _mutant(
        "a peer answers with an old speed of its disk",
        SPEED,
        "DiskSpeed.worst_us",
        " or now > self._period_began + 2 * self.period_us",
        "",
        "outdated_disk_measurement_of_an_idle_peer_causes_no_leadership_transfer",
    ),
    _mutant(
        "a slow leader hands over to a disk that is a little faster",
        LEADER,
        "SlowLeader.tick",
        "_CLEARLY * ",
        "",
        _NO_ELECTION,
    ),
    _mutant(
        "a slow leader hands over without a fast quorum",
        LEADER,
        "SlowLeader._begin_transfer",
        "has_quorum(up_to_date)",
        "has_quorum({raft.id, *up_to_date})",
        _NO_ELECTION,
    ),
    _mutant(
        "a slow leader's transfer waits for its disk",
        LEADER,
        "SlowLeader._complete_transfers",
        "raft.progress[successor].match ==",
        "raft.stable ==",
        _HANDS_OVER,
    ),
    _mutant(
        "a slow leader hands over again without a pause",
        LEADER,
        "SlowLeader._begin_transfer",
        "now < attempts.next_at",
        "False",
        "repeated_transfers_to_a_node_with_a_slow_disk_cause_few_elections",
    ),
    _mutant(
        "a node with a slow disk asks for groups",
        "node/loop.py",
        "NodeLoop.check_peers",
        "self._disk_speed.may_be_slow()",
        "False",
        "balancing_gives_no_group_to_a_node_with_a_slow_disk",
    ),
)
