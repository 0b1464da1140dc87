"""Explains a refusal by a group that runs another state machine than its client expects."""

from __future__ import annotations

from typing import Final

from raftplug.client.client import Client
from raftplug.errors import InvalidArgument, RaftplugError
from raftplug.facade import Steps
from raftplug.kit.ops import short

__all__ = ["require_machine"]

_INFO_S: Final = 2.0


def require_machine(client: Client, name: str, *aliases: str) -> Steps[None]:
    """Ask the group for its state machine, after a request was refused.  Returns if it matches or is unknown.

    Args:
        client: of the group.
        name: of the expected machine.  Any name that contains it matches, in any case: a node that was given a class
            reports the class's name.
        aliases: other names that match, exactly.

    Raises:
        InvalidArgument: the group runs another state machine.
    """
    try:
        found = (yield client.info_async(_INFO_S))["machine"]
    except RaftplugError:
        return
    if found and name.lower() not in found.lower() and found not in aliases:
        raise InvalidArgument(f"the group runs the state machine {short(found)}, not {name!r}: choose another group")
