"""Checks whether a history of transactions and ranges over many keys is linearizable.

Each response has the store's revision.  So a write has only one possible position, and an operation that changed
nothing can take the first position where its response is correct.  The search only has to find which operations with an
unknown outcome created the revisions that no response reports.  They must match the changes that a watcher saw.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

Items = dict[bytes, list[Any]]
"""Each key with its value, create revision, mod revision, version and lease."""


class Operation(NamedTuple):
    """A client's request, with its call and return times and its response, which is None if the outcome is unknown."""

    called: int
    returned: int
    request: dict[str, Any]
    answer: dict[str, Any] | None


class _State(NamedTuple):
    done: int  # A bit for each operation.
    first: int  # All operations before this index are done.
    revision: int
    items: Items


def violation(history: Iterable[Operation], changes: dict[int, dict[bytes, bytes]]) -> str | None:
    """Return the first operation that fits no order, or None if the history is linearizable.

    Args:
        history: all operations that may have been executed.
        changes: the keys that each revision changed, and their values; empty ones were deleted.
    """
    operations = sorted(history, key=lambda each: each.called)
    known = {each.answer["revision"] for each in operations if each.answer and _changes(each)}
    states, seen, furthest = [_State(0, 0, 1, {})], set(), _State(0, 0, 1, {})
    while states:
        state = _place_all(operations, states.pop())
        if state.first == len(operations) or all(
            each.answer is None for at, each in enumerate(operations) if not state.done >> at & 1
        ):
            return None
        furthest = max(furthest, state, key=lambda each: each.done.bit_count())
        if state.revision + 1 in known:
            continue  # The operation that reported that revision does not fit here.
        for at in _pending(operations, state):
            revision, items, _ = execute(state.revision, state.items, operations[at].request)
            if operations[at].answer is not None or revision == state.revision:
                continue
            changed = {key: item[0] for key, item in items.items() if item[2] == revision}
            changed |= dict.fromkeys(state.items.keys() - items.keys(), b"")
            mark = (state.done | 1 << at, repr(sorted(items.items())))
            if changed == changes[revision] and mark not in seen:
                seen.add(mark)
                states.append(_State(mark[0], state.first, revision, items))
    at = min(
        (at for at in _pending(operations, furthest) if operations[at].answer), key=lambda at: operations[at].returned
    )
    _, items, answer = execute(furthest.revision, furthest.items, operations[at].request)
    return f"{operations[at]} fits no order; at revision {furthest.revision} the answer would be {answer}, of {items}"


def _changes(operation: Operation) -> bool:
    """Whether the response shows that the operation changed the store."""
    answer = operation.answer
    assert answer is not None
    ops = [answer, *answer.get("responses", ())]
    return operation.request["op"] == "put" or any(each.get("deleted") or each.get("op") == "put" for each in ops)


def _pending(operations: list[Operation], state: _State) -> list[int]:
    """Return the operations that can come next: no remaining operation returned before they were called."""
    found: list[int] = []
    end = float("inf")
    for at in range(state.first, len(operations)):
        if operations[at].called > end:
            break
        if not state.done >> at & 1:
            found.append(at)
            if operations[at].answer is not None:
                end = min(end, operations[at].returned)
    return found


def _place_all(operations: list[Operation], state: _State) -> _State:
    """Linearize operations for as long as a response is correct, preferring those that change nothing."""
    done, first, revision, items = state
    while True:
        right = []
        for at in _pending(operations, _State(done, first, revision, items)):
            answer = operations[at].answer
            if answer is not None and answer["revision"] in (revision, revision + 1):
                then = execute(revision, items, operations[at].request)
                if then[2] == answer:
                    right.append((then[0], at, then[1]))
        if not right:
            return _State(done, first, revision, items)
        revision, at, items = min(right, key=lambda each: each[:2])
        done |= 1 << at
        while done >> first & 1:
            first += 1


def execute(revision: int, items: Items, request: dict[str, Any]) -> tuple[int, Items, dict[str, Any]]:
    """Return a model store's revision, items and response after a put, delete_range, range, or a txn of these.

    Every range covers either one key or all keys.
    """
    now, items = revision, dict(items)

    def run(request: dict[str, Any]) -> dict[str, Any]:
        nonlocal now
        op, key = request["op"], request["key"]
        found = sorted(items) if request.get("range_end") else [key] if key in items else []
        if op == "range":
            return {
                "revision": now,
                "count": len(found),
                "more": False,
                "kvs": [[each, *items[each]] for each in found],
            }
        if op == "put" or found:
            now = revision + 1
        if op == "put":
            _, create, _, version, _ = items.get(key, (b"", now, 0, 0, 0))
            items[key] = [request["value"], create, now, version + 1, 0]
            return {"revision": now}
        for each in found:
            del items[each]
        return {"revision": now, "deleted": len(found)}

    if request["op"] != "txn":
        answer = run(request)
        return now, items, answer
    (compare,) = request["compare"]  # Always a comparison of the key's value for equality.
    succeeded = items.get(compare["key"], [None])[0] == compare["value"]
    responses = [{"op": each["op"], **run(each)} for each in request["success" if succeeded else "failure"]]
    return now, items, {"revision": now, "succeeded": succeeded, "responses": responses}
