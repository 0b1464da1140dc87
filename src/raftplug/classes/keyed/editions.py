"""`Editions`: turns the body of a row into the carrier's state.

A body is a snapshot without its header.  Rows share the version and the interface, their *edition*, by a number.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import blake2b
from typing import Any, Final

from raftplug import codec
from raftplug.classes.evolution import edits
from raftplug.classes.evolving import EvolvingState
from raftplug.classes.keyed.steps import Steps
from raftplug.classes.snapshots import packed_header
from raftplug.errors import InvalidArgument

_METHODS: Final = {"writes": None, "reads": None}
_NOT_QUICK: Final = ("held", "early_fields")


class Editions:
    """The editions of one store.  Before the group's first shape, their numbers differ between replicas.

    Args:
        state: the carrier's.
        steps: the group's.
        headers, timers: the result of `plain`.
    """

    def __init__(
        self, state: EvolvingState, steps: Steps, headers: Iterable[Any] = (), timers: Iterable[Any] = ()
    ) -> None:
        self._state, self._steps = state, steps
        self._headers: dict[int, bytes] = dict(headers)
        self._timers = {(name, count, tuple(keywords)) for name, count, keywords in timers}  # All that rows may have.
        # For rows that this code takes as they are: their reader, and the edition that they have then.
        self._readers: dict[int, tuple[Callable[[int, bytes], bool], int]] = {}

    def plain(self) -> list[Any]:
        timers = [[name, count, list(keywords)] for name, count, keywords in sorted(self._timers)]
        return [[*map(list, self._headers.items())], timers]

    def current(self) -> int:
        """The edition of the carrier's state."""
        return self.number(self._state.version, self._state.interface)

    def number(self, version: int, interface: dict[str, Any]) -> int:
        """The edition of a state that has had all steps."""
        if count := self._steps.count:
            header = codec.encode({"version": version, "interface": dict(sorted(interface.items())), "steps": count})
            number = int.from_bytes(blake2b(header, digest_size=6).digest())
        else:
            header = codec.encode({"version": version, "interface": interface})
            known = (number for number, each in self._headers.items() if each == header)
            number = next(known, max(self._headers, default=0) + 1)
        self._headers[number] = header
        return number

    def header(self, edition: int) -> dict[str, Any]:
        """The version, the interface and the number of steps."""
        return {"steps": 0, **codec.decode(self._headers[edition])}

    def dump(self) -> bytes:
        """The body of the carrier's state."""
        if self._state.timers.table:
            self._timers.update(edits.timer_calls(self._state.timers.pending()))
        return self._state.dump()

    def load(self, edition: int, chain: int, body: bytes, by_shapes: bool = False) -> int | None:
        """Replace the carrier's state.  Return its edition, if that is known without `current`.

        With `by_shapes` it gains nothing of this code and is not checked, since steps may follow.
        """
        if (quick := self._readers.get(edition)) is not None and quick[0](chain, body):
            return quick[1]
        state, header, steps = self._state, self.header(edition), self._steps
        stored = header["interface"] | _METHODS
        state.load(iter([packed_header({**header, "chain": chain}), body]), by_shapes=by_shapes, checks=not by_shapes)
        if header["steps"] < steps.count:
            return None
        if steps.count:
            state.shaper.describe(steps.common)
            is_current = (own := state.shaper.own) is not None and own.is_outlined_in(state.interface)
        else:
            is_current = stored == state.interface | _METHODS
        if is_current and state.version == state.definition.version and stored.keys().isdisjoint(_NOT_QUICK):
            self._readers[edition] = state.reader(), self.current()
        return None

    def refresh(self) -> None:
        """After a change of the steps: forget the readers, and the editions that no row can have any more."""
        passed = self._steps.passed()
        self.keep(
            each for each in self._headers if self.header(each)["steps"] >= passed or [each] == self._steps.base[:1]
        )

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
