"""`Rules`: what an entry does to a `Replicated` object, as far as releases differ in it.

An entry keeps its outcome for ever.  To change one, add a field or a method here, and give the present behavior to the
earlier rules in `_compat/class_rules.py`, which chooses among them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from raftplug.typed.types import Types


@dataclass(frozen=True, slots=True)
class Rules:
    """The present rules.  All replicas of a group follow the same ones at each index."""

    has_origins: bool = True  # The checksum tells new objects from others that entered by the same path.
    has_ledger: bool = True  # Idempotency keys work, and failed timers are recorded.
    keeps_failed_timers: bool = True  # A timer that raises stays in the state, and can be retried or discarded.
    has_quota: bool = True
    keeps_early: bool = True  # What a later version of the class adds is early, not hidden; see `State`.
    completes: bool = True  # An upgrade adds timers, sharing, and the defaults that need `logged`.
    checks_classes: bool = True  # Before an upgrade, a call cannot store a class that the earlier version lacks.
    keeps_frozen: bool = True  # A call stores a frozen value itself, not a copy.
    opens_dict: bool = True  # A record's own `__setattr__` may write to its `__dict__`.
    nests: bool = True  # A `Replicated` object inside another is a record.
    refuses_nested: bool = True  # A call cannot store one that is no record.
    checks_bases: bool = True  # A dataclass with a built-in base is an InvalidTransition, not a TypeError.
    has_transactions: bool = True  # One entry may call several keyed objects.
    has_own_types: bool = True  # All of the user's own code declares types, also that in other installed packages.
    has_shapes: bool = True  # Only an entry adds attributes, fields and timers to a state.
    has_marks: bool = True  # A receipt knows its call by marks, and may leave a bug unkept.
    has_reserve: bool = True  # The handler of a message may exceed the limit of the outbox, and the quota.
    has_alarms: bool = True  # Timers on the wall clock work.
    has_serials: bool = True  # The calls and timers of one entry get different numbers from `logged.serial`.
    isolates: bool = True  # A call neither sees nor changes the context variables of its thread.
    has_free_marks: bool = True  # The marks in a receipt do not count against the quota, and have a limit instead.
    keeps_defaults: bool = True  # Kept outcomes and messages get a new field's default from the edit that added it.
    replaces_dict: bool = True  # A record's own `__setattr__` may replace its `__dict__`.
    explains_keys: bool = True  # The error for a pydantic model that cannot be a key names the model.
    guards_values: bool = True  # A shape lists the names that its code uses, and gets defaults by running `__init__`.
    drops_scratch: bool = True  # What a decorator of wrapt keeps for itself, such as a lock, is not state.
    follows_keywords: bool = True  # A retry matches a receipt of release 0.4.0 although its parameters have moved.
    checks_objects: bool = True  # A keyed object that does not fit the code fails, also if it could be decoded.
    declares_everywhere: bool = True  # Called code declares types, whatever package it is in.
    ignores_licenses: bool = True  # What counts as a bug, or as a watched constant, is alike in every installation.

    def accepted(self, types: Types, is_initial: bool = False) -> Types:
        """Return those of the declared types that an entry, or else `__init__`, may use."""
        if self.declares_everywhere or is_initial or types.narrower is None:
            return types
        of_050 = types.narrower  # See `declared_types`.
        return of_050 if self.has_own_types else of_050.narrower or of_050

    def stored(self, interface: dict[str, Any], types: Types) -> dict[str, Any]:
        """Return the interface for a snapshot's header."""
        return interface

    def limit(self, additions: Any, is_migrating: bool) -> None:
        """Tell the `Additions` of a load what they must leave out."""


PRESENT: Final = Rules()
LOCAL: Final = Rules(has_origins=False, has_ledger=False, has_quota=False, keeps_early=False)
"""Those of an object that no replica has driven."""
