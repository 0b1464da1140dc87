"""Errors of calls with several steps: once one step may have taken effect, none says "certainly not executed" alone."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from raftplug.errors import NotLeader, Overloaded, RaftplugError, SessionExpired, Unavailable, Unconfirmed

__all__ = ["may_take_effect", "unconfirmed"]


class _UnconfirmedNotLeader(Unconfirmed, NotLeader):
    pass


class _UnconfirmedOverloaded(Unconfirmed, Overloaded):
    pass


class _UnconfirmedSessionExpired(Unconfirmed, SessionExpired):
    pass


_COUNTERPARTS: Final[dict[type[RaftplugError], type[Unconfirmed]]] = {
    Unavailable: Unconfirmed,
    NotLeader: _UnconfirmedNotLeader,
    Overloaded: _UnconfirmedOverloaded,
    SessionExpired: _UnconfirmedSessionExpired,
}


def unconfirmed(error: RaftplugError, note: str) -> RaftplugError:
    """Convert an error that means "not executed" into an `Unconfirmed`.  Return any other error unchanged.

    Args:
        error: if it is a NotLeader, Overloaded or SessionExpired, the result is one too.
        note: says what may have happened; the message ends with it.
    """
    for kind, counterpart in _COUNTERPARTS.items():
        if isinstance(error, kind) and not isinstance(error, Unconfirmed):
            result = counterpart(f"{error}; {note}")
            vars(result).update(vars(error))
            return result
    return error


@contextmanager
def may_take_effect(note: str) -> Iterator[None]:
    """Enclose the steps during which a change may take effect.  Errors in the block pass through `unconfirmed`."""
    try:
        yield
    except RaftplugError as error:
        if (result := unconfirmed(error, note)) is error:
            raise
        raise result from error
