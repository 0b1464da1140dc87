"""Executes a request without a transaction.  Its elements are independent, but each stops at its first error."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from itertools import chain, groupby

from raftplug.outcomes import may_take_effect
from raftplug_sqlite.client import AsyncDatabase
from raftplug_sqlite.results import Result, nothing
from raftplug_sqlite.rqlite.requests import Statement


async def execute_each(new_database: Callable[[], AsyncDatabase], items: Sequence[list[Statement]]) -> list[Result]:
    """Execute the statements of each element in `items`, and return one result per statement.

    Only an atomic call stops at an error.  So if an element has several statements, try the request as one atomic call.
    If that fails, it has stored nothing, and such an element's statements are sent one by one.
    """
    statements = list(chain.from_iterable(items))
    has_scripts = len(statements) > len(items)
    results = await new_database().execute(statements, atomic=has_scripts)
    if not has_scripts or "error" not in results[-1]:
        return results
    database, results = new_database(), []
    database.last = [0, 0]
    for is_script, run in groupby(items, lambda item: len(item) > 1):
        # Consecutive elements with one statement each share a call.
        for item in run if is_script else [list(chain.from_iterable(run))]:
            end = len(results) + len(item)
            for call in [[each] for each in item] if is_script else [item]:
                with may_take_effect("earlier statements were executed") if results else nullcontext():
                    results += await database.execute(call, atomic=False)
                if "error" in results[-1]:
                    break
            results += [nothing()] * (end - len(results))
    return results
