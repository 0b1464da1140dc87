"""`Plugins`: imports plugins, and looks up the state machines, transports, services and commands that they provide.

A plugin's module may create a `Client` or a `Node` while it is imported, and so ask for the plugins while they load.
Two rules keep that from hanging or failing:

- No lock is held while a plugin is imported or its hooks run.  That code may wait for an import in another thread,
  which in turn may need the plugins.
- The record of a plugin whose import is under way is provisional.  It has what the module has defined so far, and is
  made again when the import has ended.
"""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import reduce
from importlib import metadata
from typing import TYPE_CHECKING, Any

from raftplug import urls
from raftplug._base.version import VERSION
from raftplug._machine import machine_factory
from raftplug._util.faults import located
from raftplug._util.foreign import described, is_interrupt, short
from raftplug._util.forks import follow
from raftplug._util.imports import import_thread_pool, is_being_imported, unfinished_module, wait_for_import
from raftplug._util.reserved_stdout import keeping_reserved_stdout
from raftplug.errors import InvalidArgument, RaftplugError, UnknownMachine
from raftplug.plugins.checks import CLUSTERS, COMMANDS, GIVING, KINDS, MACHINES, SERVICES, name_of, suggestion, usable
from raftplug.plugins.entry_points import import_remedy, installed
from raftplug.plugins.events import Observer, collect_observers
from raftplug.plugins.manager import Manager, Record
from raftplug.plugins.transports import BuiltIn, open_checked
from raftplug.transport.redundant import Redundant

if TYPE_CHECKING:
    import click


@dataclass(eq=False)
class _Pending:
    """An entry point whose record is not final yet.

    Attributes:
        blocker: another module that the plugin needs, and that was only partly imported at the last attempt.
    """

    entry: metadata.EntryPoint
    record: Record
    blocker: str | None = None


class Plugins:
    """The plugins of a process, or a separate set for tests and for programs that embed raftplug.

    Methods may be called from any thread.

    Args:
        built_in: whether to register raftplug's own transports.
    """

    def __init__(self, *, built_in: bool = True) -> None:
        import_thread_pool()  # Before any transport or plugin is imported.
        self._lock = threading.RLock()
        self._manager = Manager()
        self._plugins: list[Record] = []
        self._pending: list[_Pending] = []
        self._observers: dict[str, tuple[Observer, ...]] = {}
        follow(self)
        if built_in:
            self.register(BuiltIn(), name="raftplug", version=VERSION)

    def forked(self) -> None:
        """In a child: another thread may have held the lock."""
        self._lock = threading.RLock()

    # -- loading ---------------------------------------------------------------------------------------------------

    def load(self) -> Plugins:
        """Load every installed plugin: the entry points of the group "raftplug".  Never raises; returns self."""
        self._find_installed()
        self._load_pending(wait=True)
        return self

    def _find_installed(self) -> None:
        """Give each entry point an empty record, without importing anything."""
        for entry, name, version in installed(self._broken):
            if any(plugin.name == name for plugin in self._plugins):
                name = f"{name}:{entry.name}"
            record = Record(name, version)
            with self._lock:
                self._plugins.append(record)
                self._pending.append(_Pending(entry, record))

    def _load_pending(self, *, wait: bool) -> None:
        """Load the entry points whose records are not final.

        Args:
            wait: whether to wait for imports in other threads.  Such a thread may be waiting for this one, so only a
                caller that cannot go on without all plugins waits.
        """
        for pending in self._pending.copy():
            if pending in self._pending:  # The import of an earlier plugin may have loaded it.
                self._load_entry(pending, wait=wait)

    def _load_entry(self, pending: _Pending, *, wait: bool) -> None:
        """Import an entry point, and replace its record."""
        record = Record(pending.record.name, pending.record.version)
        is_partial = False
        blocker = None
        try:
            module = pending.entry.module
            if wait:
                wait_for_import(pending.blocker or module)
            if pending.blocker and is_being_imported(pending.blocker):
                return  # Another attempt would run the plugin's code again, and fail at the same place.
            is_partial = is_being_imported(module)
            if is_partial:
                attributes = pending.entry.attr.split(".") if pending.entry.attr else []
                record.plugin = reduce(getattr, attributes, sys.modules[module])
            else:
                with keeping_reserved_stdout():
                    record.plugin = pending.entry.load()
        except BaseException as error:
            if is_interrupt(error):
                raise
            record.errors.append(located(error) + import_remedy(error, pending.entry))
            blocker = None if is_partial else unfinished_module(error)
        with self._lock:
            if pending not in self._pending:
                return  # Another thread was faster.
            self._manager.unregister(pending.record)  # Its observers go on until the next record's replace them.
            self._plugins[self._plugins.index(pending.record)] = record
            pending.record = record
            pending.blocker = blocker
            if record.errors:
                self._observers = collect_observers(self._manager)
            else:
                self._admit(record)
            if is_partial and record.errors:
                record.errors.insert(0, f"{module} is still being imported: define its hooks before their first use")
            if not is_partial and blocker is None:
                self._pending.remove(pending)

    def _finish_imported(self) -> None:
        """Make the records final whose imports have ended.  It imports nothing, so a node's loop may call it."""
        for pending in self._pending.copy():
            module = pending.entry.module
            if module in sys.modules and not is_being_imported(module):
                self._load_entry(pending, wait=False)

    def register(self, plugin: object, *, name: str | None = None, version: str | None = None) -> None:
        """Add `plugin`, a module or object.  Never raises: `listing` and `problems` have its errors."""
        with self._lock:
            record = Record(name or name_of(plugin), version, plugin)
            self._plugins.append(record)
            self._admit(record)

    def _admit(self, record: Record) -> None:
        """Put a plugin's hooks to use, or record why not.  The caller holds the lock."""
        self._manager.register(record, f"{self._plugins.index(record) + 1} {record.name}")
        self._observers = collect_observers(self._manager)

    def _broken(self, name: str, version: str | None, error: BaseException) -> None:
        with self._lock:
            self._plugins.append(Record(name, version, None, [described(error)]))

    # -- state machines, transports, services and commands ---------------------------------------------------------

    def machine(self, name: str, **offered: Any) -> Any:
        """Create the state machine of that name.  Its factory gets those `offered` arguments that it requires.

        The name is one that a plugin provides, or `module:Class`.

        Raises:
            UnknownMachine: no plugin provides it; the message lists the known names and the broken plugins.
            InvalidArgument: two plugins provide it, or its factory failed, or returned no state machine.
        """
        if machine_factory.is_import_path(name):
            maker = f"module {name.partition(':')[0]}"
            return machine_factory.make(self.machine_factory(name), f"state machine {name!r}", maker, **offered)
        plugin, factory = self._one(MACHINES, name, UnknownMachine)
        return machine_factory.make(factory, f"state machine {name!r}", f"plugin {plugin.name}", **offered)

    def machine_factory(self, name: str) -> Callable[..., Any]:
        """Return the factory of the state machine of that name.  Raises the lookup errors of `machine`."""
        if machine_factory.is_import_path(name):
            return machine_factory.imported(name)
        factory: Callable[..., Any] = self._one(MACHINES, name, UnknownMachine)[1]
        return factory

    def machines(self) -> list[str]:
        """Return the names of the available state machines."""
        return sorted(self._gather_all(MACHINES))

    def open_cluster(self, url: str, *, signed: bool = True, **options: Any) -> Any:
        """Open the transport that `url` names by its scheme.

        Args:
            url: such as redis://localhost:6379 or memory://test.
            signed: whether a cluster key signs the frames; only for the transports of raftplug itself.
            options: passed to the transport's factory; see docs/plugins/transports.md.

        Raises:
            InvalidArgument: the URL is invalid, or not exactly one plugin provides its scheme.
            TransportError: the transport does not open with this configuration.
        """
        if isinstance(url, urls.Several):
            return Redundant(self.open_cluster(each, signed=signed, **options) for each in url.urls)
        scheme = urls.scheme_of(url)
        if not scheme:  # The text may contain a password: the error does not repeat it.
            raise InvalidArgument("invalid transport URL: expected a URL such as redis://localhost:6379")
        url = url.strip()
        plugin, factory = self._one(CLUSTERS, scheme, InvalidArgument)
        if isinstance(plugin.plugin, BuiltIn):
            options["signed"] = signed
        return open_checked(plugin, factory, scheme, url, options)

    def transport_factory(self, scheme: str) -> Callable[..., Any]:
        """Return the factory of the transport of a URL scheme.

        Raises:
            InvalidArgument: not exactly one plugin provides that scheme; the message lists the known ones.
        """
        factory: Callable[..., Any] = self._one(CLUSTERS, scheme, InvalidArgument)[1]
        return factory

    def schemes(self) -> list[str]:
        """Return the URL schemes of the available transports."""
        return sorted(self._gather_all(CLUSTERS))

    def service(self, scheme: str) -> Callable[[Any, str, str], Awaitable[object]]:
        """Return the async function that serves a URL scheme; see docs/plugins/services.md.

        Raises:
            InvalidArgument: not exactly one plugin provides that scheme; the message lists the known ones.
        """
        serve: Callable[[Any, str, str], Awaitable[object]] = self._one(SERVICES, scheme, InvalidArgument)[1]
        return serve

    def commands(self, taken: Iterable[str] = ()) -> dict[str, click.Command]:
        """Return the commands that plugins add, by name.

        Args:
            taken: names of built-in commands; a command with such a name, or that of another plugin's, is omitted.
        """
        taken = frozenset(taken)
        commands = {}
        given = self._gather_all(COMMANDS)
        with self._lock:
            for name, givers in given.items():
                if name in taken:
                    problem = f"command {name!r} is built in: rename it"
                elif len(givers) > 1:
                    problem = f"command {name!r} is provided by {_both(givers)}: uninstall one of them"
                else:
                    commands[name] = givers[0][1]
                    continue
                for plugin, _ in givers:
                    if problem not in plugin.errors:
                        plugin.errors.append(problem)
        return commands

    def _one(self, hook: str, name: str, unknown: type[RaftplugError]) -> tuple[Record, Any]:
        kind = KINDS[hook]
        given = self._gather(hook)
        if isinstance(name, str) and name not in given:
            given = self._gather_all(hook)
        givers = given.get(name, []) if isinstance(name, str) else []
        if len(givers) > 1:
            raise InvalidArgument(f"{kind} {name!r} is provided by {_both(givers)}: uninstall one of them")
        if givers:
            return givers[0]
        names = ", ".join(sorted(given)) or "none"
        broken = "; ".join(f"{record.name}: {record.errors[0]}" for record in self._plugins if record.errors)
        near = suggestion(name, given)
        may_be_class = hook == MACHINES and (not near or "." in str(name))
        raise unknown(
            f"no plugin provides a {kind} {short(name)}{near}; installed: {names}"
            + (f"; broken plugins: {broken}" if broken else "")
            + (f"; for a class that is not installed, {machine_factory.PATH_FORM}" if may_be_class else "")
        )

    def _gather_all(self, hook: str) -> dict[str, list[tuple[Record, Any]]]:
        """Wait for the plugins that other threads import, and return what all plugins provide by `hook`."""
        self._load_pending(wait=True)
        return self._gather(hook)

    def _gather(self, hook: str) -> dict[str, list[tuple[Record, Any]]]:
        """Return each name that the loaded plugins provide by `hook`, with its providers and their values."""
        with self._lock:
            implementations = self._manager.implementations(hook)
        given: dict[str, list[tuple[Record, Any]]] = {}
        for record, impl in implementations:
            for name, value in self._provided(record, hook, impl.function):
                givers = given.setdefault(name, [])
                if not any(giver is record and known is value for giver, known in givers):
                    givers.append((record, value))
        with self._lock:
            for name, givers in given.items():
                self._prefer_built_in(hook, name, givers)
        return given

    def _provided(self, record: Record, hook: str, function: Callable[..., object]) -> Sequence[tuple[str, Any]]:
        """Call a plugin's hook, unless its result is known, and return its valid names and values."""
        key = (hook, id(function))
        if key in record.provided:
            return record.provided[key]
        pairs: Sequence[tuple[str, Any]] = ()
        errors = []
        try:
            pairs = usable(hook, function())
        except BaseException as error:
            if is_interrupt(error):
                raise
            if unfinished_module(error):
                return ()  # The hook needs the module that is asking.  It will work once that is imported.
            errors.append(f"{hook}: {located(error)}")
        with self._lock:
            if key not in record.provided:  # Of several threads, the first decides.
                record.provided[key] = pairs
                record.errors.extend(errors)
            return record.provided[key]

    @staticmethod
    def _prefer_built_in(hook: str, name: str, givers: list[tuple[Record, Any]]) -> None:
        """Drop a plugin's value under a built-in name, so that no plugin disables redis://."""
        built_in = [giver for giver in givers if isinstance(giver[0].plugin, BuiltIn)]
        if built_in and len(givers) > 1:
            problem = f"{KINDS[hook]} {name!r} is built in: rename it"
            for record, _ in givers:
                if record is not built_in[0][0] and problem not in record.errors:
                    record.errors.append(problem)
            givers[:] = built_in

    # -- observers -------------------------------------------------------------------------------------------------

    def _observers_of(self, name: str) -> tuple[Observer, ...]:
        if self._pending:  # A module may define its observers below the node that it starts.
            self._finish_imported()
        return self._observers.get(name, ())

    def observed(self, name: str) -> bool:
        """Whether any plugin observes the event `name`: a caller can omit the preparation of its arguments."""
        return bool(self._observers_of(name))

    def observing(self, name: str) -> tuple[str, ...]:
        """The names of the plugins that observe the event `name`."""
        return tuple(dict.fromkeys(observer.plugin.name for observer in self._observers_of(name)))

    def events(self, name: str, *, only: str | None = None, **arguments: Any) -> None:
        """Call the observers of the hook `name` in this thread.  An exception is logged once; the others still run.

        Args:
            name: the hook's name.
            only: the name of a plugin; call only its observers.
            arguments: the hook's arguments.
        """
        for observer in self._observers_of(name):
            if only is None or observer.plugin.name == only:
                observer.deliver(arguments)

    # -- status ----------------------------------------------------------------------------------------------------

    def listing(self) -> list[dict[str, Any]]:
        """Return a dict for each plugin: its name, version, provided names, observed events and errors."""
        given = {hook: self._gather_all(hook) for hook in GIVING}
        with self._lock:
            for hook in (MACHINES, CLUSTERS, SERVICES):
                for name, givers in given[hook].items():
                    problem = f"{KINDS[hook]} {name!r} is provided by {_both(givers)}: uninstall one of them"
                    for record, _ in givers:
                        if len(givers) > 1 and problem not in record.errors:
                            record.errors.append(problem)

            def names(hook: str, record: Record) -> list[str]:
                return sorted(name for name, givers in given[hook].items() if any(g[0] is record for g in givers))

            return [
                {
                    "name": record.name,
                    "version": record.version,
                    "machines": names(MACHINES, record),
                    "transports": names(CLUSTERS, record),
                    "services": names(SERVICES, record),
                    "commands": names(COMMANDS, record),
                    "events": [name.removeprefix("raftplug_") for name in record.observes],
                    "errors": list(record.errors),
                }
                for record in self._plugins
            ]

    def problems(self) -> list[str]:
        """Return the known errors of all plugins, one line each."""
        self._load_pending(wait=True)
        with self._lock:
            errors = [f"plugin {record.name}: {error}" for record in self._plugins for error in record.errors]
        return [re.sub(r"\n\s*", " ", error) for error in errors]


def _both(givers: Sequence[tuple[Record, Any]]) -> str:
    return " and ".join(f"plugin {record.name}" for record, _ in givers)
