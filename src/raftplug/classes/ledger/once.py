"""`IdempotentRequest`: a request with an idempotency key, as a node reads it.

Its form is {"raftplug.once": [key, seconds, call]}; calls.py has the details.  This module decides what an idempotency
record (idempotency_records.py) keeps of the request, and which exceptions are outcomes that a retry must get again.
"""

from __future__ import annotations

from typing import Any

from raftplug._machine.adapters import MigrationFailed
from raftplug._machine.failures import is_bug, stops
from raftplug.arguments import finite
from raftplug.classes import calls
from raftplug.classes.definition import Definition
from raftplug.classes.ledger.request_fingerprints import Fingerprint, bounded, calls_in, fingerprints_of
from raftplug.classes.rules import Rules
from raftplug.errors import InvalidArgument, RaftplugError


class IdempotentRequest:
    """The parts of one such request.

    Attributes:
        key: the idempotency key.
        ttl: the seconds for which the outcome is kept.
        request: the call, or a transaction of several.
        definition, rules: those of the class, and of the entry.
        fingerprints: one for each call; None before protocol 4, when a record has a digest instead.
        size: the bytes that the fingerprints count for against the quota.
    """

    def __init__(self, transition: dict[str, Any], definition: Definition, rules: Rules) -> None:
        key, ttl, self.request, *options = transition[calls.ONCE]
        self.key = calls.checked_key(key, "an idempotency key")
        self.ttl = finite(ttl, "ttl")
        self.definition = definition
        self.rules = rules
        self._keeps_bugs = not options  # The only option is False, for `keep_bugs=False`.
        self.fingerprints: list[Fingerprint] | None = None
        self.size = 0
        if rules.has_fingerprints:
            # Only the caller's code knows which values are its defaults.  This code's are the next best guess.
            sent = transition.get(calls.MARKS)
            were_sent = type(sent) is list
            fingerprints: Any = sent if were_sent else fingerprints_of(self.request, definition)
            self.fingerprints = fingerprints
            self.size = rules.quota_for_fingerprints(self.request, fingerprints, were_sent)

    def check(self) -> int:
        """Raise if a method is unknown, or does not take its arguments.  Return the number of calls.

        That error must not be kept as the outcome: the same call may succeed once the nodes run the caller's code.
        """
        parts = calls_in(self.request, self.definition)
        for _, call in parts:
            if call is None:  # A deletion.
                continue
            name, args, kwargs = call
            # `bind` raises the error.  It is skipped if the number of arguments shows that they fit.
            if kwargs or len(args) not in self.definition.arities[name]:
                self.definition.writes[name].bind(*args, **kwargs)
        return len(parts)

    def fingerprints_to_keep(self, call_count: int) -> list[Any] | None:
        """Return the fingerprints for the record.  They are outside the quota, so their number and size are bounded.

        Raises:
            InvalidArgument: they do not belong to the calls.
        """
        if self.fingerprints is None or not self.rules.limits_fingerprints:
            return self.fingerprints
        if len(self.fingerprints) != call_count:
            raise InvalidArgument("a request needs the marks of each of its calls, or none")
        return [*map(bounded, self.fingerprints)]

    def is_outcome(self, raised: Exception) -> bool:
        """Return whether an exception is the call's outcome, which a retry gets again without running the method."""
        # raftplug's own refusals, such as a full quota, are temporary: a retry must be able to succeed.
        if isinstance(raised, RaftplugError):
            return False
        if self.rules.has_fingerprints and type(raised) is MigrationFailed:
            return False
        if stops(raised):  # A failure of this host, which other replicas do not have.
            return False
        return self._keeps_bugs or not is_bug(raised, not self.rules.ignores_licenses)
