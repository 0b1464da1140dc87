"""Warns about a series of `__init__` timers that may stay off after a rollback and a redeployment.

periodic_timers.py starts a returning timer whose method sets that timer again.  It cannot tell whether a method that
sets other timers is meant to run only once, and it starts nothing before protocol 9.  The nodes then warn instead.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from functools import lru_cache
from typing import Final

from raftplug.classes.evolution import timer_matching
from raftplug.classes.evolution.schemas import ClassSchema, Interface
from raftplug.classes.evolution.usage import ANY, Usage
from raftplug.classes.timers import Timers
from raftplug.classes.tracking.current import warn
from raftplug.typed.types import Types

_STOPPED: Final = "the timer %s.%s of __init__ is not started again: if it should run, set it in a replicated method"


def warn_of_stopped(kind: type, types: Types, schema: ClassSchema, old: Interface, timers: Timers) -> None:
    """Warn about the timers that return to `__init__` with `schema`, but that the state no longer has pending.

    Args:
        kind, types, schema: the class, its declared classes, and its new description in the Raft log.
        old, timers: the state's previous class description, and its stored timers.
    """
    if not schema.timer_ids:
        return
    with suppress(Exception):  # This runs while every replica applies a log entry, so it must not fail.
        for method in sorted(_stopped(schema, old, timers)):
            if _may_repeat(kind, tuple(types.classes().values()), method):
                warn(_STOPPED, kind.__name__, method)


def _stopped(schema: ClassSchema, old: Interface, timers: Timers) -> set[str]:
    """Return the methods that have a returning timer, and fewer pending timers than `__init__` has given them."""
    added = timer_matching.match(old, schema.interface, schema.timer_ids).added
    wanted = zip(schema.timer_ids, timer_matching.known_timers(schema.interface), strict=True)
    had = {key: (timer.method, timer.arguments) for key, timer in wanted if key not in added}
    if "calls" in old:
        kept = Counter((timer.method, timer.arguments) for timer in timer_matching.known_timers(old) if timer.is_set)
        returning = {method for method, _ in Counter(had.values()) - kept}
    else:  # An old state records at most whether the previous `__init__` set a timer with that key.
        returning = {method for key, (method, _) in had.items() if old.get("timers", {}).get(key) is False}
    if not returning:
        return returning
    pending = Counter(method for _, method, *_ in timers.pending())
    return returning.intersection(Counter(method for method, _ in had.values()) - pending)


@lru_cache  # A keyed group asks once for each object.
def _may_repeat(kind: type, records: tuple[type, ...], method: str) -> bool:
    """Return whether `method` may set another timer.  If it cannot, its timer is meant to run only once."""
    reached = Usage(kind, records).reached([method])
    # A timer function may be called under another name, but a periodic method must still refer to itself.
    return not reached or any(
        mentions.globals & {"call_later", "call_at"} or mentions.names & {method, mentions.code.co_name, ANY}
        for mentions in reached
    )
