"""Answers the query for an object's stored form.  This is the only part of this package that runs on a node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftplug.classes.store.store import Store, Table
from raftplug.classes.tracking.current import here
from raftplug.errors import TooLarge

if TYPE_CHECKING:
    from raftplug.classes.ledger.ledger import Ledger
    from raftplug.classes.state import State

_LARGEST_INSTANCE: Final = 1 << 20  # Limited because encoding blocks calls.  Keyed objects have a similar limit.


def stored_form(state: State, store: Store, ledger: Ledger) -> list[Any] | None:
    """Return an object in its stored form, for `raftplug objects show`: [class version, encoded state, clock offset].

    The object is the one whose key the query names (`here.key`), or else the group's single instance.  Return None if
    that key has no object.  The clock offset is the wall clock minus the logged time in µs, or None if that is unknown.
    It lets the caller show timer deadlines as dates.
    """
    if here.key is not None:
        if Table(store, "objects").get(here.key) is None:
            return None
    elif state.version == 0 or state.measured().total + ledger.failed_timers.size > _LARGEST_INSTANCE:
        raise TooLarge("this state can be read only from a snapshot")
    clock_offset_us = None
    if state.at is not None and state.at.wall_us:
        clock_offset_us = state.at.wall_us - state.at.time_us
    return [state.version, state.dump(), clock_offset_us]
