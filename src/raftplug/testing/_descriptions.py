"""Describes conditions and replicas, for the messages of waits that have timed out."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftplug.base.constants import ROLE_NAMES

if TYPE_CHECKING:
    from raftplug.base.ids import Id
    from raftplug.core import Raft
    from raftplug.node.loop import NodeLoop

_MAX_SOURCE_CHARACTERS: Final = 300
_MAX_REPLICAS: Final = 30
_STATUS_FIELDS: Final = ("term", "commit", "last", "applied")


def describe_condition(condition: Callable[..., Any]) -> str:
    """Return a lambda's source text, or the name of any other callable, with its file and line if it has any."""
    while isinstance(condition, partial):
        condition = condition.func
    name = getattr(condition, "__qualname__", type(condition).__name__).rpartition("<locals>.")[2]
    try:
        lines, number = inspect.getsourcelines(condition)
    except (OSError, TypeError):  # It is compiled, or was typed at a prompt.
        return f"`{name}`"
    text = " ".join(map(str.strip, lines))[:_MAX_SOURCE_CHARACTERS] if name == "<lambda>" else name
    return f"`{text}` ({Path(inspect.getfile(inspect.unwrap(condition))).name}:{number})"


def describe_raft(raft: Raft) -> str:
    """Return a replica's role, term, leader and log positions.  The text is the same on both cores."""
    return (
        f"{ROLE_NAMES[raft.role]}, term {raft.term}, leader {raft.leader}, commit {raft.commit}, "
        f"last index {raft.log.last_index}"
    )


def describe_loops(loops: Iterable[tuple[Id, NodeLoop | None]]) -> list[str]:
    """Return one line for each replica of these nodes.  It only reads attributes, so it also works if a node hangs."""
    lines = []
    for id, loop in loops:
        if loop is None:
            lines.append(f"{id}: not running")
            continue
        for group, driver in list(loop.drivers.items()):
            lines.append(f"{id}/{group}: {describe_raft(driver.raft)}, applied {driver.applied}")
    return lines


def describe_status(status: Mapping[str, Any]) -> list[str]:
    """Return lines for a result of `Client.status`: one for the group's leader, and one for each node."""
    lines = [f"the group's leader: {status['leader']}"]
    for row in status["nodes"]:
        facts = [f"{name} {row[name]}" for name in _STATUS_FIELDS if row.get(name) is not None]
        lines.append(", ".join([f"{row['id']}: {row.get('role') or 'no response'}", *facts]))
    return lines


def with_replicas(message: str, lines: list[str]) -> str:
    """Return `message`, followed by the indented descriptions of replicas."""
    if len(lines) > _MAX_REPLICAS:
        lines = [*lines[:_MAX_REPLICAS], f"and {len(lines) - _MAX_REPLICAS} more"]
    return "\n  ".join([message, *lines])
