"""Routes a published message to tubes, as AMQP does.

A message is sent to an *exchange* with a routing key.  A *binding* connects an exchange to a tube, and has a kind:
"direct" takes the messages whose key equals its pattern, "topic" those whose key matches it, and "fanout" all of them.
A declared tube is bound to the exchange "" by its own name.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

from raftplug.errors import QuotaExceeded

MAX_BINDINGS: Final = 30_000
MAX_FANOUT: Final = 2_000
"""The maximum number of bindings in one index slot (see `_slot`), which bounds the work of routing one message."""
Binding = tuple[str, str, str]
"""Exchange, kind and pattern."""
_BINDING_BYTES: Final = 400  # The overhead that the quota charges for a binding, in addition to its names.


def binding_cost(tube: str, binding: Binding) -> int:
    """Return how many bytes a binding is charged against the quota."""
    return _BINDING_BYTES + len(tube) + sum(map(len, binding))


def matches(pattern: str, key: str) -> bool:
    """Return whether a topic pattern matches a routing key: `*` is one word, and `#` any number of words.

    Backtracking could take exponential time on a pattern with many `#`.  So all possible positions advance together,
    as the bits of one integer.
    """
    words = key.split(".")
    all_positions = (2 << len(words)) - 1
    positions_of: dict[str, int] = {}  # Bit n: this part of a pattern matches word n.
    for position, word in enumerate(words):
        positions_of[word] = positions_of.get(word, 0) | 1 << position
    positions_of["*"] = all_positions >> 1
    reached = 1  # Bit n: the pattern so far can match the first n words.
    for part in pattern.split("."):
        if part == "#":
            reached = (reached | -reached) & all_positions  # Sets every bit above the lowest one.
            continue
        reached = (reached & positions_of.get(part, 0)) << 1
    return bool(reached >> len(words))


def _slot(exchange: str, kind: str, pattern: str) -> tuple[str, str | None]:
    """Return the key under which a binding is stored in the routing index.

    A direct binding is stored under its exchange and exact routing key.  All topic and fanout bindings of an exchange
    share one key, and are checked one by one for every message.
    """
    if kind == "direct":
        return exchange, pattern
    return exchange, None


class Routes:
    """All bindings, and the lifetimes of the tubes that are not durable.

    Attributes:
        of_tube: the bindings of each tube that has any.
        temporary: the tubes that are deleted with their last pin, each with its limit of ready jobs (0 for no limit).
        ttls: how long a job may stay ready, for each temporary tube that has such a limit.
        auto_delete: an ordered set of the tubes that are deleted once they have neither a pin nor a job.
        exchanges: the number of bindings of each exchange that has any.
        size: how many bytes the bindings are charged against the quota.
    """

    def __init__(self) -> None:
        self.of_tube: dict[str, set[Binding]] = {}
        self.temporary: dict[str, int] = {}
        self.ttls: dict[str, int] = {}
        self.auto_delete: dict[str, None] = {}
        self.exchanges: Counter[str] = Counter()
        self._slots: dict[tuple[str, str | None], set[tuple[str, Binding]]] = {}
        self._count = 0
        self.size = 0

    def __len__(self) -> int:
        return self._count

    def bind(self, tube: str, binding: Binding, spare: int = 0) -> None:
        """Add a binding, unless it exists.  Raise QuotaExceeded if there is no room for it.

        `spare` bindings are allowed beyond the limit.
        """
        if binding in self.of_tube.get(tube, ()):
            return
        if self.count_in_slot(binding) >= MAX_FANOUT or self._count >= MAX_BINDINGS + spare:
            raise QuotaExceeded(f"the queue is limited to {MAX_BINDINGS:,} bindings, and {MAX_FANOUT:,} per message")
        self._add(tube, binding)

    def count_in_slot(self, binding: Binding) -> int:
        """Return how many bindings are stored in the index slot (see `_slot`) to which `binding` belongs."""
        return len(self._slots.get(_slot(*binding), ()))

    def _add(self, tube: str, binding: Binding) -> None:
        exchange, _, _ = binding
        self.exchanges[exchange] += 1
        self.of_tube.setdefault(tube, set()).add(binding)
        self._slots.setdefault(_slot(*binding), set()).add((tube, binding))
        self._count += 1
        self.size += binding_cost(tube, binding)

    def unbind(self, tube: str, binding: Binding) -> None:
        """Remove a binding, if it exists."""
        if binding not in self.of_tube.get(tube, ()):
            return
        exchange, _, _ = binding
        slot = _slot(*binding)
        self.of_tube[tube].remove(binding)
        self._slots[slot].remove((tube, binding))
        self._count -= 1
        self.size -= binding_cost(tube, binding)
        self.exchanges[exchange] -= 1
        if not self.exchanges[exchange]:
            del self.exchanges[exchange]
        if not self.of_tube[tube]:
            del self.of_tube[tube]
        if not self._slots[slot]:
            del self._slots[slot]

    def unbind_all(self, tube: str) -> None:
        """Remove the bindings of a tube."""
        for binding in list(self.of_tube.get(tube, ())):
            self.unbind(tube, binding)

    def compared(self, exchange: str) -> int:
        """Return how many topic and fanout bindings each message for an exchange is compared with."""
        return len(self._slots.get((exchange, None), ()))

    def tubes(self, exchange: str, key: str) -> list[str]:
        """Return the tubes that get a message.  They are sorted, so that all replicas give the copies the same ids."""
        direct = self._slots.get((exchange, key), ())
        others = self._slots.get((exchange, None), ())
        return sorted(
            {tube for tube, (_, kind, pattern) in (*direct, *others) if kind != "topic" or matches(pattern, key)}
        )

    def capture(self) -> list[Any]:
        """Return a copy of the bindings and of the temporary tubes, for a snapshot."""
        return [[(tube, sorted(bindings)) for tube, bindings in self.of_tube.items()], dict(self.temporary)]

    def load(self, tubes: Any, temporary: dict[str, int]) -> None:
        """Restore this object, which must be empty, from a snapshot.  The arguments are what `capture` returned."""
        self.temporary = temporary
        for tube, bindings in tubes:
            for binding in bindings:
                self._add(tube, tuple(binding))
