"""Mutants of executing entries before their commit: see "Running ahead" in docs/internals/agreement.md."""

from mutants.mutant import Mutant

VERIFIER, ROUTINE = "replica/agreement/verifier.py", "replica/agreement/routine.py"
EXECUTION, FAILURE = "replica/execution.py", "replica/failure.py"


def _tests(*names: str) -> tuple[str, ...]:
    return tuple(f"tests/replica/agreement/test_ahead.py::test_{name}" for name in names)


MUTANTS = (
    Mutant(
        "ahead: an uncommitted state is readable",
        ROUTINE,
        "Routine.update",
        "is_unproven and self._position == 0",
        "False",
        deployments="ahead",
    ),
    Mutant(
        "ahead: the state of a job that has filled the disk is readable",
        FAILURE,
        "Failure.stop",
        "if self._verifier.routine.is_ahead():",
        "if False:",
        tests=_tests("write_that_fills_the_disk_before_its_commit_is_not_read"),
    ),
    Mutant(
        "ahead: an uncommitted state is saved",
        "replica/snapshots/compaction.py",
        "Compaction.may_save",
        " or self._applier.applied > self._raft.applicable()",
        "",
        tests=_tests("uncommitted_state_is_not_saved_on_request"),
    ),
    Mutant(
        "ahead: an overwritten entry goes unnoticed",
        ROUTINE,
        "Routine.is_overwritten",
        "return self.is_ahead() and",
        "return False and",
        deployments="ahead",
    ),
    Mutant(
        "ahead: an entry counts as committed whatever its term",
        ROUTINE,
        "Routine.is_ahead",
        " and self._raft.log._term_at(self._ahead) == self._ahead_term",
        "",
        tests=_tests("job_that_outlasts_an_election_does_not_match_the_seal_of_an_equal_call"),
    ),
    Mutant(
        "ahead: a late job matches the successor's seal",
        ROUTINE,
        "Routine._match",
        "if self.is_overwritten():",
        "if False:",
        tests=_tests("job_that_outlasts_an_election_does_not_match_the_seal_of_an_equal_call"),
    ),
    Mutant(
        "ahead: a late job's abort is logged",
        "replica/classes/abort_log.py",
        "AbortLog.append_found",
        " and raft.term == term",
        "",
        tests=_tests("abort_from_a_job_of_an_earlier_term_is_not_logged"),
    ),
    Mutant(
        "ahead: any entry runs before its commit",
        ROUTINE,
        "Routine.reach",
        'may_change(log.kind_at(index + 1), b"")',
        "log.kind_at(index + 1) != SEAL",
        tests=_tests("opening_a_session_waits_for_its_commit"),
    ),
    Mutant(
        "ahead: a second batch runs before the first is committed",
        ROUTINE,
        "Routine._seal",
        "trail.limit = trail.last",
        "trail.limit = NEVER",
        tests=_tests("one_batch_runs_ahead_at_a_time"),
    ),
    Mutant(
        "ahead: the sealer seals uncommitted entries",
        "replica/agreement/sealer.py",
        "Sealer._attend_to_executed_entries",
        " or verifier.routine.is_ahead()",
        "",
        tests=_tests("only_the_routine_seals_uncommitted_entries"),
    ),
    Mutant(
        "ahead: a voter's consent is not needed",
        "replica/agreement/reports.py",
        "Reports.not_allowing_ahead",
        " if report.allows_ahead",
        "",
        tests=_tests("leader_does_not_run_ahead_while_a_voter_is_shut_down"),
    ),
    Mutant(
        "ahead: a voter leaves with a seal of uncommitted entries",
        VERIFIER,
        "Verifier.is_settled",
        " or self.sealed_by(self._raft.log.last_index) > self._raft.commit",
        "",
        tests=_tests("voter_that_shuts_down_waits_for_the_commit_of_its_sealed_entries"),
    ),
    Mutant(
        "ahead: a leader that shuts down reloads",
        VERIFIER,
        "Verifier.is_settled",
        "self.routine.is_ahead() or self.sealed_by(self._raft.log.last_index) > self._raft.commit",
        "False",
        tests=_tests("transfer_and_graceful_shutdown_under_load_need_no_reload"),
    ),
    Mutant(
        "ahead: an isolated leader answers no stale read",
        FAILURE,
        "Failure.watch_ahead",
        " or (self._reads.ready and is_overdue and raft.role != LEADER)",
        "",
        tests=_tests("stale_read_at_an_isolated_leader_is_answered_without_its_uncommitted_write"),
    ),
    Mutant(
        "ahead: an isolated leader cannot save its state",
        FAILURE,
        "Failure.watch_ahead",
        "self._execution.drains or ",
        "",
        tests=_tests("isolated_leader_saves_its_state_without_its_uncommitted_write"),
    ),
    Mutant(
        "ahead: uncommitted entries count as applied",
        EXECUTION,
        "Execution.reached",
        "self._routine.is_ahead()",
        "False",
        deployments="ahead",
    ),
    Mutant(
        "ahead: a StateMachine gets uncommitted entries",
        VERIFIER,
        "Verifier.allows_ahead",
        "self._applier.abilities.tracks and ",
        "",
        tests=_tests("state_machine_gets_only_committed_entries"),
    ),
    Mutant(
        "ahead: a listener does not hold it back",
        EXECUTION,
        "Execution.runs_ahead",
        " and not self._states.are_wanted()",
        "",
        tests=_tests("listener_hears_of_the_commit_before_a_call_is_executed"),
    ),
)
