"""Two cases in which a proxy gives each keyword argument the position that it has in the caller's own code.

- The nodes of release 0.1.1 take a call only as a list of positional arguments.  That release runs only classes without
  the base class, so their proxies send positions while it may be in the group.
- Up to release 0.5.0, all proxies sent positions.  So a program may pass keywords to a method whose decorator takes
  only `*args`, although Python itself would refuse that call.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from inspect import CO_VARARGS, CO_VARKEYWORDS, Signature, isfunction, unwrap
from typing import Any, Final
from weakref import WeakKeyDictionary

from raftplug._base.protocol import CLOSES_SESSIONS
from raftplug.classes.calls import UNKNOWN
from raftplug.errors import QueryFailed, Unavailable, Unconfirmed

_SCALARS: Final = (type(None), bool, int, float, str, bytes)
_ATTEMPT_S: Final = 0.5
_PAUSE_S: Final = 30.0

_next_attempts: Final[WeakKeyDictionary[Any, float]] = WeakKeyDictionary()
"""For each client whose group could not be upgraded, when to try again.  A failed attempt delays its call."""


def as_list(name: str, signature: Signature, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Any] | None:
    """Return a valid call with positional arguments only; None if it cannot be written so."""
    request = [name, *args]
    unplaced = dict(kwargs)
    later_parameters = list(signature.parameters.values())[len(args) :]
    for parameter in later_parameters:
        if not unplaced or parameter.kind is not parameter.POSITIONAL_OR_KEYWORD:
            break
        if parameter.name not in unplaced and type(parameter.default) not in _SCALARS:
            # Its default would have to fill the gap, but a tuple, a sentinel or a shared list does not arrive as
            # itself.
            break
        request.append(unplaced.pop(parameter.name, parameter.default))
    return None if unplaced else request


def needs_positions(method: Any) -> bool:
    """Return whether one of a method's decorators passes on `*args`, but no keywords."""
    return hasattr(unwrap(method, stop=_takes_only_positions), "__wrapped__")


def _takes_only_positions(wrapper: Any) -> bool:
    return isfunction(wrapper) and wrapper.__code__.co_flags & (CO_VARARGS | CO_VARKEYWORDS) == CO_VARARGS


def has_refused_keywords(error: QueryFailed) -> bool:
    """Return whether the node that answered a read did not know the form of a call with keywords."""
    return error.kind == "ValueError" and error.message.startswith(UNKNOWN)


def takes_keywords(client: Any, left: Callable[[], float | None]) -> bool:
    """Return whether a group has protocol 2, which excludes release 0.1.1.  Upgrade it if all members support that.

    Args:
        client: a client of the group.
        left: returns the seconds that the call has left.

    Raises:
        Unavailable: the group did not answer in time.
    """
    if time.monotonic() >= _next_attempts.get(client, 0.0):
        try:
            client.upgrade_protocol(_attempt_seconds(left()))
        except Unconfirmed:
            if _upgrade_after_election(client, left):
                return True
            _next_attempts[client] = time.monotonic() + _PAUSE_S
        except Unavailable:
            return False
        else:
            return True
    protocol: int = client.info(left())["protocol"] or 1
    return protocol >= CLOSES_SESSIONS


def _upgrade_after_election(client: Any, left: Callable[[], float | None]) -> bool:
    """Wait for a leader, try the upgrade once more, and return whether it succeeded.

    The first attempt may have timed out in an election, which is no sign of an old member.
    """
    client.members(left())
    with suppress(Unconfirmed):
        client.upgrade_protocol(_attempt_seconds(left()))
        return True
    return False


def _attempt_seconds(left: float | None) -> float:
    """Return the timeout of an upgrade.  Beside an old member it runs out, so most of the time stays for the call."""
    return _ATTEMPT_S if left is None else min(_ATTEMPT_S, left / 4)
