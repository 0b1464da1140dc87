"""A mutant for each rule of docs/internals/agreement.md."""

from mutants.mutant import Mutant

VERIFIER, SEALER = "replica/agreement/verifier.py", "replica/agreement/sealer.py"
REPORTS = "replica/agreement/reports.py"
TESTS = (
    "tests/replica/agreement/test_agreement.py::test_last_leader_with_old_code_yields_to_the_majority_even_if_a_member_is_down",
    "tests/replica/agreement/test_agreement.py::test_leader_whose_code_is_in_the_minority_leaves_pending_entries_to_the_majoritys_code",
    "tests/replica/agreement/test_agreement.py::test_stale_reads_on_a_follower_with_edited_code_never_return_its_own_differing_results",
)

MUTANTS = tuple(
    Mutant(*fields, deployments=scenario)
    for *fields, scenario in (
        ("match: a seal is believed", VERIFIER, "Verifier._matches", "if differs or other_digest or", "if", "clean"),
        ("match: the order is ignored", VERIFIER, "Verifier._matches", "STABLE not in authors", "False", "clean"),
        ("match: the digest is ignored", VERIFIER, "Verifier._matches", "differs or other_digest", "differs", "clean"),
        (
            "hold: results do not wait",
            "replica/execution.py",
            "Execution._answer",
            "if not applier.is_sealed:",
            "self._deliver(*self._held.pop())\n            if False:",
            "any",
        ),
        (
            "follow: reads do not wait",
            "base/statuses.py",
            "",
            "VERIFYING: _ALL ^ May.ANSWER ^ May.SAVE,\n    Status.UNSEALED: _ALL ^ May.ANSWER",
            "VERIFYING: _ALL ^ May.SAVE,\n    Status.UNSEALED: _ALL",
            "any",
        ),
        (
            "reserve: a leader executes anything",
            VERIFIER,
            "Verifier._limit",
            "if trail.is_granted:",
            "if trail.is_granted or self._raft.role == LEADER:",
            "any",
        ),
        (
            "guard: the grant stays",
            SEALER,
            "Sealer._may_answer_before_seal",
            "report.code != own_code or ",
            "",
            "paced",
        ),
        (
            "guard: strict code has a grant",
            VERIFIER,
            "Verifier.refuses_grants",
            "self.is_strict() or ",
            "",
            "random-strict",
        ),
        ("release: never", SEALER, "Sealer._release", "if None in shown:", "if True:", "harmless"),
        (
            "release: without a seal",
            SEALER,
            "Sealer._release",
            "self._append(Act.SEAL, furthest, grant.code)",
            "pass",
            "any",
        ),
        ("complete: any record counts", VERIFIER, "Verifier.shown", "if not record.is_complete:", "if False:", "any"),
        (
            "save: no unsealed state at a stop",
            "base/statuses.py",
            "permissions_of",
            "Status.STOPPING in statuses",
            "False",
            "clean",
        ),
        (
            "keep: nothing before other code's entries",
            VERIFIER,
            "Verifier._save_before_other_code",
            "next_author.id != self.code.id",
            "False",
            "any",
        ),
        ("copy: never", "replica/agreement/resync.py", "Resync._fetch", "if not fields:", "if True:", "clean"),
        (
            "yield: never",
            SEALER,
            "Sealer._other_majority",
            "return _Majority(code, saw_nondeterminism)",
            "return None",
            "paced",
        ),
    )
)
MUTANTS += tuple(
    Mutant(*fields, tests=TESTS)
    for fields in (
        ("reserve: any code has the grant", VERIFIER, "Verifier.has_grant", " or grant.code.id != self.code.id", ""),
        ("yield: an absent voter does not count", SEALER, "Sealer._other_majority", "away.count(code)", "0"),
        (
            "yield: a session is opened meanwhile",
            "replica/leader/leadership.py",
            "Leadership.require_proposals",
            "not self.takes_proposals()",
            "self._raft.role != LEADER",
        ),
        ("yield: codes are not passed on", REPORTS, "Reports._send", "self._plain_codes()", "[]"),
    )
)
MUTANTS += (
    Mutant(
        "batch: a seal for each job",
        SEALER,
        "Sealer._extends_batch",
        "change <= self._batch_last",
        "False",
        tests=(
            "tests/replica/agreement/test_sealer.py::test_leader_logs_a_batchs_checksums_after_its_original_entries_or_after_one_heartbeat",
        ),
    ),
    Mutant(
        "hold: results of a replaced state are shown",
        "replica/execution.py",
        "Execution._end_load",
        "self._held = []",
        "pass",
        tests=(
            "tests/replica/agreement/test_agreement.py::test_write_ends_as_outcome_unknown_if_the_leaders_state_is_replaced_before_its_result_is_agreed",
        ),
    ),
)
