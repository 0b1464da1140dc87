"""Mutants of the timers that raise, and are kept."""

from mutants.mutant import Mutant

_TESTS = "tests/classes/ledger/test_failed_timers.py::test_"
_BUDGET_TESTS = "tests/classes/ledger/test_timer_budget.py::test_"

MUTANTS = (
    Mutant(
        "a log of release 0.6.0 is replayed with the budget of failed timers",
        "_compat/class_rules.py",
        "rules_of_log",
        "return _RULES_060",
        "return PRESENT",
        tests=(_TESTS + "under_the_rules_of_release_0_6_0_failures_count_against_the_quota",),
    ),
    Mutant(
        "the review of failed timers never starts over",
        "classes/timer_budget.py",
        "TimerBudget._review",
        'index.reviewed_through = ""',
        "pass",
        tests=(_BUDGET_TESTS + "arguments_count_once_the_application_has_let_go_of_them",),
    ),
    Mutant(
        "a cancel that was undone unlists its failed timer",
        "classes/timers.py",
        "Timers.take_removed",
        "if not self.has_failed(id)",
        "if True",
        tests=(_TESTS + "cancel_discards_a_failed_timer_unless_its_call_fails",),
    ),
    Mutant(
        "a failed transaction unlists the failed timers of its objects",
        "classes/ledger/failed_timers.py",
        "FailedTimers._remove",
        "if self._deferred is not None:",
        "if False:",
        tests=(_TESTS + "deleting_an_object_discards_only_its_timers_unless_the_transaction_fails",),
    ),
)
