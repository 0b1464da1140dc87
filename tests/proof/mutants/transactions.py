"""Mutants of calls to several keyed objects."""

from mutants.mutant import Mutant

_MODULE = "classes/keyed/transactions.py"
_TESTS = "tests/classes/keyed/test_transactions.py::test_"
MODEL = (_TESTS + "random_transactions_are_all_or_nothing_with_any_cache_size[0]",)

MUTANTS = tuple(
    Mutant(name, _MODULE, f"Transaction.{function}", text, replacement, tests=MODEL)
    for name, function, text, replacement in (
        ("a transaction keeps an outdated row", "_save_row", "self._machine._cache.save(key)", "pass"),
        ("a failed transaction leaves its objects cached", "_restore_rows", "self._machine._cache.remove(key)", "pass"),
        (
            "a failed transaction keeps its checksum",
            "execute",
            "machine._group, machine._entry_checksum = totals_before",
            "pass",
        ),
        ("a failed transaction sends messages", "execute", "_defers_publishing = True", "_defers_publishing = False"),
        ("a transaction wakes no reader", "execute", "at.touch(*inner_at.take_touched())", "pass"),
    )
)
