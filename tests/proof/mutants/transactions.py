"""Mutants of calls to several keyed objects."""

from mutants.mutant import Mutant

_MODULE = "classes/keyed/transactions.py"
_IN_MACHINE = "classes/keyed/machine.py", "KeyedMachine._execute_transaction"
_TESTS = "tests/classes/keyed/test_transactions.py::test_"
MODEL = (_TESTS + "random_transactions_are_all_or_nothing_with_any_cache_size[0]",)

MUTANTS = tuple(
    Mutant(name, module, function, text, replacement, tests=MODEL)
    for name, module, function, text, replacement in (
        ("a transaction keeps an outdated row", _MODULE, "Transaction._save_row", "self._cache.save(key)", "pass"),
        (
            "a failed transaction leaves its objects cached",
            _MODULE,
            "Transaction._restore_rows",
            "self._cache.remove(key)",
            "pass",
        ),
        (
            "a failed transaction keeps its checksum",
            *_IN_MACHINE,
            "self._group, self._entry_checksum = totals_before",
            "pass",
        ),
        (
            "a failed transaction sends messages",
            *_IN_MACHINE,
            "_defers_publishing = True",
            "_defers_publishing = False",
        ),
        ("a transaction wakes no reader", _MODULE, "Transaction.execute", "at.touch(*inner_at.take_touched())", "pass"),
    )
)
