"""`Atomic`: the part of a `State` that every call uses.  Both cores run it."""

import weakref
from collections.abc import Callable
from typing import Any, Final, TypeVar

from raftplug import core
from raftplug._machine.apply_context import ApplyContext
from raftplug.classes.ambient import fresh
from raftplug.classes.definition import Definition
from raftplug.classes.evolution import provisional
from raftplug.classes.evolution.aside import Aside
from raftplug.classes.names import Factories
from raftplug.classes.rules import Rules
from raftplug.classes.tracking import collector
from raftplug.classes.tracking.constants import Constants
from raftplug.classes.tracking.containers import TrackedDict, roll_back
from raftplug.classes.tracking.current import MASK, Entry, here
from raftplug.core import _cy as cython
from raftplug.typed.types import Types

if not cython.compiled:
    from raftplug.classes.capture import Capture
    from raftplug.classes.snapshots import Loader
    from raftplug.classes.timers import Timers
    from raftplug.classes.tracking.commit import Admit, Commit
    from raftplug.classes.tracking.sizes import Size

T = TypeVar("T")

ATTRIBUTES_TAG, TIMERS_TAG = 2, 3
FACTOR = cython.declare(cython.longlong, 1_000_003)
_PRIME_40 = cython.declare(cython.longlong, (1 << 40) - 87)
_PRIME_32 = cython.declare(cython.longlong, (1 << 32) - 5)
_assign: Final = object.__setattr__


@cython.cclass
class Atomic:
    """Makes the calls of a state atomic, and exchanges its object for another.

    Attributes:
        rules: those of the present entry; `follow` sets them.
        version: see `State`.
        interface: that of the class at this version; see `Definition`.
        chain: the checksum of all changes so far.
        effects: the checksum of the changes since the owner last reset it.
        changes: likewise, with the detail of `Commit` and the order of the calls.
        log: the undo log of the present call; None outside a call.
        at: time and randomness of the present call; None in `__init__`.
        captures: weak references to the snapshots that are being written.
        size: None until `measured`, and after any change that is not a call.
        admit: for `Commit.finish` while there is a size, which it must update.
        emit: takes a message of the present call, and returns its id; None where there can be none.
        serial: returns the serial number of the present call; None where that of `at` holds.
        is_deleted: whether a call has asked for the deletion of its keyed object.
    """

    subject: Any = cython.declare(object, visibility="public")
    definition: Definition = cython.declare(object, visibility="public")
    types: Types = cython.declare(object, visibility="public")
    commit: Commit = cython.declare(Commit, visibility="public")
    timers: Timers = cython.declare(Timers, visibility="public")
    aside: Aside = cython.declare(object, visibility="public")
    rules: Rules = cython.declare(object, visibility="public")
    version: int = cython.declare(object, visibility="public")
    interface: dict[str, Any] = cython.declare(dict, visibility="public")
    chain: int = cython.declare(cython.longlong, visibility="public")
    effects: int = cython.declare(cython.longlong, visibility="public")
    changes: int = cython.declare(cython.longlong, visibility="public")
    log: list[Entry] | None = cython.declare(list, visibility="public")
    at: ApplyContext | None = cython.declare(object, visibility="public")
    random: Any = cython.declare(object, visibility="public")
    captures: list[weakref.ref[Capture]] = cython.declare(list, visibility="public")
    size: Size | None = cython.declare(Size, visibility="public")
    admit: Admit | None = cython.declare(object, visibility="public")
    emit: Callable[[Any], str] | None = cython.declare(object, visibility="public")
    serial: Callable[[], int] | None = cython.declare(object, visibility="public")
    is_deleted: bool = cython.declare(cython.bint, visibility="public")
    _noted: int = cython.declare(cython.longlong, visibility="public")
    _constants: Constants = cython.declare(object, visibility="public")
    _factories: Factories = cython.declare(object, visibility="public")
    _frozen: dict[str, Any] = cython.declare(dict, visibility="public")

    @cython.ccall
    def has_shape(self) -> cython.bint:
        """Whether only logged shapes add to the state."""
        return "shape" in self.interface

    @cython.ccall
    def parts(self) -> tuple[Any, ...]:
        """What belongs to the present object rather than to its class; calls change the parts in place."""
        commit = self.commit
        rules = self.version, self.interface, self.types, self.aside, commit.hidden_attributes, commit.types
        return self.subject.__dict__, self.timers, rules

    @cython.ccall
    def resume(self, parts: tuple[Any, ...], chain: cython.longlong) -> None:
        """Go on with the object that had these `parts` and this `chain`."""
        commit = self.commit
        commit.attributes, self.timers, rules = parts
        self.version, self.interface, self.types, self.aside, commit.hidden_attributes, commit.types = rules
        _assign(self.subject, "__dict__", commit.attributes)
        self.chain, self.changes, self.size = chain, 0, None

    def logged_timers(self) -> Timers:
        """The timers as the leader's code has them; with a shape, those that only this code holds count too."""
        if self.timers.held and self.has_shape():
            return Timers(self.timers.table, self.interface.get("held", ()))
        return self.timers

    @cython.ccall
    def measured(self) -> Size:
        """Return `size`, after measuring the state if there is none; outside a call."""
        if self.size is None:
            roots, commit = [self.subject.__dict__, self.timers.table], self.commit
            if self.has_shape():
                self.size = Size(roots, commit.types, commit.hidden_attributes)
            else:
                self.size = Size(roots, self.definition.types)
        return self.size

    def atomically(self, work: Callable[..., T], *arguments: Any) -> T:
        """Call a function that may change the state.  If it raises, or stores an invalid value, nothing changes."""
        return self.run(work, arguments)  # type: ignore[no-any-return]

    @cython.cfunc
    def run(self, work: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """As `atomically`."""
        if self.captures:
            self.captures = [each for each in self.captures if each() is not None]
            for reference in self.captures:
                if (capture := reference()) is not None:
                    capture.is_overtaken = True
        log: list[Entry] = []
        outer, here.state, self.log = here.state, self, log
        try:
            if self._constants.values:
                work, arguments = self._watching_constants, (work, arguments)
            result = fresh().run(work, *arguments) if self.rules.isolates else work(*arguments)
            if (self.commit.hidden_attributes or self.commit.types.hidden) and self.has_shape():
                provisional.undo_changes(log, self.commit)
            checksum = self.commit.finish(log, self.admit if self.size is not None else None) if log else 0
        except BaseException:
            roll_back(log)
            raise
        finally:
            here.state, self.log = outer, None
        if checksum:
            self.count(checksum, self.commit.detail)
            if self.commit.count - self._noted >= collector.LARGE:
                self._noted = self.commit.count
                collector.note(self, self._noted, False)
        return result

    def _watching_constants(self, work: Callable[..., T], arguments: tuple[Any, ...]) -> T:
        self._constants.begin()
        try:
            return work(*arguments)
        finally:
            self._constants.end()

    @cython.ccall
    def count(self, checksum: cython.longlong, detail: Any = 0) -> None:
        """Add a change to the checksums."""
        self.chain = (self.chain * FACTOR + checksum) % _PRIME_40
        self.effects = (self.effects + checksum) & MASK
        rest: cython.longlong = detail % _PRIME_32
        self.changes = (self.changes * FACTOR + checksum + rest) % _PRIME_32

    @cython.ccall
    def _capture(self, is_small: cython.bint) -> Capture:
        commit = self.commit
        attributes = dict.copy(self.subject.__dict__)
        for name in commit.hidden_attributes:
            attributes.pop(name, None)
        roots = [attributes, self.timers.table]
        return Capture(
            self.subject, roots, commit.types, self._factories, self._frozen, commit.check_key, self.aside, is_small
        )

    def dump(self) -> bytes:
        """The bytes of a small state, without their header."""
        return b"".join(self._capture(True).parts(b"", int))

    def load_next(self, loader: Loader, rules: tuple[Any, ...], chain: int, body: bytes) -> bool:
        """Go on with the object in the `dump` of a state like the loader's; `rules` is the last of its `parts`."""
        roots = [TrackedDict.empty(ATTRIBUTES_TAG), TrackedDict.empty(TIMERS_TAG)]
        is_whole = loader.load_next(body, self.subject, roots)
        self.resume((roots[0], Timers(roots[1]), rules), chain)
        return is_whole


if not cython.compiled:
    core.use_compiled(globals())
