"""Sends requests to the state machine, and explains a refusal."""

from __future__ import annotations

import math
from typing import Any, Final

from raftplug import Client, Future
from raftplug.errors import InvalidArgument, QueryFailed, RaftplugError, TransitionFailed
from raftplug.facade import Steps
from raftplug.kit.keepalive import clock

_INFO_S: Final = 2.0


def answered(client: Client, request: Future) -> Steps[Any]:
    """The result of a request.  If the group refused it because it runs another state machine, the error says so."""
    try:
        return (yield request)
    except (TransitionFailed, QueryFailed) as error:
        try:
            name = (yield client.info_async(_INFO_S))["machine"]
        except RaftplugError:
            raise error from None
        if name is None or "primitives" in name.lower():
            raise
        raise InvalidArgument(
            f"the group runs the state machine {name!r}, not 'primitives': choose another group"
        ) from error


def proposed(client: Client, transition: dict[str, Any], timeout: float | None = 10.0) -> Steps[Any]:
    """The result of a transition.  A refusal by the state machine is raised as InvalidArgument."""
    try:
        return (yield from answered(client, client.propose_async(transition, timeout)))
    except TransitionFailed as error:
        raise InvalidArgument(error.message) from None


def read(client: Client, query: dict[str, Any], timeout: float = 10.0) -> Steps[Any]:
    """The answer to a query."""
    return (yield from answered(client, client.read_async(query, timeout)))


def end_of(timeout: float | None) -> float:
    """The `clock` reading at which a timeout that starts now expires."""
    return math.inf if timeout is None else clock() + timeout


def left_until(end: float) -> float:
    """Seconds until a `clock` reading; never negative."""
    return max(0.0, end - clock())
