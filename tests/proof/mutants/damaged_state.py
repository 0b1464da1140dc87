"""A replica whose state machine has a damaged file."""

from mutants.mutant import Mutant

TESTS = "tests/replica/test_damage.py::test_"
RULES = "tests/replica/test_damage_rules.py::test_"
OVERRULES = (TESTS + "the_healthy_majority_overrules_a_damaged_leaders_seal_and_reports_the_entry",)
CONDITIONS = (TESTS + "only_a_majority_with_equal_code_overrules_only_retracted_outcomes",)
RETRACTION = "replica/agreement/retraction.py"

MUTANTS = (
    Mutant(
        "damaged state becomes a snapshot",
        "replica/apply/machine_snapshots.py",
        "MachineSnapshots.capture",
        "chain(pauses, parts)",
        "parts",
        tests=(TESTS + "a_damaged_state_becomes_no_snapshot",),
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
        tests=(RULES + "a_majority_overrules_a_seal_unless_two_of_it_are_known_to_differ",),
    ),
    Mutant(
        "retraction waits for the disk",
        "replica/failure.py",
        "Failure.turn",
        "self._reports.ask(self._reports.others())",
        "pass",
        tests=(TESTS + "the_majority_does_not_wait_for_a_disk_that_keeps_failing",),
    ),
)
