"""A group as one node sees it: a row of the summary that `raftplug.node.monitoring.overview` makes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from raftplug._base.ids import Id

MOST_ROWS: Final = 100
MOST_PROBLEMS: Final = 3  # Of one row.
UNAVAILABLE: Final = ("failed", "no quorum", "no leader", "not started", "unknown")
STATES: Final = (*UNAVAILABLE, "degraded", "waiting", "ok")
"""Worst first."""


class GroupRow(NamedTuple):
    """A node that does not run the group knows only the first three fields.

    Attributes:
        up: the number of voters that count for a quorum, as far as the node can tell.
        problems: the code, text and remedy of those that concern only this group.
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
    """The order of rows: the worst state first, then by name."""
    return STATES.index(row.state), row.name


def read_row(data: Any) -> GroupRow | None:
    """A row from another process; None if it is invalid."""
    match data:
        case [str(), str(state), str(), version, leader, int(), [*voters], up, [*texts], *_]:
            has_numbers = isinstance(version, int | None) and isinstance(up, int | None)
            has_ids = isinstance(leader, int | str | None) and all(isinstance(id, int | str) for id in voters)
            if has_numbers and has_ids and state in STATES:
                valid = [each for each in texts if isinstance(each, list) and [*map(type, each)] == [str] * 3]
                return GroupRow._make([*data[:8], valid[:MOST_PROBLEMS]])
    return None
