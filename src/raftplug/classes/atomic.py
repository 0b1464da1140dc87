"""`Atomic`: makes a call change the state wholly or not at all, and keeps the checksums of its changes.

It is the base class of `State` (state.py), and has only what every call uses, so that this can be compiled.

`run` opens an undo log, in which the tracked containers and records note what they had before each change.  If the call
raises, the log is rolled back.  Otherwise `Commit.finish` checks the new values, and returns a checksum of the changes.

A group of keyed objects has only one `State` and one instance of the user's class, a flyweight.  `parts` and `resume`
exchange the object that this instance stands for, without copying anything.
"""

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
    from raftplug.classes.timers import Timers, is_failed_timer
    from raftplug.classes.tracking.commit import Admit, Commit
    from raftplug.classes.tracking.sizes import Size

T = TypeVar("T")

# The tags of a state's two roots, from which those of all its objects derive; see `Tracked._tag_`.
ATTRIBUTES_TAG = 2
TIMERS_TAG = 3
# The checksums are polynomial hashes.  Their moduli keep each product within 64 bits.
FACTOR = cython.declare(cython.longlong, 1_000_003)
_PRIME_40 = cython.declare(cython.longlong, (1 << 40) - 87)
_PRIME_32 = cython.declare(cython.longlong, (1 << 32) - 5)
_assign: Final = object.__setattr__


@cython.cclass
class Atomic:
    """Runs the calls of one state atomically.

    Attributes:
        subject: the user's object.
        definition: what is known of its class in this code.
        types: the declared types, without the fields that are hidden (see `State`).
        commit: finishes each call.
        aside: the stored fields that this code must not see, and that snapshots keep.
        rules: those of the present entry; `State.follow` sets them.
        version: the version of the class that is in effect.  This code's may be a later one.
        interface: the attributes, methods and fields of the class at that version; see `Definition`.
        chain: the checksum of all changes so far.
        changes: the checksum of the changes since the machine last took it, which a group with seals compares.
        effects: the weaker one of a group without seals.  It ignores the order of the calls, and `Commit.detail`.
        log: the undo log of the present call; None outside a call.
        at: the entry of the present call, with its time; None in `__init__`.
        random: the generator behind `logged.random`; None until the entry uses it.
        captures: weak references to the snapshots that are being written.
        size: what the state counts for against the quota.  None until `measured`, and after a change that is no call.
        admit: updates `size` at the end of a call, and raises to refuse the call.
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
    # The number of objects that the garbage collector's tuning (tracking/collector.py) was last told.
    _noted: int = cython.declare(cython.longlong, visibility="public")
    _constants: Constants = cython.declare(object, visibility="public")
    _factories: Factories = cython.declare(object, visibility="public")
    # The frozen constants of the class's code, by the names that they have in a snapshot.
    _frozen: dict[str, Any] = cython.declare(dict, visibility="public")
    # The capture of the last `dump`, for the next one; None before the first, and after one that has failed.
    _idle_capture: Capture | None = cython.declare(Capture)

    @cython.ccall
    def has_schema(self) -> cython.bint:
        """Return whether the state has had a logged schema, so that only such schemas add to it."""
        return "shape" in self.interface

    @cython.ccall
    def parts(self) -> tuple[Any, ...]:
        """Return the attributes, the timers and the layout of the present object, for `resume`.

        The *layout* is what depends on the version and the schema that the object has.  Calls change the attributes and
        the timers in place, so the result stays valid.
        """
        commit = self.commit
        layout = self.version, self.interface, self.types, self.aside, commit.hidden_attributes, commit.types
        return self.subject.__dict__, self.timers, layout

    @cython.ccall
    def resume(self, parts: tuple[Any, ...], chain: cython.longlong) -> None:
        """Go on with the object that had these `parts` and this `chain`."""
        commit = self.commit
        commit.attributes, self.timers, layout = parts
        self.version, self.interface, self.types, self.aside, commit.hidden_attributes, commit.types = layout
        _assign(self.subject, "__dict__", commit.attributes)
        self.chain = chain
        self.changes = 0
        self.size = None

    def logged_timers(self) -> Timers:
        """Return the timers as the logged schema has them, also those for which only this code lacks the method.

        The deadline of a keyed object is replicated, so it must not depend on this replica's code.
        """
        if self.timers.held and self.has_schema():
            return Timers(self.timers.table, self.interface.get("held", ()))
        return self.timers

    @cython.ccall
    def measured(self) -> Size:
        """Return `size`, after measuring the state if there is none.  Call this only outside a call."""
        if self.size is None:
            roots = [self.subject.__dict__, self.timers.table]
            if self.has_schema():  # What only this code has must not count, or replicas would refuse different calls.
                self.size = Size(roots, self.commit.types, self.commit.hidden_attributes, self.exemption())
            else:
                self.size = Size(roots, self.definition.types, (), self.exemption())
        return self.size

    @cython.ccall
    def exemption(self) -> Any:
        """Return the function that tells the timers which are no part of `size`; None if all are."""
        return is_failed_timer if self.rules.bounds_failed_timers else None

    def atomically(self, work: Callable[..., T], *arguments: Any) -> T:
        """Call a function that may change the state.  If it raises, or stores an invalid value, nothing changes."""
        return self.run(work, arguments)  # type: ignore[no-any-return]

    @cython.cfunc
    def run(self, work: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Call `work(*arguments)` atomically.  Only compiled code can call this; other code calls `atomically`."""
        if self.captures:
            self._overtake_captures()
        log: list[Entry] = []
        outer = here.state  # A call may make or call another `Replicated` object.
        here.state = self
        self.log = log
        try:
            if self._constants.values:
                arguments = (work, arguments)
                work = self._watching_constants
            result = fresh().run(work, *arguments) if self.rules.isolates_context else work(*arguments)
            if (self.commit.hidden_attributes or self.commit.types.hidden) and self.has_schema():
                # Other replicas lack what only this code has, so it must keep its initial value.
                provisional.undo_changes(log, self.commit)
            checksum = 0
            if log:
                checksum = self.commit.finish(log, self.admit if self.size is not None else None)
        except BaseException:
            roll_back(log)
            raise
        finally:
            here.state = outer
            self.log = None
        if checksum:
            self.count(checksum, self.commit.detail)
            if self.commit.count - self._noted >= collector.LARGE:
                self._noted = self.commit.count
                collector.note(self, self._noted, False)
        return result

    @cython.cfunc
    def _overtake_captures(self) -> None:
        """Tell the snapshots that are being written that a call begins, and forget those that have ended."""
        self.captures = [reference for reference in self.captures if reference() is not None]
        for reference in self.captures:
            capture = reference()
            if capture is not None:
                capture.is_overtaken = True

    def _watching_constants(self, work: Callable[..., T], arguments: tuple[Any, ...]) -> T:
        """Call `work`, and fail it if it changes a container outside the state, which no snapshot would hold."""
        self._constants.begin()
        try:
            return work(*arguments)
        finally:
            self._constants.end()

    @cython.ccall
    def count(self, checksum: cython.longlong, detail: Any = 0) -> None:
        """Add a change to the checksums.  Only `changes` includes the `detail`."""
        self.chain = (self.chain * FACTOR + checksum) % _PRIME_40
        self.effects = (self.effects + checksum) & MASK
        reduced_detail: cython.longlong = detail % _PRIME_32
        self.changes = (self.changes * FACTOR + checksum + reduced_detail) % _PRIME_32

    @cython.ccall
    def _capture(self) -> Capture:
        """Begin a snapshot of the present object, which may be written while calls go on."""
        capture = Capture(self.subject, self.commit.check_key, True)
        self._begin_capture(capture)
        return capture

    @cython.cfunc
    def _begin_capture(self, capture: Capture) -> None:
        """Give a capture the present object, without its hidden attributes."""
        commit = self.commit
        attributes = dict.copy(self.subject.__dict__)
        for name in commit.hidden_attributes:
            attributes.pop(name, None)
        capture.begin(attributes, self.timers.table, commit.types, self._factories, self._frozen, self.aside)

    def dump(self) -> bytes:
        """Return the snapshot of a small state without its header, as the row of a keyed object has it."""
        capture = self._idle_capture
        if capture is None:
            capture = Capture(self.subject, self.commit.check_key, False)
        self._idle_capture = None
        self._begin_capture(capture)
        body = capture.dump()
        self._idle_capture = capture
        return body

    def load_next(self, loader: Loader, layout: tuple[Any, ...], chain: int, body: bytes) -> bool:
        """Go on with the object in a `dump`, which has the loader's header and this layout (see `parts`).

        Return whether this code has the classes of all its values.
        """
        attributes = TrackedDict.empty(ATTRIBUTES_TAG)
        timers = TrackedDict.empty(TIMERS_TAG)
        has_all_classes = loader.load_next(body, self.subject, [attributes, timers])
        self.resume((attributes, Timers(timers), layout), chain)
        return has_all_classes


if not cython.compiled:
    core.use_compiled(globals())
