"""How long the transport waits for a server: its own timeouts, unless the user's are longer.

A shorter one is ignored.  An application may share a URL that is tuned for a cache, where giving up early costs little;
here each lost connection loses messages, and may cost an election.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftplug.transport.redis.errors import ANSWER_S, CONNECT_S

NAMES: Final = ("socket_timeout", "socket_connect_timeout")
_LONGEST_S: Final = 86_400.0


def lengthened(arguments: Mapping[str, Any]) -> dict[str, float]:
    """Return both timeouts, given the user's arguments of a connection."""
    return {name: _at_least(CONNECT_S, arguments.get(name)) for name in NAMES}


def for_handshake(arguments: Mapping[str, Any]) -> dict[str, float]:
    """Return the timeouts for opening a connection.  redis-py uses both for that, so either one must suffice."""
    return dict.fromkeys(NAMES, max(lengthened(arguments).values()))


def answer_s(arguments: Mapping[str, Any]) -> float:
    """Return for how long an open connection may owe a reply."""
    return _at_least(ANSWER_S, arguments.get("socket_timeout"))


def _at_least(least_s: float, given: object) -> float:
    return min(given, _LONGEST_S) if isinstance(given, int | float) and given > least_s else least_s
