"""Follows the timers of `__init__` through edits.  Their keys only count those of a method, so they may pass on."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final, NamedTuple

_MOST_FORMER: Final = 100


class Origin(NamedTuple):
    """A timer of an `__init__` that a state has had; the "calls" of its interface list these.

    Attributes:
        arguments, time: checksums.  The first is 0 without arguments, and None if only a key is known.
        id: in this state.
        is_set: whether the present `__init__` sets it.
    """

    method: str
    arguments: int | None
    time: int
    id: int
    is_set: bool


class Lineage(NamedTuple):
    """The timers of a shape beside those of a state.

    Attributes:
        calls: those of the state with that shape.  They begin with the shape's, in its order.
        added: the keys of those that the state has not had.
        dropped: the methods of those that its `__init__` has set, and that of the shape does not.
    """

    calls: list[list[Any]]
    added: list[str]
    dropped: list[str]


def identities(interface: dict[str, Any]) -> list[list[Any]]:
    """Return the methods and arguments of a shape's timers."""
    return sorted(each[:2] for each in interface.get("calls", ()))


def id_texts(calls: list[list[Any]]) -> list[str]:
    """Return the texts that give timers their ids in a running state.  They ignore order and, if possible, time."""
    alike, seen, texts = Counter((each[0], each[1]) for each in calls), Counter[str](), []
    for method, arguments, time, *_ in calls:
        detail = f" {arguments} {time}" if alike[method, arguments] > 1 else f" {arguments}" if arguments else ""
        seen[method + detail] += 1
        texts.append(f"{method} {seen[method + detail]}{detail}")
    return texts


def traced(old: dict[str, Any], new: dict[str, Any], timer_ids: dict[str, list[int]]) -> Lineage:
    """Compare the interface of a state with the interface and the `timer_ids` of a shape."""
    own = {key: Origin(*each) for key, each in zip(timer_ids, new.get("calls", ()), strict=True)}
    if "calls" in old:
        left, ids = [Origin(*each) for each in old["calls"]], dict[str, int]()
        for size in (3, 2, 1):  # Equal in all, in all but the time, or in the method if no more is known.
            for key, timer in own.items():
                same = (each for each in left if each[:size] == timer[:size] and (size > 1 or each.arguments is None))
                if key not in ids and (found := next(same, None)):
                    left.remove(found)
                    ids[key] = found.id
    else:
        had = old.get("timers", own)
        left = [Origin(key.split()[0], None, 0, 0, False) for key in sorted(had) if key not in own]
        ids = {key: each.id for key, each in own.items() if key in had}
    calls = [[*each._replace(id=ids.get(key, timer_ids[key][1]))] for key, each in own.items()]
    calls += [[*each._replace(is_set=False)] for each in left[:_MOST_FORMER]]
    return Lineage(calls, [key for key in own if key not in ids], [each.method for each in left if each.is_set])


def forget(interface: dict[str, Any], withdrawn: list[int]) -> None:
    """Let the return of their `__init__` set these timers again; a method's only one may have had another id."""
    if withdrawn and "calls" in interface:
        counts = Counter(each[0] for each in interface["calls"])
        gone = {method for method, count in counts.items() if count == 1 and f"{method} 1" not in interface["timers"]}
        interface["calls"] = [each for each in interface["calls"] if each[3] not in withdrawn and each[0] not in gone]
