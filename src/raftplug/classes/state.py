"""`State`: the tracked attributes and timers of a `Replicated` object, its atomic calls, and its snapshots."""

from __future__ import annotations

import enum
import logging
import weakref
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from typing import Any, Final, TypeVar

from raftplug._compat.class_rules import rules_of_snapshot
from raftplug._machine.apply_context import ApplyContext
from raftplug._util.foreign import type_name
from raftplug.classes.ambient import fresh
from raftplug.classes.definition import definition_of
from raftplug.classes.evolution import edits
from raftplug.classes.evolution.additions import Additions, early_fields
from raftplug.classes.evolution.aside import Aside
from raftplug.classes.names import Factories, frozen_constants
from raftplug.classes.rules import Rules
from raftplug.classes.snapshots import Capture, Loader, packed_header
from raftplug.classes.timers import InitialTimers, Timers
from raftplug.classes.tracking import collector
from raftplug.classes.tracking.carried import reached
from raftplug.classes.tracking.commit import MASK, Admit, Commit, roll_back
from raftplug.classes.tracking.constants import Constants
from raftplug.classes.tracking.containers import TrackedDict
from raftplug.classes.tracking.current import Entry, here
from raftplug.classes.tracking.records import Record
from raftplug.classes.tracking.sharing import counterparts
from raftplug.classes.tracking.sizes import Size
from raftplug.errors import InvalidArgument, InvalidTransition

T = TypeVar("T")
_NewTimers = tuple[dict[int, Any], dict[str, Any]]
"""Timers by id, and the initial attributes, whose objects their arguments may share."""

_logger = logging.getLogger("raftplug")
_ATTRIBUTES_TAG, _TIMERS_TAG = 2, 3
_FACTOR, _PRIME = 1_000_003, (1 << 40) - 87
_PRIME_32: Final = (1 << 32) - 5


class State:
    """The state of one object.  One thread at a time changes it.

    A state has a version of its own, which only a log entry raises.  While the class has a later one, the attributes
    and fields that it adds are *hidden*: they exist, but are not compared, stored or sent, since replicas with the
    earlier class lack them.  In a group with seals they are *early* instead: they are stored and compared but not
    sent, and the earlier class carries them.  The interface names them.

    Args:
        subject: the object, not yet initialized.
        initialize: calls its `__init__`.

    Attributes:
        rules: those of the present entry; `follow` sets them.
        version: see above.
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
        is_deleted: whether a call has asked for the deletion of its keyed object.
    """

    interface: dict[str, Any]
    _aside: Aside

    def __init__(self, subject: Any, initialize: Callable[[], None]) -> None:
        self.subject, self._initialize = subject, initialize
        self.definition = definition_of(type(subject))
        self.types = self.definition.types
        self.at: ApplyContext | None = None
        self.random: Any = None
        self.size: Size | None = None
        self.admit: Admit | None = None
        self.is_deleted = False
        self.emit: Callable[[Any], str] | None = None
        self.log: list[Entry] | None = None
        self.captures: list[weakref.ref[Capture]] = []
        self.chain = self.effects = self.changes = 0
        self._has_untracked = False
        self._frozen = frozen_constants(type(subject), self.types)
        self._factories = Factories(self.types, {})
        self.commit = self._commit = Commit(subject, self.types, lambda factory: self._factories.accepts(factory))
        self.enter, self.rules = self._commit.enter, self._commit.rules
        self._noted = 0
        self._migrated: set[Any] = set()  # What it changed: names of attributes, and keys of `Aside.places`.
        self._constants = Constants(self.definition.constants)
        self.timers = Timers(TrackedDict.empty(_TIMERS_TAG))
        self.version = self.definition.version
        attributes, timers = self.initial()
        self.begin(attributes, self.definition.version, timers)
        self.effects = self.changes = 0

    def follow(self, rules: Rules) -> None:
        """Apply these rules from now on."""
        self.rules = self._commit.rules = rules

    def initial(self, late: Container[str] = (), version: int = 0) -> tuple[dict[str, Any], dict[Any, Any]]:
        """The attributes and timers that `__init__` makes, untracked; `late` is for `InitialTimers`."""
        subject, kept = self.subject, (vars(self.subject), self.timers, self.at, here.state, self.version)
        attributes = {name: deepcopy(value) for name, value in self.definition.defaults.items()}
        object.__setattr__(subject, "__dict__", attributes)
        timers = self.timers = InitialTimers(late)
        self.at, here.state, self.is_initializing, self.version = None, self, True, version or self.definition.version
        try:
            fresh().run(self._initialize)
        finally:
            self.is_initializing = False
            object.__setattr__(subject, "__dict__", kept[0])
            self.timers, self.at, here.state, self.version = kept[1:]
        self._factories = Factories(self.types, attributes)
        self._initial_names, self._initial_timers = list(attributes), list(timers.ids)
        return attributes, timers.table

    @contextmanager
    def replacing(self) -> Iterator[None]:
        """Return to the present state if the block raises.  The block must replace its objects before changing any."""
        parts, chain, self.size = self.parts(), self.chain, None
        rest = self.effects, self.changes, self._factories, self._noted, self._commit.count
        try:
            yield
        except BaseException:
            self.resume(parts, chain)
            self.effects, self.changes, self._factories, self._noted, self._commit.count = rest
            raise

    def parts(self) -> tuple[Any, ...]:
        """What belongs to the present object rather than to its class; calls change the parts in place."""
        commit = self._commit
        rules = self.version, self.interface, self.types, self._aside, commit.hidden_attributes, commit.types
        return vars(self.subject), self.timers, rules

    def resume(self, parts: tuple[Any, ...], chain: int) -> None:
        """Go on with the object that had these `parts` and this `chain`."""
        commit = self._commit
        commit.attributes, self.timers, rules = parts
        self.version, self.interface, self.types, self._aside, commit.hidden_attributes, commit.types = rules
        object.__setattr__(self.subject, "__dict__", commit.attributes)
        self.chain, self.changes, self.size = chain, 0, None

    def measured(self) -> Size:
        """Return `size`, after measuring the state if there is none; outside a call."""
        if self.size is None:
            self.size = Size([vars(self.subject), self.timers.table], self.definition.types)
        return self.size

    def begin(self, attributes: dict[str, Any], version: int, timers: dict[Any, Any]) -> None:
        """Replace the state by a tracked copy of these attributes and timers."""
        self._install(TrackedDict.empty(_ATTRIBUTES_TAG), TrackedDict.empty(_TIMERS_TAG))
        self.version, self.chain, self._aside = version, 0, Aside({})
        self._expose({})
        self._assign(attributes, {})
        if timers and self.commit.has_nested and self.rules.nests:  # The timers of nested objects refer to them.
            self.commit.substitute(counterparts(attributes, vars(self.subject)))
        self._store_initial(self.timers.table, timers)
        self.timers = Timers(self.timers.table)

    def _install(self, attributes: TrackedDict, timers: TrackedDict) -> None:
        object.__setattr__(self.subject, "__dict__", attributes)
        self._commit.attributes, self.timers, self.size = attributes, Timers(timers), None
        self.enter(0)

    def _expose(self, stored: dict[str, Any]) -> None:
        timers = dict.fromkeys(stored.get("timers", ()), False) | dict.fromkeys(self._initial_timers, True)
        self.interface = {
            **self.definition.interface,
            "attributes": self._initial_names,
            "timers": timers,
        }
        carried = {*stored.get("early", ())}.difference(self._initial_names)
        unused = {*stored.get("attributes", ()), *stored.get("unused", ())}.difference(self._initial_names)
        for key, names in (("early", carried), ("unused", unused), ("held", self.timers.held)):
            if names:
                self.interface[key] = sorted(names)
        self.types = self._commit.types = self.definition.types
        if fields := self._named(early_fields(self.types, stored, lacking=True)):
            self.interface["early_fields"] = fields
        self._commit.hidden_attributes = frozenset()

    def _named(self, fields: Mapping[type, frozenset[str]]) -> dict[str, list[str]]:
        return {
            name: sorted(fields[kind])
            for name, kind in self.types.classes().items()
            if fields.get(kind) and not issubclass(kind, enum.Enum)
        }

    @contextmanager
    def _uncounted(self) -> Iterator[None]:
        """The checksums omit the changes of this block: replicas make them at different indexes."""
        kept, self.size = (self.chain, self.effects, self.changes), None
        self.enter(0)
        yield
        self.chain, self.effects, self.changes = kept

    def _store_initial(self, root: dict[Any, Any], values: dict[Any, Any]) -> None:
        self._commit.is_initial = True
        try:
            self.atomically(root.update, values)
        finally:
            self._commit.is_initial = False

    def _assign(self, attributes: dict[str, Any], substitutes: dict[int, tuple[Any, Any]]) -> None:
        try:
            self._commit.substitute(substitutes)
            self._store_initial(vars(self.subject), attributes)
        except InvalidTransition as error:
            name = next((name for name, each in attributes.items() if f"{type_name(each)} " in str(error)), None)
            what = f"{type_name(self.subject)}.{name}" if name else f"an attribute of {type_name(self.subject)}"
            raise InvalidArgument(
                f"{what} cannot be replicated: {error}; keep loggers, locks and connections outside the object"
            ) from None

    def atomically(self, work: Callable[..., T], *arguments: Any) -> T:
        """Call a function that may change the state.  If it raises, or stores an invalid value, nothing changes."""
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
            checksum = self._commit.finish(log, self.admit if self.size else None) if log else 0
        except BaseException:
            roll_back(log)
            raise
        finally:
            here.state, self.log = outer, None
        if checksum:
            self.count(checksum, self._commit.detail)
            if self._commit.count - self._noted >= collector.LARGE:
                self._noted = self._commit.count
                collector.note(self, self._noted, False)
        return result

    def count(self, checksum: int, detail: int = 0) -> None:
        """Add a change to the checksums."""
        self.chain = (self.chain * _FACTOR + checksum) % _PRIME
        self.effects = (self.effects + checksum) & MASK
        self.changes = (self.changes * _FACTOR + checksum + detail) % _PRIME_32

    def keep_early(self) -> None:
        """Before an entry of a group with seals, while the class has a later version: hide nothing any more."""
        if self._commit.types.hidden and (fields := self._named(self._commit.types.hidden)):
            had = self.interface.get("early_fields", {})
            fields = {name: sorted([*each, *had.get(name, ())]) for name, each in fields.items()}
            with self.replacing(), self._uncounted():
                self.interface = {**self.interface, "early_fields": had | fields}
                self.load(self.capture())  # The fields that were hidden return to their defaults.
        hidden = self._commit.hidden_attributes
        if hidden or "is_ahead" not in self.interface:
            self._commit.hidden_attributes = frozenset()
            early = sorted({*self.interface.get("early", ()), *hidden})
            self.interface = {**self.interface, "early": early, "is_ahead": True}
            self._reset(hidden)  # Replicas differ in what they hid.

    def _reset(self, names: Container[str]) -> set[int]:
        """Give attributes their initial values; returns the ids of the other objects that these may share."""
        initial, _ = self.initial()
        shared = counterparts(initial, {name: each for name, each in vars(self.subject).items() if name not in names})
        if new := {name: each for name, each in initial.items() if name in names}:
            with self._uncounted():
                self._assign(new, shared)
        return {id(each) for _, each in shared.values()}

    def migrate(self, step: Callable[[int], None], old: int) -> None:
        """Within a call in `upgrading`: run a step, and note what it changes."""
        step(old)
        attributes = vars(self.subject)
        self._migrated.update(place if target is attributes else id(target) for target, place, _ in self.log or ())
        self._migrated.update((id(target), place) for target, place, _ in self.log or () if isinstance(target, Record))

    @contextmanager
    def _setting_aside(self, names: list[str]) -> Iterator[None]:
        """The block sees the initial values of these attributes.  Those that it leaves alone get theirs back.

        Likewise, only the fields that it leaves alone in all objects stay in `_aside`.
        """
        attributes, places = vars(self.subject), self._aside.places()
        kept = {name: attributes[name] for name in names if name in attributes}
        shared = self._reset(names) if names else ()
        parts = {name: reached([attributes[name]], shared) for name in kept}
        try:
            yield
            kept = {name: each for name, each in kept.items() if self._migrated.isdisjoint([name, *parts[name]])}
            for field in {places[each] for each in self._migrated if each in places}:
                self._aside.drop(*field)
        finally:
            self._migrated = set()
        for name, each in kept.items():
            dict.__setitem__(attributes, name, each)

    def before_upgrade(self, work: Callable[..., T], *arguments: Any) -> T:
        """As `atomically`, while the class has a later version: raise UpgradePending rather than store a new type."""
        # An early attribute or field may hold any type, and a change does not tell to which one it belongs.
        has_early = self.interface.get("early") or "early_fields" in self.interface
        self._commit.known = self.interface["classes"] if self.rules.checks_classes and not has_early else None
        try:
            return self.atomically(work, *arguments)
        finally:
            self._commit.known = None

    def _watching_constants(self, work: Callable[..., T], arguments: tuple[Any, ...]) -> T:
        self._constants.begin()
        try:
            return work(*arguments)
        finally:
            self._constants.end()

    def _capture(self, is_small: bool) -> Capture:
        commit = self._commit
        attributes = {name: each for name, each in vars(self.subject).items() if name not in commit.hidden_attributes}
        roots = [attributes, self.timers.table]
        return Capture(
            self.subject, roots, commit.types, self._factories, self._frozen, commit.check_key, self._aside, is_small
        )

    def _header(self) -> bytes:
        interface = self.rules.stored(self.interface, self.types)
        return packed_header({"version": self.version, "chain": self.chain, "interface": interface})

    def dump(self) -> bytes:
        """The bytes of a small state, without their header."""
        return b"".join(self._capture(True).parts(b"", int))

    def reader(self) -> Callable[[int, bytes], bool]:
        """A quick `load` for the `chain` and the `dump` of states like this one; it returns False if it cannot."""
        loader = Loader(iter([self._header()]), self.types, self._factories, self._frozen, self.version, False, False)
        rules = self.parts()[2]

        def read(chain: int, body: bytes) -> bool:
            roots = [TrackedDict.empty(_ATTRIBUTES_TAG), TrackedDict.empty(_TIMERS_TAG)]
            is_whole = loader.load_next(body, self.subject, roots)
            self.resume((roots[0], Timers(roots[1]), rules), chain)
            return is_whole

        return read

    def capture(self) -> Iterator[bytes]:
        """The bytes of the present state; any thread may take them while calls go on."""
        capture = self._capture(False)
        self.captures = [*self.captures, weakref.ref(capture)]

        def done(count: int) -> None:
            collector.note(self, count, True)
            if capture.has_untracked and not self._has_untracked:
                self._has_untracked = True
                _logger.warning(
                    "%s changes its state past the tracking, as heapq and object.__setattr__ do: a failed call keeps "
                    "such changes, and snapshots pause the calls; use raftplug.heaps and ordinary assignment",
                    type_name(self.subject),
                )

        parts = capture.parts(self._header(), done)
        return iter(list(parts)) if self._has_untracked else parts

    def load(self, pieces: Iterator[bytes]) -> None:
        """Replace the state by that of a snapshot, unless this raises.  It loads by the rules of its format."""
        with self.replacing(), ExitStack() as stack:
            stack.callback(self.follow, self.rules)
            initial, _ = self.initial()
            self._read(pieces, reveals=False)
            is_behind = self.version < self.definition.version
            timers = self._extend(initial, hides=is_behind)
            if not is_behind:
                self._start(timers, 0)
        self.effects = self.changes = 0

    @contextmanager
    def upgrading(self, time_us: int) -> Iterator[None]:
        """Give what is hidden its initial value, and count it from now on.  The block migrates a copy of the state."""
        lacks_private = self.definition.interface["private"] and "private" not in self.interface
        pieces = self.capture() if self.types.hidden or self.definition.migrates or lacks_private else None
        initial, _ = self.initial(version=0 if self.rules.completes else self.version)
        additions = None if pieces is None else self._read(pieces, reveals=True, migrates=self.definition.migrates)
        early = [name for name in self.interface.get("early", ()) if name in initial and self.definition.migrates]
        timers = self._extend(initial, hides=False)
        with self._setting_aside(early):
            yield
        if additions is not None and self.rules.completes:
            self.atomically(additions.migrated)
        self._start(timers, time_us)
        if any(self._aside.names.values()):  # Only a load can give frozen objects their fields back.
            self._read(self.capture(), reveals=True)

    def _read(self, pieces: Iterator[bytes], *, reveals: bool, migrates: bool = False) -> Additions:
        """Take the objects, the version and the interface of a snapshot."""
        kind, definition = type(self.subject), self.definition
        loader = Loader(pieces, definition.types, self._factories, self._frozen, definition.version, reveals, migrates)
        version, stored = loader.header["version"], loader.header["interface"]
        if version > definition.version:
            raise InvalidArgument(
                f"the state has version {version}, and {kind.__name__} has version {definition.version}"
            )
        if not reveals:
            edits.check_interface(kind, definition, self._initial_names, stored, loader.has_newer_class)
            self.follow(rules_of_snapshot(stored))
        self.rules.limit(loader.additions, definition.migrates and version < definition.version)
        roots = [TrackedDict.empty(_ATTRIBUTES_TAG), TrackedDict.empty(_TIMERS_TAG)]
        self._commit.count = self._noted = loader.load(
            self.subject, roots, lambda count: collector.note(self, count, False)
        )
        loader.close()
        if version == definition.version:
            edits.withdraw_timers(kind, self._initial_timers, stored.get("timers", {}), roots[1])
        self._install(*roots)
        if held := edits.held_timers(kind, stored, self.timers, version < definition.version):
            self.timers = Timers(roots[1], held)
        timers = [each for each in self.timers.pending() if each[1] not in held]
        edits.check_timers(kind, edits.timer_calls(timers))
        unused = {*stored["attributes"], *stored.get("early", ()), *stored.get("unused", ())} - {*self._initial_names}
        loader.check_carried([*timers, *(each for name, each in roots[0].items() if name not in unused)])
        self.version, self.chain, self.interface = version, loader.header["chain"], stored
        self._commit.hidden_attributes, self._aside = frozenset(), loader.aside
        return loader.additions

    def _extend(self, initial: dict[str, Any], *, hides: bool) -> _NewTimers:
        """Add the attributes that `__init__` has gained, and return the timers that it has gained."""
        stored, hidden = self.interface, self._commit.hidden_attributes
        is_newer = self.version < self.definition.version
        late = edits.new_timers(type(self.subject), self._initial_timers, stored.get("timers"), self.timers, is_newer)
        initial, timers = self.initial(late) if late and self.rules.completes else (initial, {})
        old = {name: each for name, each in vars(self.subject).items() if name not in hidden}
        had = {*stored["attributes"], *stored.get("early", ()), *old}
        new = {name: each for name, each in initial.items() if name not in had}
        self._expose(stored)
        if hides:
            self._hide(stored, new)
        if new:
            with self._uncounted():
                self._assign(new, counterparts(initial, old) if self.rules.completes else {})
        return {id: timer for id, timer in timers.items() if id < 0}, initial

    def _start(self, new: _NewTimers, time_us: int) -> None:
        """Set the new timers of `__init__`, except those that a call or `migrate` has set."""
        timers = {
            id: (time_us + timer[0], *timer[1:])
            for id, timer in new[0].items()
            if not any(each[1:] == timer[1:] for each in self.timers.pending())
        }
        if timers:
            with self._uncounted():
                self._commit.substitute(counterparts(new[1], vars(self.subject)))
                self._store_initial(self.timers.table, timers)
            self.timers = Timers(self.timers.table, self.timers.held)

    def _hide(self, stored: dict[str, Any], attributes: dict[str, Any]) -> None:
        classes, known = self.types.classes(), self.definition.interface["classes"]
        added = {name: frozenset(known[name]) - set(old) for name, old in stored["classes"].items() if name in known}
        self.interface = stored
        hidden = {classes[name]: fields for name, fields in added.items() if fields}
        self.types, early = self.types.hiding(hidden), early_fields(self.types, stored)
        unstored = {kind: rest for kind, fields in hidden.items() if (rest := fields.difference(early.get(kind, ())))}
        self._commit.types = self.types.hiding(unstored)
        self._commit.hidden_attributes = frozenset(attributes)
