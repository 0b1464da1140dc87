"""Explains a refusal by a group that runs another state machine than its client expects."""

from __future__ import annotations

from typing import Final

from raftplug.client.client import Client
from raftplug.errors import InvalidArgument, RaftplugError
from raftplug.facade import Steps
from raftplug.kit.ops import short

__all__ = ["require_machine"]

_INFO_S: Final = 2.0


class WrongMachine(InvalidArgument):
    """The group runs another state machine than `wanted`.  A command that raises it names the groups that run that."""

    def __init__(self, message: str, wanted: str = "") -> None:
        super().__init__(message)
        self.wanted = wanted


def require_machine(client: Client, name: str, *aliases: str) -> Steps[None]:
    """Check the group's state machine after a refused request.  Returns if it matches or is unknown.

    Args:
        client: a client of the group.
        name: the expected machine's name.  Any name that contains it matches, ignoring case: a node that was given a
            class reports the class's name.
        aliases: other names that match, exactly.

    Raises:
        InvalidArgument: the group runs another state machine.
    """
    try:
        found = (yield client.info_async(_INFO_S))["machine"]
    except RaftplugError:
        return
    if found and name.lower() not in found.lower() and found not in aliases:
        raise WrongMachine(f"the group runs the state machine {short(found)}, not {name!r}: choose another group", name)
