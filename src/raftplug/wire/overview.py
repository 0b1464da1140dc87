"""One node's view of a group: a row of the summary that `raftplug.node.monitoring.overview` builds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from raftplug.base.ids import Id

MOST_ROWS: Final = 100
MOST_PROBLEMS: Final = 3  # Per row.
# Clients of every release compare these states.
UNAVAILABLE: Final = ("failed", "no quorum", "no leader", "not started", "unknown")
STATES: Final = (*UNAVAILABLE, "degraded", "waiting", "ok")
"""The possible states of a group, worst first."""


class GroupRow(NamedTuple):
    """One node's view of a group.  A node that does not run the group knows only the first three fields.

    Attributes:
        name: the group's name.
        state: one of `STATES`.
        machine: the name of the group's state machine.
        up: the number of voters that count towards a quorum, as far as the node can tell.
        problems: the code, text and remedy of each problem that concerns only this group.
    """

    name: str
    state: str
    machine: str
    machine_version: int | None = None
    leader: Id | None = None
    term: int = 0
    voters: Sequence[Id] = ()
    up: int | None = None
    problems: Sequence[Sequence[str]] = ()


def rank(row: GroupRow) -> tuple[int, str]:
    """Return the sort key for a row: the worst state first, then by name."""
    return STATES.index(row.state), row.name


def read_row(data: Any) -> GroupRow | None:
    """Parse a row received from another process.  Return None if it is invalid."""
    match data:
        case [str(), str(state), str(), version, leader, int(), [*voters], up, [*texts], *_]:
            has_numbers = isinstance(version, int | None) and isinstance(up, int | None)
            has_ids = isinstance(leader, int | str | None) and all(isinstance(id, int | str) for id in voters)
            if has_numbers and has_ids and state in STATES:
                valid = [each for each in texts if isinstance(each, list) and [*map(type, each)] == [str] * 3]
                return GroupRow._make([*data[:8], valid[:MOST_PROBLEMS]])
    return None
