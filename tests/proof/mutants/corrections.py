"""Mutants of an operator's corrections."""

from mutants.mutant import Mutant

_TESTS = "tests/classes/corrections/test_corrections.py::test_"

MUTANTS = (
    Mutant(
        "a correction of protocol 5 is replayed in place",
        "classes/corrections/execution.py",
        "correct",
        "if state.rules.corrects_in_place:",
        "if True:",
        tests=(
            "tests/classes/corrections/test_in_place.py::test_correction_under_protocol_5_replaces_the_attribute_and_breaks_sharing",
        ),
    ),
    Mutant(
        "a correction overwrites a change that its operator has not seen",
        "classes/corrections/execution.py",
        "correct",
        "if revision != revision_of(state):",
        "if False:",
        tests=(_TESTS + "correction_raises_object_changed_even_if_the_change_was_reverted",),
    ),
    Mutant(
        "a correction creates a keyed object",
        "classes/corrections/execution.py",
        "correct",
        "if not exists:",
        "if False:",
        tests=(_TESTS + "correction_of_a_missing_key_fails_and_creates_no_object",),
    ),
    Mutant(
        "a correction is executed beside members that refuse it",
        "classes/execution.py",
        "Executor._apply",
        " and state.rules.has_corrections:",
        ":",
        tests=(_TESTS + "correction_is_rejected_before_protocol_5",),
    ),
)
