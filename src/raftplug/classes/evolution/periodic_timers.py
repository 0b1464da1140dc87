"""Starts a periodic timer that a code change puts into `__init__`, unless the state already runs it.

A state gets each `__init__` timer only once (timer_edits.py).  That alone would leave a periodic timer off in two
cases: if the change also removes a timer, of which the new one may be a renamed form, and if the timer returns after a
rollback has ended its series.  A periodic timer that runs always has a pending timer, so the state settles both doubts.

A schema says which timers are periodic under the key `PERIODIC`, so that replicas with any code decide alike.  Schemas
from before protocol 9 lack that key, and start no such timer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from types import FunctionType
from typing import Any, Final

from raftplug.classes.evolution import timer_matching
from raftplug.classes.evolution.timer_matching import method_of
from raftplug.classes.evolution.usage import Usage
from raftplug.classes.timers import Timers
from raftplug.inspection.sources import loaded

PERIODIC: Final = "periodic"
"""A schema's key.  It maps the method of each periodic `__init__` timer to the methods that can set that timer."""
_TIMER_FUNCTIONS: Final = ("call_later", "call_at")


def described(kind: type, usage: Usage, started: Iterable[str], methods: Iterable[str]) -> dict[str, list[str]]:
    """Return the value for `PERIODIC`, given the methods whose timers `__init__` has `started`, and all `methods`."""
    reached = {method: usage.reached([method]) for method in methods}
    names = {method: {name for mentions in reached[method] for name in mentions.read} for method in reached}
    setters = _names_of_timer_functions(kind)
    return {
        timer: [method for method in names if timer in names[method]]
        for timer in sorted(started)
        if timer in names.get(timer, ()) and any(mentions.globals & setters for mentions in reached[timer])
    }


def _names_of_timer_functions(kind: type) -> set[str]:
    """Return the names of `call_later` and `call_at`, including those under which the class's modules import them."""
    names = set(_TIMER_FUNCTIONS)
    for base in kind.__mro__:
        for name, value in dict(loaded(base.__module__)).items():
            if type(value) is FunctionType and value.__name__ in _TIMER_FUNCTIONS:
                names.add(name)
    return names


def keys_to_start(
    old: dict[str, Any], new: dict[str, Any], timer_ids: dict[str, list[int]], timers: Timers
) -> list[str]:
    """Return the keys of the periodic timers that the previous `__init__` did not set, and that are not running.

    Args:
        old, new: the class descriptions of the state and of the schema.
        timer_ids: the schema's timers, by key.
        timers: the stored timers.
    """
    periodic = new.get(PERIODIC)
    if not periodic:
        return []
    before = Counter((timer.method, timer.arguments) for timer in timer_matching.known_timers(old) if timer.is_set)
    kept = Counter[str]()
    gained = []
    for key, timer in zip(timer_ids, timer_matching.known_timers(new), strict=True):
        # An old state records at most the keys of its timers.
        has_kept_key = "calls" not in old and old.get("timers", {key: True}).get(key)
        if has_kept_key or before[timer.method, timer.arguments] > 0:
            before[timer.method, timer.arguments] -= 1
            kept[timer.method] += 1
        else:
            gained.append(key)
    pending = Counter(method for _, method, *_ in timers.pending())

    def is_off(method: str) -> bool:
        # The old method of a renamed timer leads to the new one, so its pending timer counts as well.
        return sum(pending[setter] - kept[setter] for setter in periodic[method]) <= 0

    return [key for key in gained if method_of(key) in periodic and is_off(method_of(key))]
