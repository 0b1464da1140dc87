"""`Once`: a request with an idempotency key, as the nodes read it."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from raftplug._compat.digests import digests_of
from raftplug._compat.marks import counted_size
from raftplug._machine.adapters import MigrationFailed
from raftplug._machine.failures import is_bug, stops
from raftplug.arguments import finite
from raftplug.classes import calls
from raftplug.classes.definition import Definition
from raftplug.classes.ledger.marks import Marks, bounded, calls_in, marks_of
from raftplug.classes.rules import Rules
from raftplug.errors import InvalidArgument, RaftplugError


class Once:
    """The parts of the request.

    Attributes:
        ttl: the seconds for which its outcome is kept.
        marks: those of each of its calls; None by the rules of release 0.4.0.
        size: the bytes that they count for against the quota: none, except by the rules of release 0.5.0.
        is_dated: whether its receipt says when it was made, for `FieldHistory`.
    """

    def __init__(self, transition: dict[str, Any], definition: Definition, rules: Rules) -> None:
        key, ttl, self._request, *options = transition[calls.ONCE]
        self.key, self.ttl = calls.checked_key(key, "an idempotency key"), finite(ttl, "ttl")
        self._definition, self._keeps_bugs = definition, not options
        self._judges_as_050 = not rules.ignores_licenses
        self._has_free_marks = rules.has_free_marks
        self._follows_keywords = rules.follows_keywords
        self.is_dated = rules.keeps_defaults
        self.marks: list[Marks] | None = None
        self.size = 0
        if rules.has_marks:
            sent = transition.get(calls.MARKS)
            self.marks = sent if type(sent) is list else marks_of(self._request, definition)
            if not rules.has_free_marks:
                self.size = counted_size(self._request, self.marks, are_sent=self.marks is sent)

    def check(self) -> None:
        """Raise if a method is unknown, or does not take its arguments: that is no outcome to keep."""
        for _, call in calls_in(self._request, self._definition):
            if call is not None and (call[2] or len(call[1]) not in self._definition.arities[call[0]]):
                self._definition.writes[call[0]].bind(*call[1], **call[2])

    def kept_marks(self) -> list[Any] | None:
        """Return the marks for its receipt.

        Raises:
            InvalidArgument: they do not belong to its calls.
        """
        if self.marks is None or not self._has_free_marks:
            return self.marks
        if len(self.marks) != len(calls_in(self._request, self._definition)):
            raise InvalidArgument("a request needs the marks of each of its calls, or none")
        return [bounded(marks) for marks in self.marks]

    def digests(self) -> Iterator[bytes]:
        """Those by which a receipt of release 0.4.0 may know it; by the rules of that release, only one."""
        name, args, kwargs = calls.call_in(self._request, self._definition.writes, (calls.CALL, calls.TYPED))
        marks = self.marks if self._follows_keywords else None
        every = digests_of(name, self._definition.writes[name], self._definition.types, args, kwargs, marks)
        return islice(every, 1 if self.marks is None else None)

    def keeps(self, raised: Exception) -> bool:
        """Whether an exception is its outcome.  raftplug's own refusals, such as a full quota, are none."""
        is_refusal = isinstance(raised, RaftplugError) or (self.marks is not None and type(raised) is MigrationFailed)
        return not (is_refusal or stops(raised)) and (self._keeps_bugs or not is_bug(raised, self._judges_as_050))
