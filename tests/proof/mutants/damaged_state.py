"""A replica whose state machine has a damaged file."""

from mutants.mutant import Mutant

TESTS = "tests/replica/test_damage.py::test_"
RULES = "tests/replica/test_damage_rules.py::test_"
PARTS = "tests/replica/agreement/test_retraction.py::test_"
REPAIR = "tests/replica/test_harmless_repair.py::test_"
ROWS = "tests/classes/keyed/test_row_guards.py::test_"
KEPT = "tests/proof/test_bad_disks.py::test_corrupt_state_files_are_kept_until_the_repair_succeeds"
OVERRULES = (TESTS + "healthy_majority_overrules_a_damaged_leaders_result_and_reports_answers_in_doubt",)
CONDITIONS = (TESTS + "agreed_outcome_is_overruled_only_if_withdrawn_and_disputed_by_a_majority_with_the_same_code",)
RETRACTION = "replica/agreement/retraction.py"

MUTANTS = (
    Mutant(
        "damaged state becomes a snapshot",
        "replica/apply/machine_snapshots.py",
        "MachineSnapshots.capture",
        "chain(pauses, parts)",
        "parts",
        tests=(TESTS + "damaged_state_is_not_saved_in_a_snapshot",),
    ),
    Mutant(
        "seal of a damaged state stands",
        "replica/agreement/sealer.py",
        "Sealer._attend_to_executed_entries",
        "self._is_seal_overruled(now)",
        "False",
        tests=OVERRULES,
    ),
    Mutant(
        "a minority overrules a seal",
        RETRACTION,
        "is_overruled",
        "2 * len(explained) > voters",
        "bool(explained)",
        tests=CONDITIONS,
    ),
    Mutant(
        "edited code overrules a seal", RETRACTION, "is_explained", "not divergence.is_edit and ", "", tests=CONDITIONS
    ),
    Mutant("an intact state's seal is overruled", RETRACTION, "is_explained", " <= retracted", "", tests=CONDITIONS),
    Mutant(
        "replicas that disagree overrule a seal",
        RETRACTION,
        "is_overruled",
        " and is_unanimous",
        "",
        tests=(RULES + "majority_overrules_a_damaged_members_outcome_unless_two_of_them_contradict_each_other",),
    ),
    Mutant(
        "retraction waits for the disk",
        "replica/failure.py",
        "Failure.turn",
        "self._reports.ask(self._reports.others())",
        "pass",
        tests=(TESTS + "majority_restores_the_correct_state_even_if_the_damaged_leader_cannot_be_repaired",),
    ),
    Mutant(
        "rebuilt voters overrule a seal",
        "replica/agreement/sealer.py",
        "Sealer._is_seal_overruled",
        "not has_healthy_voter",
        "False",
        tests=(PARTS + "overruling_agreed_outcomes_requires_a_voter_that_has_not_reported_file_damage",),
    ),
    Mutant(
        "a reproduced seal is overruled",
        "replica/agreement/sealer.py",
        "Sealer._is_seal_overruled",
        "report.proven >= own.index",
        "False",
        tests=(PARTS + "agreed_outcomes_are_not_overruled_if_a_healthy_member_has_reproduced_them",),
    ),
    Mutant(
        "a replay overrules an unsealed answer",
        "replica/agreement/verifier.py",
        "Verifier.differ_from_record",
        "elif awaits_seal",
        "elif False",
        tests=(PARTS + "state_is_unverified_if_its_replay_differs_from_an_unconfirmed_outcome_from_damaged_files",),
    ),
    Mutant(
        "a replay overrules an answer without a digest",
        "replica/agreement/verifier.py",
        "Verifier.differ_from_record",
        " or contradicts_seal",
        "",
        tests=(PARTS + "rebuilt_replica_is_diverged_if_its_replay_differs_from_its_record_and_the_agreed_checksums",),
    ),
    Mutant(
        "a rebuilt leader seals its own replay",
        "replica/agreement/verifier.py",
        "Verifier._verify",
        "entry > seals.waived",
        "False",
        tests=(PARTS + "rebuilt_leader_is_diverged_if_its_replay_differs_from_its_earlier_answers",),
    ),
    Mutant(
        "a reset deletes the last copy",
        "replica/failure.py",
        "Failure._try_reset",
        "self._context.damage.files.keep()",
        "pass",
        tests=(KEPT,),
    ),
    Mutant(
        "damaged files stay for ever",
        "replica/failure.py",
        "Failure.watch_rebuild",
        "self._remove_damaged_files()",
        "pass",
        tests=(KEPT,),
    ),
    Mutant(
        "damaged rows are deleted at once",
        "classes/store/row_file.py",
        "RowFile.fail",
        "self._set_aside()",
        "self._delete_files()",
        tests=(ROWS + "first_damaged_copy_is_kept_if_the_rebuilt_file_is_corrupted_too",),
    ),
    Mutant(
        "a lock is damage",
        "classes/store/row_file.py",
        "RowFile.saved",
        "self._is_denied(error)",
        "False",
        tests=(ROWS + "startup_keeps_a_file_that_is_locked_or_inaccessible",),
    ),
    Mutant(
        "an erasure overlooks a damaged file",
        "replica/snapshots/erasure.py",
        "Erasure.advance",
        "self._damage.files.exist()",
        "False",
        tests=(REPAIR + "an_erasure_is_not_confirmed_while_a_damaged_file_is_kept",),
    ),
    Mutant(
        "a mistaken check rebuilds for ever",
        "replica/snapshots/compaction.py",
        "Compaction.doubts_finding",
        "self._snapshot_at_finding == self._raft.snapshot_index",
        "False",
        tests=(REPAIR + "damage_that_recurs_right_after_a_repair_is_reported_as_snapshot_failed",),
    ),
    Mutant(
        "new damage passes for a mistaken check",
        "replica/file_check.py",
        "FileCheck._end_step",
        "self.on_intact()",
        "pass",
        tests=(REPAIR + "new_damage_after_a_repair_is_repaired_too",),
    ),
)
