"""Lets a `Replicated` class fail a call, timer or migration that exhausts the stack or the memory, and carry on.

Such an error depends on the host, so it cannot be an ordinary outcome: a replay might not raise it.  But no caller
knows any outcome of an unsealed entry.  So the leader rolls the work back, and logs an *abort* before its seal.  Every
other replica, and every replay, then fails that work without calling the application's code.

`replica/classes/abort_log.py` logs the aborts and reads them.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftplug import codec
from raftplug.errors import RaftplugError
from raftplug.inspection.faults import place_of
from raftplug.machine.failures import exhaustion_in

_logger = logging.getLogger("raftplug.machine")
_MARK: Final = b"abort"
MIGRATION: Final = "the migration of object "
"""Precedes an object's key in the name of its migration.  A single instance has the empty key."""


class EntrySkipped(RaftplugError):
    """A call or timer had no effect, because it was aborted."""


class Abort(NamedTuple):
    """One piece of work that the group does not execute.

    Attributes:
        entry: the index of the log entry that would run it.
        work: names a call, a timer or a migration within that entry.
        cause: the name of the exception that it has raised on a leader.
    """

    entry: int
    work: str
    cause: str


def encode_aborts(aborts: Iterable[Abort]) -> bytes:
    """Return the payload of the no-op entry that logs these aborts."""
    return _MARK + codec.encode([[*abort] for abort in aborts])


def aborts_in(payload: bytes) -> list[Abort]:
    """Return the aborts in the payload of a no-op entry."""
    return [Abort(*fields) for fields in codec.decode(payload[len(_MARK) :])] if payload.startswith(_MARK) else []


def skip_text(entry: int, cause: str) -> str:
    """Return the caller's message for a call that was skipped or aborted because it raised `cause`."""
    return f"the call in entry {entry} had no effect: it raised {cause}, so the group has skipped it"


class Aborts:
    """The aborts that a state machine must repeat, and those that it has newly found.

    The state machine uses it during a job, and its replica between jobs.

    Attributes:
        known: for each entry, the cause of each piece of aborted work.
        found: the aborts that have yet to be logged.
        may_add: whether the job's entries are unsealed, so that their outcomes are this replica's to decide.
        entry: the entry that is being executed; 0 during other work, such as a read.
        calls: how many calls that entry has begun.  A transaction has several.
    """

    __slots__ = ("calls", "entry", "found", "known", "may_add")

    def __init__(self) -> None:
        self.known: dict[int, dict[str, str]] = {}
        self.found: list[Abort] = []
        self.may_add = True
        self.entry = 0
        self.calls = 0

    def learn(self, aborts: Iterable[Abort]) -> None:
        for entry, work, cause in aborts:
            self.known.setdefault(entry, {}).setdefault(work, cause)

    def cause_of(self, work: str) -> str | None:
        """Return why this work of the current entry is aborted; None if it is not."""
        return self.known.get(self.entry, {}).get(work)

    def add(self, work: str, raised: BaseException) -> str | None:
        """Abort work of the current entry that has raised, if that is allowed and called for.  Return the cause."""
        cause = exhaustion_in(raised)
        if cause is None or not self.may_add:
            return None
        self.found.append(Abort(self.entry, work, cause))
        place = place_of(raised) or "an unknown line"
        name = work.removesuffix(" of object ")  # A single instance has no key.
        _logger.error("in entry %d, %s raised %s at %s, and has no effect", self.entry, name, cause, place)
        return cause
