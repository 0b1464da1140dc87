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
        tests=("tests/classes/corrections/test_in_place.py::test_an_entry_of_protocol_5_still_replaces_the_attribute",),
    ),
    Mutant(
        "a correction overwrites a change that its operator has not seen",
        "classes/corrections/execution.py",
        "correct",
        "if revision != revision_of(state):",
        "if False:",
        tests=(_TESTS + "a_correction_fails_if_the_object_has_changed_even_back",),
    ),
    Mutant(
        "a correction creates a keyed object",
        "classes/corrections/execution.py",
        "correct",
        "if not machine.has_object():",
        "if False:",
        tests=(_TESTS + "a_correction_creates_no_object",),
    ),
    Mutant(
        "a correction is executed beside members that refuse it",
        "classes/execution.py",
        "Executor._apply",
        " and state.rules.has_corrections:",
        ":",
        tests=(_TESTS + "before_protocol_5_a_correction_is_an_unknown_request",),
    ),
)
