"""Finds and loads plugins, and calls their hooks.  A broken plugin is reported, and does not affect the others.

This module catches the exceptions of a plugin's import, registration, hooks, factories and observers, and checks the
returned values.  The built-in transports use the same hooks as those of other packages.

A plugin's module may create a `Client` or a `Node` while it is imported, and so ask for the plugins while they load.
Two rules keep that from hanging or failing:

- No lock is held while a plugin is imported or its hooks run.  That code may wait for an import in another thread,
  which in turn may need the plugins.
- The record of a plugin whose import is under way is provisional.  It has what the module has defined so far, and is
  made again when the import has ended.
"""

from __future__ import annotations

import contextlib
import logging
import re
import sys
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from functools import reduce
from importlib import metadata
from inspect import iscoroutinefunction, isgeneratorfunction
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

import pluggy

from raftplug import urls
from raftplug._base.settings import Settings
from raftplug._base.version import VERSION
from raftplug._machine import hooks, machine_factory
from raftplug._util.faults import located
from raftplug._util.foreign import described, is_interrupt, log_raised, short, trace_of, type_name
from raftplug._util.forks import follow, notice, on_fork
from raftplug._util.imports import import_thread_pool, is_being_imported, unfinished_module, wait_for_import
from raftplug._util.reserved_stdout import keeping_reserved_stdout
from raftplug._util.signatures import signature_of
from raftplug.errors import InvalidArgument, RaftplugError, TransportError, UnknownMachine
from raftplug.transport.message_size import room_in_messages
from raftplug.transport.redundant import Redundant

if TYPE_CHECKING:
    import click

__all__ = ["Plugins"]

_logger = logging.getLogger("raftplug.plugins")

_MACHINES: Final = "raftplug_state_machines"
_CLUSTERS: Final = "raftplug_clusters"
_SERVICES: Final = "raftplug_services"
_COMMANDS: Final = "raftplug_commands"
_GIVING: Final = (_MACHINES, _CLUSTERS, _SERVICES, _COMMANDS)
_HOOKS: Final = tuple(name for name in vars(hooks) if name.startswith("raftplug_"))
_OBSERVERS: Final = tuple(name for name in _HOOKS if name not in _GIVING)

# The valid names for each hook, and the nouns for error messages.
_MACHINE_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,64}")
_SCHEME: Final = re.compile(r"[a-z][a-z0-9+.-]{0,63}")
_TELLING: Final = 4  # A shorter part of a password is replaced only as a whole word.
_KINDS: Final = {_MACHINES: "state machine", _CLUSTERS: "transport", _SERVICES: "service", _COMMANDS: "command"}


class _BuiltIn:
    """The transports that come with raftplug."""

    @hooks.hookimpl
    def raftplug_clusters(self) -> dict[str, Callable[..., Any]]:
        return {"memory": _open_memory, **dict.fromkeys(urls.REDIS_SCHEMES, _open_redis)}


def _open_redis(url: str, **options: Any) -> Any:
    from raftplug.transport.redis.streams import RedisStreams  # Imported here: redis-py takes 100 ms.

    return RedisStreams(url, **options)


def _open_memory(url: str, **options: Any) -> Any:
    from raftplug.transport.memory import open_memory

    return open_memory(url, **options)


def _check_redis(url: str, *, prefix: str, **options: Any) -> None:
    from raftplug.transport.redis import validation

    validation.check_url(url)
    validation.check_prefix(prefix)


def _check_memory(url: str, **options: Any) -> None:
    from raftplug.transport.memory import hub_name

    hub_name(url)


vars(_open_redis).update(check_url=_check_redis)
vars(_open_memory).update(check_url=_check_memory)


@dataclass(eq=False)
class _Plugin:
    """The record of one plugin, sound or broken.

    Attributes:
        provided: the valid names and values that each providing function has returned, once it was called; by its hook
            and its `id`.  With `specname`, a plugin can have several functions for one hook.
    """

    name: str
    version: str | None
    plugin: object = None
    errors: list[str] = field(default_factory=list)
    observes: list[str] = field(default_factory=list)
    provided: dict[tuple[str, int], Sequence[tuple[str, Any]]] = field(default_factory=dict)


@dataclass(eq=False)
class _Pending:
    """An entry point whose record is not final yet.

    Attributes:
        blocker: another module that the plugin needs, and that was only partly imported at the last attempt.
    """

    entry: metadata.EntryPoint
    record: _Plugin
    blocker: str | None = None


@dataclass(frozen=True)
class _Observer:
    """An implementation of a hook, and the names of the arguments that it takes by position and by keyword."""

    plugin: _Plugin
    function: Callable[..., object]
    positional: tuple[str, ...]
    keywords: tuple[str, ...]


class Plugins:
    """The plugins of a process, or a separate set for tests and for programs that embed raftplug.

    Methods may be called from any thread.

    Args:
        built_in: whether to register raftplug's own transports.
    """

    def __init__(self, *, built_in: bool = True) -> None:
        import_thread_pool()  # Before any transport or plugin is imported.
        self._lock = threading.RLock()
        self._pluggy = pluggy.PluginManager(hooks.PROJECT)
        self._pluggy.add_hookspecs(hooks)
        self._plugins: list[_Plugin] = []
        self._sound: dict[int, _Plugin] = {}
        self._pending: list[_Pending] = []
        self._observers: dict[str, tuple[_Observer, ...]] = {}
        self._raised: set[tuple[int, str]] = set()
        follow(self)
        if built_in:
            self.register(_BuiltIn(), name="raftplug", version=VERSION)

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
        for entry, distribution in sorted(self._entries(), key=lambda pair: (pair[0].name, pair[0].value)):
            name, version = entry.name, None
            try:
                name, version = str(distribution.name), distribution.version
            except Exception as error:
                if is_interrupt(error):
                    raise
                self._unreadable(_place(distribution), error)  # But its module may be sound.
            if any(plugin.name == name for plugin in self._plugins):
                name = f"{name}:{entry.name}"
            record = _Plugin(name, version)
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
        record = _Plugin(pending.record.name, pending.record.version)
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
            record.errors.append(located(error) + _entry_point_remedy(error, pending.entry))
            blocker = None if is_partial else unfinished_module(error)
        with self._lock:
            if pending not in self._pending:
                return  # Another thread was faster.
            self._withdraw(pending.record)
            self._plugins[self._plugins.index(pending.record)] = record
            pending.record = record
            pending.blocker = blocker
            if record.errors:
                self._observers = self._collect_observers()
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

    def _entries(self) -> Iterator[tuple[metadata.EntryPoint, metadata.Distribution]]:
        """The entry points of the installed distributions, the first of each name.

        Each is read by itself: an unreadable one is reported, and hides no other, nor a sound one of the same name.
        """
        seen: dict[str, metadata.Distribution | None] = {}
        for distribution in self._found_distributions():
            try:
                # As importlib.metadata compares them: by the name in the path, without reading the metadata.
                name = getattr(distribution, "_normalized_name", None) or distribution.name
                if name in seen and not _is_remnant(seen[name]):
                    continue
                _insist_on_entries(distribution)
                declared = distribution.entry_points
                entries = [entry for entry in declared if entry.group == hooks.PROJECT]
                if not entries:
                    self._report_wrong_group(distribution, {entry.group for entry in declared})
            except Exception as error:
                if is_interrupt(error):
                    raise
                self._unreadable(_place(distribution), error)
                continue
            seen[name] = None if entries else distribution
            yield from ((entry, distribution) for entry in entries)

    def _report_wrong_group(self, distribution: metadata.Distribution, groups: Iterable[str]) -> None:
        """List a distribution as broken if one of its entry point groups seems meant for raftplug."""
        if group := min(filter(_resembles_our_group, groups), default=None):
            text = (
                f"its entry point is in the group {short(group)}, which raftplug does not load: "
                f"write [project.entry-points.{hooks.PROJECT}] in pyproject.toml, and install the package again"
            )
            self._broken(str(distribution.name), distribution.version, InvalidArgument(text))

    def _found_distributions(self) -> Iterator[metadata.Distribution]:
        places = [place for place in sys.path if isinstance(place, str)]  # Imports ignore other types, too.
        for finder in sys.meta_path:
            find = getattr(finder, "find_distributions", None)
            if find is None:
                continue
            try:
                yield from list(find(metadata.DistributionFinder.Context(path=places)))
            except Exception as error:
                if is_interrupt(error):
                    raise
                self._unreadable(f"finder {_name_of(finder)}", error)

    def _unreadable(self, place: str, error: Exception) -> None:
        text = f"its metadata cannot be read ({described(error)}): remove it, or install its package again"
        self._broken(place, None, InvalidArgument(text))

    def register(self, plugin: object, *, name: str | None = None, version: str | None = None) -> None:
        """Add `plugin`, a module or object.  Never raises: `listing` and `problems` have its errors."""
        with self._lock:
            record = _Plugin(name or _name_of(plugin), version, plugin)
            self._plugins.append(record)
            self._admit(record)

    def _admit(self, record: _Plugin) -> None:
        """Validate a plugin's hooks and put them to use, or record why not.  The caller holds the lock."""
        plugin = record.plugin
        if id(plugin) in self._sound:
            record.errors.append(f"it is the same object as plugin {self._sound[id(plugin)].name}")
            return
        try:
            self._register(record)
            self._sound[id(plugin)] = record
        except BaseException as error:  # From pluggy's validation, `_register`, or an attribute of the plugin.
            if is_interrupt(error):
                raise
            record.errors.append(located(error))
            try:
                self._pluggy.unregister(plugin)
            except Exception:
                _logger.debug("plugin %s was not registered at all", record.name, exc_info=True)
        self._observers = self._collect_observers()

    def _withdraw(self, record: _Plugin) -> None:
        """Undo `_admit` for a provisional record.  Its observers go on until those of the next record replace them."""
        if self._sound.get(id(record.plugin)) is record:
            del self._sound[id(record.plugin)]
            self._pluggy.unregister(record.plugin)

    def _register(self, record: _Plugin) -> None:
        if isinstance(record.plugin, type):
            raise InvalidArgument(f"the entry point names the class {_name_of(record.plugin)}: name a module or object")
        self._pluggy.register(record.plugin, name=f"{self._plugins.index(record) + 1} {record.name}")
        callers = (record.plugin is not None and self._pluggy.get_hookcallers(record.plugin)) or []
        known = {caller.name for caller in callers if caller.name in _HOOKS}
        for caller in callers:
            impls = [impl for impl in caller.get_hookimpls() if impl.plugin is record.plugin]
            if caller.name not in _HOOKS:
                if all(impl.optionalhook for impl in impls):
                    continue  # Another release may call it.
                raise InvalidArgument(f"{caller.name} is not a known hook{_near(caller.name, _HOOKS)}")
            for impl in impls:
                if isgeneratorfunction(impl.function) or iscoroutinefunction(impl.function):
                    raise InvalidArgument(f"{caller.name} must be a plain function: no wrapper, generator or async def")
        for name in dir(record.plugin):
            is_named_as_hook = name.startswith("raftplug_") and callable(getattr(record.plugin, name, None))
            if is_named_as_hook and name not in known and self._pluggy.parse_hookimpl_opts(record.plugin, name) is None:
                raise InvalidArgument(f"{name} is not marked: write @raftplug.hookimpl above it")
        if not callers:
            raise InvalidArgument("it has no hook: write at least one, such as raftplug_state_machines")
        record.observes.extend(name for name in _OBSERVERS if name in known)

    def _broken(self, name: str, version: str | None, error: BaseException) -> None:
        with self._lock:
            self._plugins.append(_Plugin(name, version, None, [described(error)]))

    def _collect_observers(self) -> dict[str, tuple[_Observer, ...]]:
        return {
            name: tuple(
                _Observer(self._sound[id(impl.plugin)], impl.function, *_arguments_of(name, impl))
                for impl in reversed(getattr(self._pluggy.hook, name).get_hookimpls())
            )
            for name in _OBSERVERS
        }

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
        plugin, factory = self._one(_MACHINES, name, UnknownMachine)
        return machine_factory.make(factory, f"state machine {name!r}", f"plugin {plugin.name}", **offered)

    def machine_factory(self, name: str) -> Callable[..., Any]:
        """Return the factory of the state machine of that name.  Raises the lookup errors of `machine`."""
        if machine_factory.is_import_path(name):
            return machine_factory.imported(name)
        factory: Callable[..., Any] = self._one(_MACHINES, name, UnknownMachine)[1]
        return factory

    def machines(self) -> list[str]:
        """Return the names of the available state machines."""
        return sorted(self._gather_all(_MACHINES))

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
        plugin, factory = self._one(_CLUSTERS, scheme, InvalidArgument)
        if isinstance(plugin.plugin, _BuiltIn):
            options["signed"] = signed
        try:
            cluster = factory(url, **options)
        except BaseException as error:
            if is_interrupt(error):
                raise
            if isinstance(error, InvalidArgument) and isinstance(plugin.plugin, _BuiltIn):
                raise  # These quote no secrets.
            # The traceback in a log, with the causes, may repeat the URL.
            trace = trace_of(error, sys.maxsize)
            tells = trace != without_secrets(trace, url)
            if isinstance(error, RaftplugError) and not tells:
                raise
            text = f"plugin {plugin.name} cannot open {scheme}://…: {without_secrets(located(error), url)}"
            refusal = InvalidArgument(text) if isinstance(error, InvalidArgument) else TransportError(text)
            if isinstance(error, TransportError):
                vars(refusal).update(may_pass=error.may_pass)
            raise refusal from (None if tells else error)
        for method in ("send_message", "receive_messages"):
            if not callable(getattr(cluster, method, None)):
                kind = type_name(cluster)
                raise TransportError(f"plugin {plugin.name}: the {scheme}:// transport {kind} has no method {method}")
        if isinstance(options.get("settings"), Settings):
            try:
                room_in_messages(cluster, options["settings"])
            except InvalidArgument:
                cluster.close()
                raise
        return cluster

    def transport_factory(self, scheme: str) -> Callable[..., Any]:
        """Return the factory of the transport of a URL scheme.

        Raises:
            InvalidArgument: not exactly one plugin provides that scheme; the message lists the known ones.
        """
        factory: Callable[..., Any] = self._one(_CLUSTERS, scheme, InvalidArgument)[1]
        return factory

    def schemes(self) -> list[str]:
        """Return the URL schemes of the available transports."""
        return sorted(self._gather_all(_CLUSTERS))

    def service(self, scheme: str) -> Callable[[Any, str, str], Awaitable[object]]:
        """Return the async function that serves a URL scheme; see docs/plugins/services.md.

        Raises:
            InvalidArgument: not exactly one plugin provides that scheme; the message lists the known ones.
        """
        serve: Callable[[Any, str, str], Awaitable[object]] = self._one(_SERVICES, scheme, InvalidArgument)[1]
        return serve

    def commands(self, taken: Iterable[str] = ()) -> dict[str, click.Command]:
        """Return the commands that plugins add, by name.

        Args:
            taken: names of built-in commands; a command with such a name, or that of another plugin's, is omitted.
        """
        taken = frozenset(taken)
        commands = {}
        given = self._gather_all(_COMMANDS)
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

    def _one(self, hook: str, name: str, unknown: type[RaftplugError]) -> tuple[_Plugin, Any]:
        kind = _KINDS[hook]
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
        near = _near(name, given)
        may_be_class = hook == _MACHINES and (not near or "." in str(name))
        raise unknown(
            f"no plugin provides a {kind} {short(name)}{near}; installed: {names}"
            + (f"; broken plugins: {broken}" if broken else "")
            + (f"; for a class that is not installed, {machine_factory.PATH_FORM}" if may_be_class else "")
        )

    def _gather_all(self, hook: str) -> dict[str, list[tuple[_Plugin, Any]]]:
        """Wait for the plugins that other threads import, and return what all plugins provide by `hook`."""
        self._load_pending(wait=True)
        return self._gather(hook)

    def _gather(self, hook: str) -> dict[str, list[tuple[_Plugin, Any]]]:
        """Return each name that the loaded plugins provide by `hook`, with its providers and their values."""
        with self._lock:
            impls = getattr(self._pluggy.hook, hook).get_hookimpls()
            functions = [(self._sound[id(impl.plugin)], impl.function) for impl in impls]
        given: dict[str, list[tuple[_Plugin, Any]]] = {}
        for record, function in functions:
            for name, value in self._provided(record, hook, function):
                givers = given.setdefault(name, [])
                if not any(giver is record and known is value for giver, known in givers):
                    givers.append((record, value))
        with self._lock:
            for name, givers in given.items():
                self._prefer_built_in(hook, name, givers)
        return given

    def _provided(self, record: _Plugin, hook: str, function: Callable[..., object]) -> Sequence[tuple[str, Any]]:
        """Call a plugin's hook, unless its result is known, and return its valid names and values."""
        key = (hook, id(function))
        if key in record.provided:
            return record.provided[key]
        pairs: Sequence[tuple[str, Any]] = ()
        errors = []
        try:
            pairs = _usable(hook, function())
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
    def _prefer_built_in(hook: str, name: str, givers: list[tuple[_Plugin, Any]]) -> None:
        """Drop a plugin's value under a built-in name, so that no plugin disables redis://."""
        built_in = [giver for giver in givers if isinstance(giver[0].plugin, _BuiltIn)]
        if built_in and len(givers) > 1:
            problem = f"{_KINDS[hook]} {name!r} is built in: rename it"
            for record, _ in givers:
                if record is not built_in[0][0] and problem not in record.errors:
                    record.errors.append(problem)
            givers[:] = built_in

    # -- observers -------------------------------------------------------------------------------------------------

    def _observers_of(self, name: str) -> tuple[_Observer, ...]:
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
            if only is not None and observer.plugin.name != only:
                continue
            try:
                keywords = {key: arguments[key] for key in observer.keywords if key in arguments}
                observer.function(*[arguments[key] for key in observer.positional], **keywords)
            except BaseException as error:
                if is_interrupt(error):
                    raise
                self._observer_raised(observer, name, error)

    def _observer_raised(self, observer: _Observer, name: str, error: BaseException) -> None:
        with self._lock:
            key = (id(observer.plugin), name)
            if key in self._raised:
                return
            self._raised.add(key)
            observer.plugin.errors.append(f"{name}: {described(error)}")
        log_raised(_logger, error, "plugin %s: %s raised, and will not be logged again", observer.plugin.name, name)

    # -- status ----------------------------------------------------------------------------------------------------

    def listing(self) -> list[dict[str, Any]]:
        """Return a dict for each plugin: its name, version, provided names, observed events and errors."""
        given = {hook: self._gather_all(hook) for hook in _GIVING}
        with self._lock:
            for hook in (_MACHINES, _CLUSTERS, _SERVICES):
                for name, givers in given[hook].items():
                    problem = f"{_KINDS[hook]} {name!r} is provided by {_both(givers)}: uninstall one of them"
                    for record, _ in givers:
                        if len(givers) > 1 and problem not in record.errors:
                            record.errors.append(problem)

            def names(hook: str, record: _Plugin) -> list[str]:
                return sorted(name for name, givers in given[hook].items() if any(g[0] is record for g in givers))

            return [
                {
                    "name": record.name,
                    "version": record.version,
                    "machines": names(_MACHINES, record),
                    "transports": names(_CLUSTERS, record),
                    "services": names(_SERVICES, record),
                    "commands": names(_COMMANDS, record),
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


def _arguments_of(hook: str, impl: pluggy.HookImpl) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the names of the hook's arguments that an implementation takes by position, and by keyword.

    pluggy knows only the positional parameters without defaults.  A parameter that is no argument of the hook keeps
    its default.
    """
    offered = signature_of(getattr(hooks, hook)).parameters
    positional = list(impl.argnames)
    keywords: list[str] = []
    try:
        parameters = list(signature_of(impl.function).parameters.values())
    except (TypeError, ValueError):  # Some compiled functions have no signature.
        parameters = []
    for place, parameter in enumerate(parameters):
        if parameter.name not in offered or parameter.name in positional:
            continue
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            keywords.append(parameter.name)
        elif parameter.kind is parameter.POSITIONAL_ONLY and place == len(positional):
            positional.append(parameter.name)
    if not _accepts(impl.function, positional, keywords):
        return tuple(impl.argnames), ()
    return tuple(positional), tuple(keywords)


def _accepts(function: Callable[..., object], positional: Sequence[str], keywords: Sequence[str]) -> bool:
    """Return whether these arguments can be passed.  A decorator may take fewer than the signature that it copies."""
    try:
        signature_of(function, follow_wrapped=False).bind(*positional, **dict.fromkeys(keywords))
    except TypeError:
        return False
    except ValueError:  # A compiled wrapper, such as that of `functools.cache`, may have no signature of its own.
        pass
    return True


def _usable(hook: str, value: Any) -> Sequence[tuple[str, Any]]:
    """The value returned by a hook as pairs of name and value; raises InvalidArgument if it is invalid."""
    if value is None:
        return []
    if hook == _COMMANDS:
        import click

        if not isinstance(value, Sequence) or not all(isinstance(item, click.Command) and item.name for item in value):
            raise InvalidArgument(f"expected a list of click commands, not {short(value)}")
        return [(str(item.name), item) for item in value]
    pattern = _MACHINE_NAME if hook == _MACHINES else _SCHEME
    if not isinstance(value, Mapping):
        raise InvalidArgument(f"expected a dict of names and factories, not {short(value)}")
    for name, factory in value.items():
        if not isinstance(name, str) or not pattern.fullmatch(name):
            raise InvalidArgument(f"{short(name)} is not a valid name for a {_KINDS[hook]}")
        if hook == _SERVICES:
            if not iscoroutinefunction(factory):
                raise InvalidArgument(f"the {name}:// service must be an async function: {short(factory)} is not")
            continue
        if not callable(factory):
            raise InvalidArgument(
                f"the factory of {name!r} must be callable: {short(factory)} is not; "
                "give the class itself, without parentheses, or a function that returns a new instance"
            )
        if iscoroutinefunction(factory) or isgeneratorfunction(factory):
            raise InvalidArgument(f"the factory of {name!r} must be a plain function: no generator or async def")
    return list(value.items())


def _name_of(thing: object) -> str:
    """The name of a module, class or function; for any other object, that of its class."""
    try:
        return str(getattr(thing, "__name__", None) or type_name(thing))
    except BaseException:
        return type_name(thing)


def _place(distribution: metadata.Distribution) -> str:
    """The place of a distribution's metadata, for error messages."""
    place = getattr(distribution, "_path", None)  # There is no public attribute for it.
    try:
        return str(distribution.locate_file("") if place is None else place)
    except Exception:
        return f"an installed distribution ({type_name(distribution)})"


def _insist_on_entries(distribution: metadata.Distribution) -> None:
    """Raise OSError if entry_points.txt exists but is unreadable: importlib.metadata treats it as missing."""
    place = getattr(distribution, "_path", None)
    if isinstance(place, Path):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError), open(place / "entry_points.txt", "rb"):
            pass


def _resembles_our_group(group: str) -> bool:
    """Whether an entry point group is a variant of "raftplug", and no plugin's own, like raftplug_sqlite.functions."""
    owner, dot, _ = group.lower().partition(".")
    if owner.startswith((f"{hooks.PROJECT}_", f"{hooks.PROJECT}-")):
        return not dot
    return bool(get_close_matches(owner, [hooks.PROJECT], cutoff=0.8))


def _is_remnant(distribution: metadata.Distribution | None) -> bool:
    """Whether a distribution without entry points has no metadata, either, as after an interrupted `pip uninstall`."""
    try:
        return distribution is not None and not any(map(distribution.read_text, ("METADATA", "PKG-INFO", "")))
    except Exception:
        return True


def _entry_point_remedy(error: BaseException, entry: metadata.EntryPoint) -> str:
    """Return the end of an import error's text, if the module that is missing is the one that the entry point names."""
    module = entry.value.partition(":")[0].strip()
    if not isinstance(error, ModuleNotFoundError) or not f"{module}.".startswith(f"{error.name}."):
        return ""
    return f"; its entry point is {entry.name} = {entry.value!r}: correct that in pyproject.toml, and install it again"


def _near(name: str, names: Iterable[str]) -> str:
    near = get_close_matches(str(name), list(names), 1)
    return f" (did you mean {near[0]!r}?)" if near else ""


def without_secrets(text: str, url: str) -> str:
    """`text` without the secrets in `url`: the password, encoded or not, each part of it, and the query's values."""
    scheme, _, rest = url.partition("://")
    text = text.replace(url, f"{scheme}://…")
    user = rest.rpartition("@")[0]
    password = user.partition(":")[2] or user
    values = [pair.partition("=")[2] for pair in rest.partition("?")[2].split("&")]
    secrets = {user, password, *re.split("[:@/?#]", password), *values}
    for secret in sorted(secrets | set(map(unquote, secrets)), key=len, reverse=True):
        if len(secret) >= _TELLING:
            text = text.replace(secret, "…")
        elif secret:
            text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", "…", text)
    return text


def _both(givers: Sequence[tuple[_Plugin, Any]]) -> str:
    return " and ".join(f"plugin {record.name}" for record, _ in givers)


_default: Plugins | None = None
_default_lock = threading.Lock()


def _forked() -> None:
    global _default_lock
    _default_lock = threading.Lock()


on_fork(_forked)


def default() -> Plugins:
    """The installed plugins, loaded at the first call in a process."""
    global _default
    notice()
    if (plugins := _default) is None:
        found = Plugins()
        found._find_installed()
        with _default_lock:
            plugins = _default = _default or found
    plugins._load_pending(wait=False)
    return plugins
