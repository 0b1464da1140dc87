"""What to try after a command's request has failed.

Errors are recognized by their text: that of a failed transition is replicated, so no release changes it.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftplug.errors import ClusterError, InvalidArgument, QueryFailed, RaftplugError, TransitionFailed

if TYPE_CHECKING:
    from raftplug.client.client import Client

_LOOKUP_S: Final = 2.0
_MOST_NAMES: Final = 5


def hint(error: RaftplugError, group: str, connect: Callable[[], Client]) -> str | None:
    """The next step after a request to `group` has raised `error`, if one is known."""
    text, status = str(error), f"`raftplug status --group {group}`"
    if isinstance(error, ClusterError):
        if "no leader answered" in text:
            return f"a majority of the voters must be running: see {status}"
        if "no node of group" in text:
            return "`raftplug status` without --group lists the groups, including those that are not started"
    elif isinstance(error, InvalidArgument) and (wanted := re.search(r"'([^']+)': choose another group$", text)):
        names = [name for name, machine in _machines(connect).items() if machine == wanted[1]]
        return f"give --group {_choice(names)}" if names else "give --group; `raftplug status` lists the groups"
    elif isinstance(error, QueryFailed | TransitionFailed):
        if error.kind == "UpgradePending":
            return f"if every member does, `migrate` may have failed: see {status}"
        if error.message.startswith("a list is wanted"):
            if isinstance(error, QueryFailed):
                return "for a method that changes the state, use `raftplug propose`"
            return "for a method that only reads, use `raftplug read`"
        if error.message.startswith(("op must be", 'a dict like {"op"')):
            others = _machines(connect)
            if (machine := others.pop(group, None)) and others:
                return f"group {group} runs {machine}; for another group, give --group {_choice(list(others))}"
    return None


def _machines(connect: Callable[[], Client]) -> dict[str, str]:
    """The state machine of each active group; empty if the cluster does not tell."""
    try:
        with connect() as client:
            return {each["name"]: each["machine"] for each in client.groups(_LOOKUP_S) if each["state"] == "active"}
    except RaftplugError:
        return {}


def _choice(names: list[str]) -> str:
    return " or ".join(names[:_MOST_NAMES]) + (" …" if names[_MOST_NAMES:] else "")
