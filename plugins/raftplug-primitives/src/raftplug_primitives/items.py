"""`Maps`: named maps, whose items may belong to a ticket and end with it.  A data structure of the state machine."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, Final

from raftplug.kit.state import hash_of, size_of

Key = str | int | bytes
Place = tuple[str, Key]
"""The name of a map, and a key in it."""
FIRST_STAGED: Final = -(1 << 31)
"""The place of the first item that a staged write puts into a queue.  Other places are not negative."""
_RESTORED_AT_ONCE: Final = 1_000
_SIZE_BITS: Final = 64
_SIZE: Final = (1 << _SIZE_BITS) - 1
_owner: Final = itemgetter(1)
_weight: Final = itemgetter(2)


Item = tuple[Any, int | None, int]
"""An item of a map: its value, the ticket with which it ends or None, and its weight (see `weigh`).

The garbage collector stops tracking a plain tuple.  The weight is kept so that replacing the item hashes nothing.
"""


class _Part:
    """A map, or the items in it of one owner.  Its `weight` lets it be removed without hashing each item."""

    __slots__ = ("captures", "changed_at", "items", "weight")

    def __init__(self, items: dict[Key, Item], weight: int = 0, captures: int = 0) -> None:
        self.items = items
        self.weight = weight
        self.captures = captures
        self.changed_at = 0


class Maps:
    """Maps from a str, int or bytes to plain data.  A map exists while it has items.

    `index` is always that of the entry that makes the change.
    """

    def __init__(self) -> None:
        self._maps: dict[str, _Part] = {}
        self._owned: dict[int, dict[str, _Part]] = {}
        self._weight = 0
        self._captures = 0  # A map that is older than the last snapshot is copied before it is changed.

    def sum(self) -> int:
        """The sum of the hashes of all items."""
        return sum_of(self._weight)

    def size(self, name: str | None = None) -> int:
        """The encoded bytes of a map, or of all."""
        return (self._weight if name is None else self._maps[name].weight if name in self._maps else 0) & _SIZE

    def get(self, place: Place) -> Item | None:
        """An item; None if there is none."""
        return self.items(place[0]).get(place[1])

    def items(self, name: str) -> dict[Key, Item]:
        """The items of a map, in the order in which their keys were added."""
        return self._maps[name].items if name in self._maps else {}

    def names(self) -> list[str]:
        """The names of all maps."""
        return list(self._maps)

    def changed_at(self, name: str) -> int:
        """The index of the entry that changed the map last; 0 if it is empty."""
        return self._maps[name].changed_at if name in self._maps else 0

    def set_all(self, name: str, items: dict[Key, Item], weight: int, index: int) -> None:
        """Store items that have one owner, given their weight."""
        if not items:
            return
        present, owner = self.items(name), _owner(next(iter(items.values())))
        replaced = [*filter(None, map(present.get, items))] if present else []
        if not {None}.issuperset(map(_owner, replaced)):
            for key in filter(present.__contains__, items):
                self._disown(name, key, present[key])
        self._change(name, weight - sum(map(_weight, replaced)), index).update(items)
        if owner is not None:
            owned = self._owned.setdefault(owner, {}).setdefault(name, _Part({}))
            owned.items.update(items)
            owned.weight += weight

    def remove(self, place: Place, index: int) -> bool:
        """Remove an item.  Returns whether it was there."""
        (name, key), item = place, self.get(place)
        if item is not None:
            self._disown(name, key, item)
            self._remove(name, (key,), _weight(item), index)
        return item is not None

    def clear(self, name: str) -> None:
        """Remove a map."""
        if (found := self._maps.pop(name, None)) is not None:
            self._weight -= found.weight
            for owner in set(map(_owner, found.items.values())) - {None}:
                del self._owned[owner][name]

    def remove_owned(self, owner: int, index: int) -> Iterable[str]:
        """Remove the items of a ticket that has ended.  Returns the names of their maps."""
        owned = self._owned.pop(owner, {})
        for name, part in owned.items():
            self._remove(name, part.items, part.weight, index)
        return owned

    def snapshot(self) -> Iterator[Any]:
        """`[name, index, rows]` of each map as it is now.  Values are replaced, never modified: they need no copy."""
        self._captures += 1
        return (
            [name, part.changed_at, ([key, *item[:2]] for key, item in part.items.items())]
            for name, part in dict(self._maps).items()
        )

    def restore(self, snapshot: Iterable[Any]) -> None:
        """Replace all maps by those that `snapshot` returned."""
        self._maps, self._owned, self._weight = {}, {}, 0
        for name, index, rows in snapshot:
            for owner, owned in groupby(rows, itemgetter(2)):
                while values := {key: value for key, value, _ in islice(owned, _RESTORED_AT_ONCE)}:
                    items = items_of(name, values, owner)
                    self.set_all(name, items, weight_in(items, items), index)

    def _change(self, name: str, weight: int, index: int) -> dict[Key, Item]:
        """Account for a change, and return the items in which to make it."""
        part = self._maps.get(name)
        if part is None or part.captures != self._captures:
            part = self._maps[name] = _Part(self.items(name).copy(), part.weight if part else 0, self._captures)
        part.changed_at = index
        part.weight += weight
        self._weight += weight
        return part.items

    def _remove(self, name: str, keys: Iterable[Key], weight: int, index: int) -> None:
        items = self._change(name, -weight, index)
        for key in keys:
            del items[key]
        if not items:
            del self._maps[name]

    def _disown(self, name: str, key: Key, item: Item) -> None:
        _, owner, weight = item
        if owner is not None:
            owned = self._owned[owner][name]
            owned.weight -= weight
            del owned.items[key]
            if not owned.items:
                del self._owned[owner][name]


def hashed_bytes(item: Any) -> bytes:
    """Replicas of different releases compare digests, so this encoding is fixed."""
    if type(item) is tuple and item[2] < 0:  # Staged for a queue, and hashed before its serial was known.
        item = item[0], 0, *item[2:]
    return ascii(item).encode()


def items_of(name: str, values: dict[Key, Any], owner: int | None) -> dict[Key, Item]:
    """Values as items of a map."""
    return {key: (value, owner, weigh([(name, key), [value, owner]])) for key, value in values.items()}


def weigh(row: Any) -> int:
    """An item's hash above its size: one sum keeps both."""
    return hash_of(hashed_bytes(row)) << _SIZE_BITS | size_of(row)


def weight_in(items: dict[Key, Item], keys: Iterable[Key]) -> int:
    """The weight of the items that are under these keys."""
    return sum(map(_weight, filter(None, map(items.get, keys))))


def bytes_of(weight: int) -> int:
    """The encoded bytes of the items that have this weight."""
    return weight & _SIZE


def sum_of(weight: int) -> int:
    """The sum of their hashes."""
    return weight >> _SIZE_BITS
