"""`State`: the tracked attributes and timers of a `Replicated` object, its atomic calls, and its snapshots."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager
from contextvars import Context
from copy import deepcopy
from functools import cached_property, partial
from typing import Any, TypeVar

from raftplug._util.foreign import type_name
from raftplug.classes.ambient import for_constructor, fresh
from raftplug.classes.atomic import ATTRIBUTES_TAG, TIMERS_TAG, Atomic
from raftplug.classes.definition import definition_of
from raftplug.classes.evolution import edits, provisional
from raftplug.classes.evolution.additions import Additions
from raftplug.classes.evolution.aside import Aside
from raftplug.classes.evolution.history import USAGE
from raftplug.classes.evolution.parameters import PARAMETERS, Parameters, own_parameters
from raftplug.classes.evolution.shapes import attributes_of
from raftplug.classes.names import Factories, frozen_constants
from raftplug.classes.rules import Rules
from raftplug.classes.snapshots import Loader, packed_header
from raftplug.classes.timers import InitialTimers, Timers
from raftplug.classes.tracking import collector
from raftplug.classes.tracking.carried import reached
from raftplug.classes.tracking.commit import Commit
from raftplug.classes.tracking.constants import Constants
from raftplug.classes.tracking.containers import TrackedDict
from raftplug.classes.tracking.current import here
from raftplug.classes.tracking.records import Record
from raftplug.classes.tracking.sharing import counterparts
from raftplug.errors import InvalidArgument, InvalidTransition

T = TypeVar("T")

_logger = logging.getLogger("raftplug")


class State(Atomic):
    """The state of one object.  One thread at a time changes it.

    A state has a version and a shape of its own, which only log entries change: see `Shaper`.  What the shape of a
    later version adds is *early*: it is stored and compared but not sent, and the earlier class carries it.  What
    only this code has is *hidden*: it exists, but is not compared, stored or sent.

    Args:
        subject: the object, not yet initialized.
        initialize: calls its `__init__`.
    """

    def __init__(self, subject: Any, initialize: Callable[[], None]) -> None:
        self.subject, self._initialize = subject, initialize
        self.definition = definition_of(type(subject))
        self.types = self.definition.types
        self.at = self.random = self.size = self.admit = self.emit = self.serial = self.log = None
        self.is_deleted, self.captures = False, []
        self.chain = self.effects = self.changes = 0
        self._has_untracked = False
        self._frozen = frozen_constants(type(subject), self.types)
        self._factories = Factories(self.types, {})
        resets = partial(provisional.reset, {*map(id, self._frozen.values())})
        self.commit = Commit(subject, self.types, lambda factory: self._factories.accepts(factory), resets)
        self.enter, self.rules = self.commit.enter, self.commit.rules
        self._noted = 0
        self._migrated: set[Any] = set()  # What it changed: names of attributes, and keys of `Aside.places`.
        self._constants = Constants(self.definition.constants)
        self.timers = Timers(TrackedDict.empty(TIMERS_TAG))
        self.version = self.definition.version
        attributes, timers = self.initial()
        self.begin(attributes, self.definition.version, timers)
        self.effects = self.changes = 0

    @cached_property
    def members(self) -> frozenset[str]:
        """The names in the class."""
        return frozenset(dir(type(self.subject)))

    @cached_property
    def parameters(self) -> Parameters:
        """Those for which the timers were set.  A load adds the methods that only a later version has."""
        return own_parameters(type(self.subject))

    def follow(self, rules: Rules) -> None:
        """Apply these rules from now on."""
        if rules.ignores_licenses != self.rules.ignores_licenses:
            definition = self.definition
            self._constants = Constants(definition.constants if rules.ignores_licenses else definition.constants_in_050)
        self.rules = self.commit.rules = rules

    def initial(self, late: Mapping[str, str] | None = None, version: int = 0) -> tuple[dict[str, Any], dict[Any, Any]]:
        """The attributes and timers that `__init__` makes, untracked; `late` is for `InitialTimers`."""
        subject, kept = self.subject, (vars(self.subject), self.timers, self.at, here.state, self.version)
        attributes = {name: deepcopy(value) for name, value in self.definition.defaults.items()}
        object.__setattr__(subject, "__dict__", attributes)
        timers = self.timers = InitialTimers(late or {})
        self.at, here.state, self.is_initializing, self.version = None, self, True, version or self.definition.version
        try:
            self._context_of_constructor().run(self._initialize)
        finally:
            self.is_initializing = False
            object.__setattr__(subject, "__dict__", kept[0])
            self.timers, self.at, here.state, self.version = kept[1:]
        self._factories = Factories(self.types, attributes)
        self.initial_names, self.initial_timers = list(attributes), timers.ids
        return attributes, timers.table

    def _context_of_constructor(self) -> Context:
        # Only release 0.5.0 isolates `__init__` like a call, and a shape must equal that of its members.
        if self.rules.isolates and not self.rules.guards_values:
            return fresh()
        return for_constructor(type(self.subject))

    @contextmanager
    def replacing(self, returns: bool = False) -> Iterator[None]:
        """Return to the present state if the block raises, or with `returns` in any case.

        The block must replace the objects before changing any.
        """
        parts, chain, rules, self.size = self.parts(), self.chain, self.rules, None
        rest = self.effects, self.changes, self._factories, self._noted, self.commit.count
        try:
            yield
        except BaseException:
            returns = True
            raise
        finally:
            self.follow(rules)
            if returns:
                self.resume(parts, chain)
                self.effects, self.changes, self._factories, self._noted, self.commit.count = rest

    def begin(self, attributes: dict[str, Any], version: int, timers: dict[Any, Any]) -> None:
        """Replace the state by a tracked copy of these attributes and timers."""
        self._install(TrackedDict.empty(ATTRIBUTES_TAG), TrackedDict.empty(TIMERS_TAG))
        self.version, self.chain, self.aside = version, 0, Aside({})
        self.interface = {
            **self.definition.interface,
            "attributes": self.initial_names,
            "timers": dict.fromkeys(self.initial_timers, True),
        }
        self.types = self.commit.types = self.definition.types
        self.commit.hidden_attributes = frozenset()
        self.assign(attributes, {})
        if timers and self.commit.has_nested and self.rules.nests:  # The timers of nested objects refer to them.
            self.commit.substitute(counterparts(attributes, vars(self.subject)))
        self.store_initial(self.timers.table, timers)
        self.timers = Timers(self.timers.table)

    def _install(self, attributes: TrackedDict, timers: TrackedDict) -> None:
        object.__setattr__(self.subject, "__dict__", attributes)
        self.commit.attributes, self.timers, self.size = attributes, Timers(timers), None
        self.enter(0)

    def store_initial(self, root: dict[Any, Any], values: dict[Any, Any]) -> None:
        self.commit.is_initial = True
        try:
            self.atomically(root.update, values)
        finally:
            self.commit.is_initial = False

    def assign(self, attributes: dict[str, Any], substitutes: dict[int, tuple[Any, Any]]) -> None:
        try:
            self.commit.substitute(substitutes)
            self.store_initial(vars(self.subject), attributes)
        except InvalidTransition as error:
            name = next((name for name, each in attributes.items() if f"{type_name(each)} " in str(error)), None)
            what = f"{type_name(self.subject)}.{name}" if name else f"an attribute of {type_name(self.subject)}"
            raise InvalidArgument(
                f"{what} cannot be replicated: {error}; keep loggers, locks and connections outside the object"
            ) from None

    def migrate(self, step: Callable[[int], None], old: int) -> None:
        """Within a call in `upgrading`: run a step, and note what it changes."""
        step(old)
        attributes = vars(self.subject)
        self._migrated.update(place if target is attributes else id(target) for target, place, _ in self.log or ())
        self._migrated.update((id(target), place) for target, place, _ in self.log or () if isinstance(target, Record))

    @contextmanager
    def setting_aside(self, names: list[str], reset: Callable[[], Container[int]]) -> Iterator[None]:
        """The block sees the initial values of these attributes.  Those that it leaves alone get theirs back.

        `reset` assigns those values, and returns the ids of the other objects that they may share.
        Likewise, only the fields that it leaves alone in all objects stay in `aside`.
        """
        attributes, places = vars(self.subject), self.aside.places()
        kept = {name: attributes[name] for name in names if name in attributes}
        shared = reset() if names else ()
        parts = {name: reached([attributes[name]], shared) for name in kept}
        try:
            yield
            kept = {name: each for name, each in kept.items() if self._migrated.isdisjoint([name, *parts[name]])}
            for field in {places[each] for each in self._migrated if each in places}:
                self.aside.drop(*field)
        finally:
            self._migrated = set()
        for name, each in kept.items():
            dict.__setitem__(attributes, name, each)

    def before_upgrade(self, work: Callable[..., T], *arguments: Any) -> T:
        """As `atomically`, while the class has a later version: raise UpgradePending rather than store a new type."""
        # An early attribute or field may hold any type, and a change does not tell to which one it belongs.
        has_early = self.interface.get("early") or "early_fields" in self.interface
        self.commit.known = self.interface["classes"] if self.rules.checks_classes and not has_early else None
        if USAGE in self.interface and (shortened := edits.shortened_tuples(self.definition, self.interface)):
            known = self.commit.known or self.definition.interface["classes"]
            self.commit.known = {name: fields for name, fields in known.items() if name not in shortened}
        try:
            return self.atomically(work, *arguments)
        finally:
            self.commit.known = None

    def _header(self) -> bytes:
        interface = self.rules.stored(self.interface, self.types)
        header: dict[str, Any] = {"version": self.version, "chain": self.chain, "interface": interface}
        if any(self.timers.pending()):
            header[PARAMETERS] = self.parameters
        return packed_header(header)

    def reader(self) -> Callable[[int, bytes], bool]:
        """A quick `load` for the `chain` and the `dump` of states like this one; it returns False if it cannot."""
        loader, rules = self.loader(iter([self._header()])), self.parts()[2]
        if self.has_shape():
            return partial(self.load_next, loader, rules)
        loader.completers = [additions := Additions(self.types, self.interface, False, True)]

        def read(chain: int, body: bytes) -> bool:
            additions.clear()
            return self.load_next(loader, rules, chain, body)

        return read

    def capture(self) -> Iterator[bytes]:
        """The bytes of the present state; any thread may take them while calls go on."""
        capture = self._capture(False)
        # Forget the snapshots that have ended: a pass over keyed objects takes one of each, and may make no call.
        unfinished = [reference for reference in self.captures if reference() is not None]
        self.captures = [*unfinished, weakref.ref(capture)]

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

    def canonical(self) -> Iterator[bytes]:
        """Bytes that are equal for equal states, whatever code holds them."""
        capture = self._capture(False)
        capture.is_canonical = True
        return capture.parts(b"", int)

    def loader(self, pieces: Iterator[bytes]) -> Loader:
        """Begin to read a snapshot."""
        return Loader(pieces, self.definition.types, self._factories, self._frozen, self.definition.version)

    def part_loader(self) -> Loader:
        """Return a loader for values that were dumped apart from the state, such as the defaults in a shape."""
        return self.loader(iter([self._header()])).nested(is_whole=True)

    def read(self, loader: Loader, interface: dict[str, Any]) -> None:
        """Take the objects and the version of a snapshot."""
        roots = [TrackedDict.empty(ATTRIBUTES_TAG), TrackedDict.empty(TIMERS_TAG)]
        self.commit.count = self._noted = loader.load(
            self.subject, roots, lambda count: collector.note(self, count, False)
        )
        loader.close()
        self._install(*roots)
        self.version, self.chain, self.interface = loader.header["version"], loader.header["chain"], interface
        self.commit.hidden_attributes, self.aside = frozenset(), loader.aside

    def check_interface(self, version: int, interface: dict[str, Any]) -> dict[type, InvalidArgument]:
        """As `edits.check_interface`, for a state of this version."""
        is_newer = version < self.definition.version
        return edits.check_interface(type(self.subject), self.definition, self.initial_names, interface, is_newer)

    def check_values(self, loader: Loader) -> None:
        """After `read`: raise if this code lacks the method of a timer, or the class of a value that it uses."""
        timers = [each for each in self.timers.pending() if each[1] not in self.timers.held]
        edits.check_timers(type(self.subject), edits.timer_calls(timers))
        unused = attributes_of(self.interface).union(self.interface.get("unused", ())) - {*self.initial_names}
        loader.check_carried([*timers, *(each for name, each in vars(self.subject).items() if name not in unused)])
