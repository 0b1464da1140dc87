"""`Editions`: turns the body of a row into the carrier's state.

A body is a snapshot without its header.  Rows share the version and the interface, their *edition*, by a number.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from hashlib import blake2b
from typing import Any, Final

from raftplug import codec
from raftplug.classes.evolution import edits
from raftplug.classes.evolution.history import plain_attributes
from raftplug.classes.evolution.parameters import TimerCall
from raftplug.classes.evolving import EvolvingState
from raftplug.classes.keyed.steps import Steps
from raftplug.classes.snapshots import packed_header
from raftplug.errors import InvalidArgument

_METHODS: Final = {"writes": None, "reads": None}
_NOT_QUICK: Final = ("held", "early_fields")
_MOST_OUTLINES: Final = 1_000
_EMPTY_BODY: Final = b"\0\0"  # No attributes, and no timers.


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
        self._quick_edition: int | None = None  # That of the last load, if one of those readers made it.
        self._fitting_outlines: set[Hashable] = set()  # See `check_loaded`.

    def plain(self) -> list[Any]:
        timers = [[name, count, list(keywords)] for name, count, keywords in sorted(self._timers)]
        return [[*map(list, self._headers.items())], timers]

    def timer_calls(self) -> set[TimerCall]:
        """Return the calls of all timers that rows have had."""
        return self._timers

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

    def has(self, edition: int) -> bool:
        return edition in self._headers

    def header(self, edition: int) -> dict[str, Any]:
        """The version, the interface and the number of steps."""
        return {"steps": 0, **codec.decode(self._headers[edition])}

    def lowest_version(self) -> int:
        """Return the version of the oldest edition."""
        return min(int(self.header(edition)["version"]) for edition in self._headers)

    def dump(self) -> bytes:
        """The body of the carrier's state."""
        if self._state.timers.table:
            self._timers.update(edits.timer_calls(self._state.timers.pending()))
        return self._state.dump()

    def load(self, edition: int, chain: int, body: bytes, by_shapes: bool = False) -> int | None:
        """Replace the carrier's state.  Return its edition, if that is known without `current`.

        With `by_shapes` it gains nothing of this code and is not checked, since steps may follow.
        """
        self._quick_edition = None
        # A reader that raises stops in the middle of a body.  It returns to `_readers` only if it has succeeded.
        if (quick := self._readers.pop(edition, None)) is not None:
            read, current = quick
            if read(chain, body):
                self._readers[edition] = quick
                self._quick_edition = edition
                return current
        state, header, steps = self._state, self.header(edition), self._steps
        stored = header["interface"] | _METHODS
        state.load(iter([packed_header({**header, "chain": chain}), body]), by_shapes=by_shapes, checks=not by_shapes)
        if header["steps"] < steps.count:
            return None
        if steps.count:
            state.shaper.describe(steps.common)
            own = state.shaper.own
            # A quick reader would drop a stored attribute for which a plain class has lost its slot.
            is_current = (
                own is not None
                and own.is_outlined_in(state.interface)
                and plain_attributes(own.interface) == plain_attributes(state.interface)
            )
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

    def check_loaded(self) -> None:
        """Raise if this code could not run the object that was loaded last, as the load of a single instance would.

        The check is a second load.  A quick reader has already decoded every value with this code's classes, so for
        its objects the verdict depends only on their outline: the names of their attributes, and their timers' calls.
        """
        state = self._state
        outline = None
        if self._quick_edition is not None:
            timers = frozenset(edits.timer_calls(state.timers.pending())) if state.timers.table else None
            outline = self._quick_edition, tuple(vars(state.subject)), timers
            if outline in self._fitting_outlines:
                return
        with state.replacing(returns=True):
            state.load(state.capture(), by_shapes=self._steps.count > 0)
        if outline is None or len(self._fitting_outlines) >= _MOST_OUTLINES:
            return
        if not state.shaper.guard.could_lose_values(state.version, state.interface):  # Else nested objects matter too.
            self._fitting_outlines.add(outline)

    def check_header(self, edition: int) -> None:
        """Raise if this code could run no object of an edition, whatever it holds."""
        pieces = iter([packed_header({**self.header(edition), "chain": 0}), _EMPTY_BODY])
        with self._state.replacing(returns=True):
            self._state.load(pieces, by_shapes=self._steps.count > 0)

    def keep(self, used: Iterable[int]) -> None:
        """Forget the editions that no row has."""
        self._headers, self._readers = {number: self._headers[number] for number in sorted(used)}, {}
        self._fitting_outlines.clear()

    def is_anything_dropped(self) -> bool:
        """Whether this code lacks an attribute, class, field, Enum member or timer's method that rows were given."""
        state = self._state
        own = state.shaper.own
        known = state.definition.interface["classes"] | (own.interface["fields"] if own else {})
        for edition in self._headers:
            interface = self.header(edition)["interface"]
            if {*interface["attributes"]}.difference(state.initial_names):
                return True
            for name, parts in interface["classes"].items():
                fields = interface.get("fields", {}).get(name, ())
                if name not in known or {*parts, *fields}.difference(known[name]):
                    return True
        try:
            edits.check_timers(type(self._state.subject), self._timers)
        except InvalidArgument:
            return True
        return False
