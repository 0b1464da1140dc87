"""Executes a request without a transaction.  Its elements are independent, but each stops at its first error."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import accumulate, chain
from operator import call

from raftplug.outcomes import may_take_effect
from raftplug_sqlite.client import AsyncDatabase
from raftplug_sqlite.client.foreign_keys import plan
from raftplug_sqlite.results import Result, nothing
from raftplug_sqlite.rqlite.requests import Statement

Call = Callable[[], Awaitable[list[Result]]]


async def execute_each(
    new_database: Callable[[], AsyncDatabase],
    items: Sequence[list[Statement]],
    send: Callable[[Call], Awaitable[list[Result]]] = call,
) -> list[Result]:
    """Execute the statements of each element in `items`, and return one result per statement.

    Only an atomic call stops at an error.  So if an element has several statements, try the request as one atomic call.
    If a call fails, it has stored nothing, and a shorter one is tried.  After a success, calls grow again.  `send`
    makes each call, and may retry it.
    """
    statements = list(chain.from_iterable(items))
    # For each statement, the position at which to continue if it fails.
    ends = [end for item, end in zip(items, accumulate(map(len, items)), strict=True) for _ in item]
    results: list[Result] = []
    last: Sequence[int] = ()
    size, foreign_keys = len(statements), None
    while (start := len(results)) < len(statements):
        # Up to here, an error skips no statement of the call, so the call need not be atomic.
        safe = next((at for at in range(start, len(ends)) if ends[at] > at + 1), len(ends) - 1) + 1
        part = statements[start : max(safe, start + size)]
        is_atomic = start + len(part) > safe
        database = new_database()  # An earlier one may remember the pragmas of a call that was undone.
        database.last = last
        with may_take_effect("earlier statements were executed") if results else nullcontext():
            found = await send(partial(database.execute, part, atomic=is_atomic, foreign_keys=foreign_keys))
        has_failed = "error" in found[-1]
        if has_failed and is_atomic:
            # An error at the end may come from the commit, which does not tell which statement has caused it.
            size = len(found) - 1 if len(found) < len(part) else len(part) // 2
            last = last or [0, 0]
            continue
        results += found
        if has_failed:
            results += [nothing()] * (ends[len(results) - 1] - len(results))
        size, last = 2 * len(part), database.last
        _, foreign_keys = plan(list(part), foreign_keys)
    return results
