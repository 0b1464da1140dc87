"""A replica whose state machine has failed."""

from mutants.mutant import Mutant

TESTS = "tests/node/test_group_failure.py::test_"
LEADER = (TESTS + "failed_leader_replica_transfers_leadership_quickly_and_other_groups_continue",)
SILENT = (TESTS + "a_failed_replica_neither_votes_nor_campaigns",)

MUTANTS = (
    Mutant(
        "failed leader does not hand over",
        "replica/failure.py",
        "Failure._halt",
        "raft.transfer(None)",
        "pass",
        tests=LEADER,
    ),
    Mutant(
        "failed replica campaigns",
        "replica/driver.py",
        "Driver._tick_halted",
        "self.raft.draw_election_timer()",
        "pass",
        tests=SILENT,
    ),
    Mutant(
        "failed replica takes messages",
        "replica/driver.py",
        "Driver._receive",
        "not self.replica_status.may_vote and",
        "False and",
        tests=SILENT,
    ),
    Mutant(
        "half-changed state is served",
        "base/statuses.py",
        "",
        "Status.FAILED: May(0)",
        "Status.FAILED: May.ANSWER",
        tests=LEADER,
    ),
    Mutant(
        "restart forgets what a failed job has shown",
        "replica/apply/replay.py",
        "Replay.expose",
        "self.record.is_complete = False",
        "pass",
        tests=(TESTS + "stale_read_returns_no_older_state_after_a_restart_of_a_replica_that_ran_out_of_space",),
    ),
    Mutant(
        "node outlives its last working group",
        "node/loop.py",
        "NodeLoop.survives",
        " and not driver.replica_status.has(Status.FAILED)",
        "",
        tests=(TESTS + "node_stops_when_its_last_working_group_fails",),
    ),
    Mutant(
        "a folder as a time zone stops the replica",
        "machine/failures.py",
        "_oserror_of_bad_time",
        "if _unloadable_zone(error) is not None:",
        "if False:",
        tests=(
            "tests/classes/test_bad_times.py::test_folder_as_a_zone_in_a_timer_fails_only_that_timer_and_stores_no_local_path",
        ),
    ),
    Mutant(
        "a folder as a time zone fails differently on each host",
        "machine/failures.py",
        "portable",
        "if key is None:",
        "if True:",
        tests=(
            "tests/classes/test_bad_times.py::test_folder_or_overlong_zone_name_gives_the_same_error_with_and_without_tzdata",
        ),
    ),
)
