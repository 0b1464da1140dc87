"""Notices when a call changes a module's container or a default argument in a way that the scan cannot see."""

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
    """The small containers outside the state that a class's code uses, and a copy of each.

    Args:
        found: the name and the container.
    """

    def __init__(self, found: Iterable[tuple[str, Any]]) -> None:
        self._names: list[str] = []
        self.values: list[Any] = []
        room = _MOST_ITEMS
        for name, value in found:
            if type(value) in (list, dict, set) and (left := _room_after(value, room)) >= 0:
                self._names.append(name)
                self.values.append(value)
                room = left
        self._copies = deepcopy(self.values)

    def begin(self) -> None:
        """Before a call: other code may have changed them."""
        if self.values != self._copies:
            self._copies = deepcopy(self.values)

    def end(self) -> None:
        """After a call: take back its changes.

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
                (value.extend if type(value) is list else value.update)(copy)
        raise ReadOnlyState(f"the call changed {changed[0]}, which is outside the state: use copy.deepcopy on it first")


def _room_after(value: Any, room: int) -> int:
    """The room that is left after the items of a value; negative also if it holds other objects."""
    if type(value) in _IMMUTABLE:
        return room - 1
    if type(value) not in (list, tuple, dict, set, frozenset) or len(value) >= room:
        return -1
    for each in value.values() if type(value) is dict else value:
        if (room := _room_after(each, room - 1)) < 0:
            break
    return room
