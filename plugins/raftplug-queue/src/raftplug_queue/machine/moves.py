"""Remembers the new ids of messages that moved to the end of their tubes when a lease ended.

The lease's worker may still finish such a message, and acknowledge it by its old id.  If that had no effect, a task
that always outlives its lease would run forever.
"""

from typing import Final

from raftplug_queue.machine.requests import SECOND
from raftplug_queue.machine.values import Value, Values

_SLOTS: Final = 4096  # A newer move replaces the one in its slot.  The older message then only runs once more.
_LIFETIME_US: Final = 86_400 * SECOND


def _key(id: int) -> str:
    return f"\0{id % _SLOTS}"  # Clients' keys have no control characters.


def record(values: Values, old_id: int, new_id: int, now: int) -> None:
    """Remember that a message has got a new id at the logged time `now`."""
    values.put(_key(old_id), Value(note=(old_id, new_id), until=now + _LIFETIME_US))


def current_id(values: Values, id: int) -> int:
    """Return the latest known id of the message that once had `id`."""
    while (move := values.get(_key(id))) is not None and move.note[0] == id:
        id = move.note[1]
    return id
