"""Notices when a call changes a container outside the state, such as a module's list or a default argument.

No snapshot holds such a change, so a replica that restarts would lose it and differ from the others.  The scan of the
bytecode (../scan/) finds the obvious cases when the class is defined, but not a change through an alias.  So the small
containers that the code uses are compared with copies after each call.
"""

from __future__ import annotations

from collections.abc import Iterable
from copy import deepcopy
from typing import Any, Final

from raftplug.errors import ReadOnlyState
from raftplug.typed.scalars import SCALARS
from raftplug.typed.types import ATOMS

_MOST_ITEMS: Final = 200  # Of all containers together: they are compared in every call.
_IMMUTABLE: Final = frozenset({*ATOMS, *SCALARS})


class Constants:
    """Watches the small containers outside the state that a class's code uses.

    Args:
        found: the name and the value of each constant that the code uses.
    """

    def __init__(self, found: Iterable[tuple[str, Any]]) -> None:
        self._names: list[str] = []
        self.values: list[Any] = []
        room = _MOST_ITEMS
        for name, value in found:
            if type(value) not in (list, dict, set):
                continue
            room_left = _room_after(value, room)
            if room_left >= 0:
                self._names.append(name)
                self.values.append(value)
                room = room_left
        self._copies = deepcopy(self.values)

    def begin(self) -> None:
        """Refresh the copies before a call, so that it is not blamed for what other code has changed."""
        if self.values != self._copies:
            self._copies = deepcopy(self.values)

    def end(self) -> None:
        """Undo the changes that a call has made to the containers.

        Raises:
            ReadOnlyState: there were some.
        """
        if self.values == self._copies:
            return
        changed = []
        for name, value, copy in zip(self._names, self.values, deepcopy(self._copies), strict=True):
            if value != copy:
                changed.append(name)
                value.clear()
                if type(value) is list:
                    value.extend(copy)
                else:
                    value.update(copy)
        raise ReadOnlyState(f"the call changed {changed[0]}, which is outside the state: use copy.deepcopy on it first")


def _room_after(value: Any, room: int) -> int:
    """Return `room` less the number of items in a value; negative if they do not fit.

    It is also negative if the value holds objects of other classes, whose copies need not compare equal.
    """
    if type(value) in _IMMUTABLE:
        return room - 1
    if type(value) not in (list, tuple, dict, set, frozenset) or len(value) >= room:
        return -1
    items = value.values() if type(value) is dict else value
    for item in items:
        room = _room_after(item, room - 1)
        if room < 0:
            break
    return room
