"""Mutants of the timers that raise, and are kept."""

from mutants.mutant import Mutant

_TESTS = "tests/classes/ledger/test_failed_timers.py::test_"

MUTANTS = (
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
