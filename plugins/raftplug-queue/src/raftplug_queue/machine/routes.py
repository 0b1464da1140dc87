"""Bindings from exchanges to tubes, as in AMQP.  A declared tube is bound to the exchange "" by its own name."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from raftplug.errors import QuotaExceeded

MAX_BINDINGS: Final = 30_000
MAX_FANOUT: Final = 2_000
"""Bindings that one message is compared with."""
Binding = tuple[str, str, str]
"""Exchange, kind and pattern."""


def matches(pattern: str, key: str) -> bool:
    """Whether a topic pattern matches, in linear time: `*` is one word, and `#` any number of words."""
    words = key.split(".")
    everywhere = (2 << len(words)) - 1
    places: dict[str, int] = {}
    for place, word in enumerate(words):
        places[word] = places.get(word, 0) | 1 << place
    places["*"] = everywhere >> 1
    reached = 1  # Bit n: the pattern so far can match the first n words.
    for part in pattern.split("."):
        reached = (reached | -reached) & everywhere if part == "#" else (reached & places.get(part, 0)) << 1
    return bool(reached >> len(words))


def _slot(exchange: str, kind: str, pattern: str) -> tuple[str, str | None]:
    return exchange, pattern if kind == "direct" else None


class Routes:
    """All bindings.

    Attributes:
        of_tube: the bindings of each tube that has any.
        temporary: the tubes that end with their last pin, each with its limit of ready jobs, or 0.
        ttls: how long a job may stay ready in a temporary tube, where that is limited.
        fleeting: the tubes that end once they have neither a pin nor a job.
    """

    def __init__(self) -> None:
        self.of_tube: dict[str, set[Binding]] = {}
        self.temporary: dict[str, int] = {}
        self.ttls: dict[str, int] = {}
        self.fleeting: dict[str, None] = {}
        self.exchanges: Counter[str] = Counter()  # Their numbers of bindings.
        self._slots: dict[tuple[str, str | None], set[tuple[str, Binding]]] = {}
        self._count = 0

    def bind(self, tube: str, binding: Binding, is_idle: Callable[[str], bool] | None = None, spare: int = 0) -> None:
        """Add a binding, unless it exists.

        At the limit, the oldest tube that `is_idle` and that nobody would miss a copy in loses its bindings.  If there
        is none, `spare` more bindings are allowed.
        """
        if binding in self.of_tube.get(tube, ()):
            return
        is_crowded = len(self._slots.get(_slot(*binding), ())) >= MAX_FANOUT
        is_full = self._count >= MAX_BINDINGS + spare
        if self._count >= MAX_BINDINGS and is_idle and not is_crowded:
            for other in self.of_tube:
                if other != tube and is_idle(other) and self._is_alone(other):
                    self.unbind_all(other)
                    is_full = False
                    break
        if is_full or is_crowded:
            raise QuotaExceeded(f"the queue is limited to {MAX_BINDINGS:,} bindings, and {MAX_FANOUT:,} per message")
        self._add(tube, binding)

    def _is_alone(self, tube: str) -> bool:
        """Whether a message for the tube goes to no other, so that its publisher learns of a missing binding."""
        return all(each[1] == "direct" and len(self._slots[_slot(*each)]) == 1 for each in self.of_tube[tube])

    def _add(self, tube: str, binding: Binding) -> None:
        self.exchanges[binding[0]] += 1
        self.of_tube.setdefault(tube, set()).add(binding)
        self._slots.setdefault(_slot(*binding), set()).add((tube, binding))
        self._count += 1

    def unbind(self, tube: str, binding: Binding) -> None:
        """Remove a binding, if it exists."""
        if binding in self.of_tube.get(tube, ()):
            slot = _slot(*binding)
            self.of_tube[tube].remove(binding)
            self._slots[slot].remove((tube, binding))
            self._count -= 1
            self.exchanges[binding[0]] -= 1
            if not self.exchanges[binding[0]]:
                del self.exchanges[binding[0]]
            if not self.of_tube[tube]:
                del self.of_tube[tube]
            if not self._slots[slot]:
                del self._slots[slot]

    def unbind_all(self, tube: str) -> None:
        """Remove the bindings of a tube."""
        for binding in list(self.of_tube.get(tube, ())):
            self.unbind(tube, binding)

    def compared(self, exchange: str) -> int:
        """How many bindings `tubes` has to match."""
        return len(self._slots.get((exchange, None), ()))

    def tubes(self, exchange: str, key: str) -> list[str]:
        """Where a message goes."""
        found = *self._slots.get((exchange, key), ()), *self._slots.get((exchange, None), ())
        return sorted({tube for tube, (_, kind, pattern) in found if kind != "topic" or matches(pattern, key)})

    def capture(self) -> list[Any]:
        """A copy for a snapshot."""
        return [[(tube, sorted(bindings)) for tube, bindings in self.of_tube.items()], dict(self.temporary)]

    def load(self, tubes: Any, temporary: dict[str, int]) -> None:
        """Fill a new object from `capture`."""
        self.temporary = temporary
        for tube, bindings in tubes:
            for binding in bindings:
                self._add(tube, tuple(binding))
