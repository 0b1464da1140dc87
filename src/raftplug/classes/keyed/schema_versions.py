"""Converts between the rows of keyed objects and the state of the *flyweight*, the one instance that runs them all.

A snapshot of one object would begin with a header that describes its class, and is often larger than the object.  So a
row stores only the *body* of that snapshot, and a number for the header: its *schema version*.  A header has the
version and the interface of the class as the row was last written, and the number of `Steps` (logged schemas and
upgrades) that the row has had.

A full load compares that header with the running code, which is slow.  Once a full load has shown that the code takes
the rows of a schema version as they are, further ones are decoded by a *quick reader*, without that comparison.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from raftplug import codec
from raftplug.classes.evolution import edits
from raftplug.classes.evolution.history import plain_attributes
from raftplug.classes.evolution.parameters import TimerCall
from raftplug.classes.evolving import EvolvingState
from raftplug.classes.keyed.steps import Steps
from raftplug.classes.snapshots import packed_header
from raftplug.errors import InvalidArgument

_WITHOUT_METHODS: Final = {"writes": None, "reads": None}  # An edit of the methods alone changes no row.
_NOT_QUICK: Final = ("held", "early_fields")  # Only a full load holds timers, and sets fields aside.
_MOST_OUTLINES: Final = 1_000
_EMPTY_BODY: Final = b"\0\0"  # No attributes, and no timers.


class _QuickReader(NamedTuple):
    """Loads the rows of one schema version that this code takes as they are."""

    read: Callable[[int, bytes], bool]  # Takes the checksum and the body.  False means that a full load is needed.
    loaded_number: int  # The schema version that such a row has afterwards.


class SchemaVersions:
    """The schema versions of the rows in one store, by number.

    Args:
        state: the flyweight's.
        steps: the group's.
        headers, timers: the result of `plain`.
    """

    def __init__(
        self, state: EvolvingState, steps: Steps, headers: Iterable[Any] = (), timers: Iterable[Any] = ()
    ) -> None:
        self._state = state
        self._steps = steps
        self._headers: dict[int, bytes] = dict(headers)
        # The calls of all timers that rows have had.  With these, most edits can be checked without reading a row.
        self._timers = {(name, count, tuple(keywords)) for name, count, keywords in timers}
        self._readers: dict[int, _QuickReader] = {}
        self._last_quick: int | None = None  # The schema version of the last load, if a quick reader made it.
        self._fitting_outlines: set[Hashable] = set()  # See `check_loaded`.

    def plain(self) -> list[Any]:
        """Return the headers and the calls of timers as plain data, for a snapshot."""
        headers = [[number, header] for number, header in self._headers.items()]
        timers = [[name, count, list(keywords)] for name, count, keywords in sorted(self._timers)]
        return [headers, timers]

    def timer_calls(self) -> set[TimerCall]:
        """Return the calls of all timers that rows have had."""
        return self._timers

    def current(self) -> int:
        """Return the schema version of the flyweight's state."""
        return self.number(self._state.version, self._state.interface)

    def number(self, version: int, interface: dict[str, Any]) -> int:
        """Register the schema version of a state that has had all steps, and return its number."""
        count = self._steps.count
        if count:
            # The number is a hash, so it is equal on all replicas, and one can copy single rows from another.
            header = codec.encode({"version": version, "interface": dict(sorted(interface.items())), "steps": count})
            number = int.from_bytes(blake2b(header, digest_size=6).digest())
        else:
            # Before the group's first schema, each replica numbers the headers in the order in which it meets them.
            header = codec.encode({"version": version, "interface": interface})
            known = (number for number, stored in self._headers.items() if stored == header)
            number = next(known, max(self._headers, default=0) + 1)
        self._headers[number] = header
        return number

    def has(self, number: int) -> bool:
        """Return whether this is the number of a known schema version."""
        return number in self._headers

    def header(self, number: int) -> dict[str, Any]:
        """Return the "version" of the class, the "interface" and the number of "steps" of a schema version."""
        return {"steps": 0, **codec.decode(self._headers[number])}

    def lowest_version(self) -> int:
        """Return the lowest version of the class that a row may have."""
        return min(int(self.header(number)["version"]) for number in self._headers)

    def dump(self) -> bytes:
        """Return the body of the flyweight's state, and note the calls of its timers."""
        if self._state.timers.table:
            self._timers.update(edits.timer_calls(self._state.timers.pending()))
        return self._state.dump()

    def load(self, number: int, chain: int, body: bytes, schema_follows: bool = False) -> int | None:
        """Replace the flyweight's state by that of a row.  Return its schema version now, or None to ask `current`.

        Args:
            number, chain, body: the row's schema version, the checksum of its changes, and its body.
            schema_follows: whether steps may follow.  Then the state gains nothing of this code, and is not checked.
        """
        self._last_quick = None
        # A reader that raises stops in the middle of a body.  It returns to `_readers` only if it has succeeded.
        reader = self._readers.pop(number, None)
        if reader is not None:
            read, loaded_number = reader
            if read(chain, body):
                self._readers[number] = reader
                self._last_quick = number
                return loaded_number
        self._load_fully(number, chain, body, schema_follows)
        return None

    def _load_fully(self, number: int, chain: int, body: bytes, schema_follows: bool) -> None:
        """Load a row as a snapshot, and keep a quick reader if one would have given the same result."""
        state = self._state
        header = self.header(number)
        stored = header["interface"] | _WITHOUT_METHODS
        pieces = iter([packed_header({**header, "chain": chain}), body])
        state.load(pieces, schema_follows=schema_follows, checks=not schema_follows)
        if header["steps"] < self._steps.count:
            return  # The row has yet to catch up.
        if self._steps.count:
            state.shaper.describe(self._steps.common)
            is_current = self._has_own_schema()
        else:
            is_current = stored == state.interface | _WITHOUT_METHODS
        if is_current and state.version == state.definition.version and stored.keys().isdisjoint(_NOT_QUICK):
            self._readers[number] = _QuickReader(state.reader(), self.current())

    def _has_own_schema(self) -> bool:
        """Return whether the flyweight's state has exactly the attributes and fields of this code."""
        own = self._state.shaper.own
        interface = self._state.interface
        if own is None or not own.is_outlined_in(interface):
            return False
        # A quick reader would drop a stored attribute for which a plain class has lost its slot.
        return plain_attributes(own.interface) == plain_attributes(interface)

    def refresh(self) -> None:
        """After a change of the steps: forget the readers, and the schema versions that no row can have any more."""
        passed = self._steps.passed()
        possible = []
        for number in self._headers:
            is_of_new_objects = [number] == self._steps.base[:1]
            if self.header(number)["steps"] >= passed or is_of_new_objects:
                possible.append(number)
        self.keep(possible)

    def check_loaded(self) -> None:
        """Raise if this code could not run the object that was loaded last, as the load of a single instance would.

        The check is a second load.  A quick reader has already decoded every value with this code's classes, so for
        its objects the verdict depends only on their outline: the names of their attributes, and their timers' calls.
        """
        state = self._state
        outline = None
        if self._last_quick is not None:
            timers = frozenset(edits.timer_calls(state.timers.pending())) if state.timers.table else None
            outline = self._last_quick, tuple(vars(state.subject)), timers
            if outline in self._fitting_outlines:
                return
        with state.replacing(returns=True):
            state.load(state.capture(), schema_follows=self._steps.count > 0)
        if outline is None or len(self._fitting_outlines) >= _MOST_OUTLINES:
            return
        if not state.shaper.guard.could_lose_values(state.version, state.interface):  # Else nested objects matter too.
            self._fitting_outlines.add(outline)

    def check_header(self, number: int) -> None:
        """Raise if this code could run no object of a schema version, whatever it holds: try an empty one."""
        pieces = iter([packed_header({**self.header(number), "chain": 0}), _EMPTY_BODY])
        with self._state.replacing(returns=True):
            self._state.load(pieces, schema_follows=self._steps.count > 0)

    def keep(self, used: Iterable[int]) -> None:
        """Forget all schema versions but these, and all that was learned about loading them."""
        self._headers = {number: self._headers[number] for number in sorted(used)}
        self._readers = {}
        self._fitting_outlines.clear()

    def is_anything_dropped(self) -> bool:
        """Return whether this code lacks an attribute, class, field, Enum member or timer's method that rows had."""
        state = self._state
        own = state.shaper.own
        declared = dict(state.definition.interface["classes"])
        if own is not None:
            declared.update(own.interface["fields"])
        for number in self._headers:
            interface = self.header(number)["interface"]
            if set(interface["attributes"]).difference(state.initial_names):
                return True
            for name, members in interface["classes"].items():
                fields = interface.get("fields", {}).get(name, ())
                if name not in declared or {*members, *fields}.difference(declared[name]):
                    return True
        try:
            edits.check_timers(type(state.subject), self._timers)
        except InvalidArgument:
            return True
        return False
