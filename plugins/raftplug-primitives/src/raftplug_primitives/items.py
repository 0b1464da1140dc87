"""`Maps`: named maps, whose items may belong to a ticket and end with it.  A data structure of the state machine."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

Key = str | int | bytes
Place = tuple[str, Key]
"""The name of a map, and a key in it."""


class Item(NamedTuple):
    """An item of a map.

    Attributes:
        value: plain data.
        owner: the ticket with which it ends; None if it stays.
    """

    value: Any
    owner: int | None


class Maps:
    """Maps from a str, int or bytes to plain data.  A map exists while it has items."""

    def __init__(self) -> None:
        self._maps: dict[str, dict[Key, Item]] = {}
        self._changed_at: dict[str, int] = {}
        self._owned: dict[int, dict[Place, None]] = {}

    def __iter__(self) -> Iterator[Place]:
        return ((name, key) for name, items in self._maps.items() for key in items)

    def get(self, place: Place) -> Item | None:
        """An item; None if there is none."""
        return self._maps.get(place[0], {}).get(place[1])

    def items(self, name: str) -> dict[Key, Item]:
        """The items of a map, in the order in which their keys were added."""
        return self._maps.get(name, {})

    def changed_at(self, name: str) -> int:
        """The index of the entry that changed the map last; 0 if it is empty."""
        return self._changed_at.get(name, 0)

    def set(self, place: Place, item: Item, index: int) -> None:
        """Store an item, by the entry at `index`."""
        name, key = place
        self._disown(place)
        self._maps.setdefault(name, {})[key] = item
        self._changed_at[name] = index
        if item.owner is not None:
            self._owned.setdefault(item.owner, {})[place] = None

    def remove(self, place: Place, index: int) -> bool:
        """Remove an item, by the entry at `index`.  Returns whether it was there."""
        name, key = place
        if self.get(place) is None:
            return False
        self._disown(place)
        del self._maps[name][key]
        self._changed_at[name] = index
        if not self._maps[name]:
            del self._maps[name], self._changed_at[name]
        return True

    def owned(self, owner: int) -> list[Place]:
        """The items that belong to a ticket."""
        return list(self._owned.get(owner, ()))

    def snapshot(self) -> list[Any]:
        """`[name, index, items]` of each map.  Values are replaced, never modified, so they need no copy."""
        return [[name, self._changed_at[name], dict(items)] for name, items in self._maps.items()]

    def restore(self, snapshot: Iterable[Any]) -> None:
        """Replace all maps by those that `snapshot` returned."""
        self._maps, self._changed_at, self._owned = {}, {}, {}
        for name, index, items in snapshot:
            for key, item in items.items():
                self.set((name, key), Item(*item), index)

    def _disown(self, place: Place) -> None:
        item = self.get(place)
        if item is not None and item.owner is not None:
            del self._owned[item.owner][place]
            if not self._owned[item.owner]:
                del self._owned[item.owner]
