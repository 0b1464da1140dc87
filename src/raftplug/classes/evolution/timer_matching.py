"""Matches the timers that `__init__` sets across changes to the class, to determine which of them are new.

A running state must get each `__init__` timer exactly once: a second copy of a periodic timer would double its work,
and a timer that has already run must not run again.  A timer's key, such as "expire 2" for the second timer of the
method `expire`, cannot identify it.  Keys are positional, so reordering or inserting timers gives a key to a different
timer.  The interface therefore lists each timer under "calls", with checksums of its arguments and its delay.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final, NamedTuple

_MAX_FORMER: Final = 100  # How many timers of earlier schemas an interface remembers, so that its size is bounded.


class KnownTimer(NamedTuple):
    """A timer that a current or earlier `__init__` has given to a state.  An interface stores it as a list.

    Attributes:
        method: the name of the method that it calls.
        arguments: a checksum of its arguments; 0 if there are none, and None if only the timer's key is known.
        time: a checksum of its delay, or of its wall-clock time.
        id: its timer id in this state.
        is_set: whether the current `__init__` sets it.
    """

    method: str
    arguments: int | None
    time: int
    id: int
    is_set: bool


class TimerMatch(NamedTuple):
    """The result of matching the timers of a schema with those of a state.

    Attributes:
        timers: all timers that the state knows after the schema is applied.  The schema's timers come first, in order.
        added: the keys of the schema's timers that the state has never had.
        dropped: the method of each timer that the previous `__init__` set, and that the schema's `__init__` does not.
    """

    timers: list[KnownTimer]
    added: list[str]
    dropped: list[str]

    def stored_form(self) -> list[list[Any]]:
        """Return the timers as plain lists, as a state's class description stores them under the key "calls"."""
        return [list(timer) for timer in self.timers]


def known_timers(interface: dict[str, Any]) -> list[KnownTimer]:
    """Return the `__init__` timers that are listed in `interface`, the description of a class."""
    return [KnownTimer(*stored) for stored in interface.get("calls", ())]


def method_of(key: str) -> str:
    """Return the method name in a timer key: "expire" for "expire 2"."""
    return key.split()[0]


def identities(interface: dict[str, Any]) -> list[list[Any]]:
    """Return each timer's method and argument checksum, sorted.  Order and delay do not affect a timer's identity."""
    return sorted([timer.method, timer.arguments] for timer in known_timers(interface))


def id_texts(timers: list[KnownTimer]) -> list[str]:
    """Return a string for each `__init__` timer, from which its id is computed if it is added to an existing state.

    The id is a checksum of the string, and should survive code changes.  So the string does not depend on the timers'
    order, and it includes the delay only if several timers have the same method and arguments.
    """
    alike = Counter((timer.method, timer.arguments) for timer in timers)
    seen = Counter[str]()
    texts = []
    for timer in timers:
        detail = ""
        if alike[timer.method, timer.arguments] > 1:
            detail = f" {timer.arguments} {timer.time}"
        elif timer.arguments:
            detail = f" {timer.arguments}"
        seen[timer.method + detail] += 1
        texts.append(f"{timer.method} {seen[timer.method + detail]}{detail}")
    return texts


def match(old: dict[str, Any], new: dict[str, Any], timer_ids: dict[str, list[int]]) -> TimerMatch:
    """Match the `__init__` timers that a state has had with the timers that the new code's `__init__` sets.

    A timer that the state has had keeps its id.  Any other timer gets a *late* id, which is meant for adding the timer
    to an existing state.

    Args:
        old, new: the class descriptions of the state and of the new code.
        timer_ids: maps each new timer's key (method name and position, such as "expire 2") to its ordinary id and its
            late id.
    """
    wanted = dict(zip(timer_ids, known_timers(new), strict=True))
    if "calls" in old:
        matched_ids, former = _match_by_content(wanted, known_timers(old))
    else:  # An old state records only keys, or nothing.  If nothing, assume that it has had every timer.
        had = old.get("timers", wanted)
        matched_ids = {key: timer.id for key, timer in wanted.items() if key in had}
        former_methods = [method_of(key) for key in sorted(had) if key not in wanted]
        former = [KnownTimer(method, arguments=None, time=0, id=0, is_set=False) for method in former_methods]
    timers = []
    for key, timer in wanted.items():
        _, late_id = timer_ids[key]
        timers.append(timer._replace(id=matched_ids.get(key, late_id)))
    timers += [timer._replace(is_set=False) for timer in former[:_MAX_FORMER]]
    added = [key for key in wanted if key not in matched_ids]
    dropped = [timer.method for timer in former if timer.is_set]
    return TimerMatch(timers, added, dropped)


def _match_by_content(
    wanted: dict[str, KnownTimer], known: list[KnownTimer]
) -> tuple[dict[str, int], list[KnownTimer]]:
    """Pair the timers that the new `__init__` sets (`wanted`) with those that the state has had (`known`).

    Returns the existing id of each `wanted` timer that has a match, and the `known` timers that have none.
    """
    matched_ids: dict[str, int] = {}
    left = list(known)
    # Find exact matches first, so that a timer with a changed delay cannot take the place of an unchanged one.
    for is_match in (_is_equal, _is_same_call, _may_be_same_call):
        for key, timer in wanted.items():
            if key in matched_ids:
                continue
            found = next((candidate for candidate in left if is_match(candidate, timer)), None)
            if found is not None:
                left.remove(found)
                matched_ids[key] = found.id
    return matched_ids, left


def _is_equal(known: KnownTimer, wanted: KnownTimer) -> bool:
    return _is_same_call(known, wanted) and known.time == wanted.time


def _is_same_call(known: KnownTimer, wanted: KnownTimer) -> bool:
    return known.method == wanted.method and known.arguments == wanted.arguments


def _may_be_same_call(known: KnownTimer, wanted: KnownTimer) -> bool:
    return known.method == wanted.method and known.arguments is None


def forget(interface: dict[str, Any], withdrawn_ids: list[int]) -> None:
    """Remove the timers that a code rollback has cancelled from `interface`, the state's class description.

    They then count as new, and start again, if the newer code is redeployed.
    """
    if not withdrawn_ids or "calls" not in interface:
        return
    timers = known_timers(interface)
    # A timer's actual id may differ from the listed one.  So if a method has only one timer, also treat that timer as
    # cancelled if its key, such as "expire 1", is no longer listed.
    counts = Counter(timer.method for timer in timers)
    gone = {method for method, count in counts.items() if count == 1 and f"{method} 1" not in interface["timers"]}
    interface["calls"] = [list(timer) for timer in timers if timer.id not in withdrawn_ids and timer.method not in gone]
