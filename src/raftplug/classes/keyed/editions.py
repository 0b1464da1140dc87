"""`Editions`: turns the body of a row into the carrier's state.

A body is a snapshot without its header.  Rows share the version and the interface, their *edition*, by a number.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from raftplug import codec
from raftplug.classes.evolution import edits
from raftplug.classes.snapshots import packed_header
from raftplug.classes.state import State
from raftplug.errors import InvalidArgument

_METHODS: Final = {"writes": None, "reads": None}


class Editions:
    """The editions of one store.  Their numbers differ between replicas.

    Args:
        state: the carrier's.
        headers, timers: the result of `plain`.
    """

    def __init__(self, state: State, headers: Iterable[Any] = (), timers: Iterable[Any] = ()) -> None:
        self._state = state
        self._headers: dict[int, bytes] = dict(headers)
        self._timers = {(name, count, tuple(keywords)) for name, count, keywords in timers}  # All that rows may have.
        # For rows that this code takes as they are: their reader, and the edition that they have then.
        self._readers: dict[int, tuple[Callable[[int, bytes], bool], int]] = {}

    def plain(self) -> list[Any]:
        timers = [[name, count, list(keywords)] for name, count, keywords in sorted(self._timers)]
        return [[*map(list, self._headers.items())], timers]

    def current(self) -> int:
        """The edition of the carrier's state."""
        header = codec.encode({"version": self._state.version, "interface": self._state.interface})
        known = (number for number, each in self._headers.items() if each == header)
        number = next(known, max(self._headers, default=0) + 1)
        self._headers[number] = header
        return number

    def dump(self) -> bytes:
        """The body of the carrier's state."""
        if self._state.timers.table:
            self._timers.update(edits.timer_calls(self._state.timers.pending()))
        return self._state.dump()

    def load(self, edition: int, chain: int, body: bytes) -> int | None:
        """Replace the carrier's state.  Return its edition, if that is known without `current`."""
        if (quick := self._readers.get(edition)) is not None and quick[0](chain, body):
            return quick[1]
        state, header = self._state, codec.decode(self._headers[edition])
        stored = header["interface"] | _METHODS
        state.load(iter([packed_header({**header, "chain": chain}), body]))
        is_current = state.version == state.definition.version and stored == state.interface | _METHODS
        if is_current and stored.keys().isdisjoint(("held", "early_fields")):
            self._readers[edition] = state.reader(), self.current()
        return None

    def check(self, edition: int, body: bytes) -> None:
        """Load a body, and raise if this code could not run it."""
        if self.load(edition, 0, body) is not None:
            edits.check_timers(type(self._state.subject), edits.timer_calls(self._state.timers.pending()))

    def keep(self, used: Iterable[int]) -> None:
        """Forget the editions that no row has."""
        self._headers, self._readers = {number: self._headers[number] for number in sorted(used)}, {}

    def may_lack(self) -> bool:
        """Whether some row may need a class, an Enum's member or a timer's method that this code lacks."""
        known = self._state.definition.interface["classes"]
        for header in self._headers.values():
            classes = codec.decode(header)["interface"]["classes"]
            if any(name not in known or {*parts}.difference(known[name]) for name, parts in classes.items()):
                return True
        try:
            edits.check_timers(type(self._state.subject), self._timers)
        except InvalidArgument:
            return True
        return False
