"""Uses pluggy to match each plugin's functions with the hook specifications in `raftplug/hooks.py`.

raftplug calls the functions one by one rather than through `manager.hook`, where an exception in one plugin would
prevent the remaining plugins from being called.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import pluggy

from raftplug import hooks
from raftplug.errors import InvalidArgument
from raftplug.inspection.faults import located
from raftplug.inspection.foreign import is_interrupt
from raftplug.plugins.checks import EVENTS, check_hooks, name_of

_logger = logging.getLogger("raftplug.plugins")


@dataclass(eq=False)
class Record:
    """What the registry knows about one plugin, whether working or broken.

    Attributes:
        name: the plugin's name in listings and error messages.
        version: the plugin's version, if known.
        plugin: the module or object that implements the hooks; None if it is not loaded.
        errors: the problems found with the plugin so far.
        observes: the names of the event hooks that the plugin implements.
        provided: caches the validated (name, value) pairs that each of the plugin's providing hooks has returned.  The
            key is the hook name and the function's `id`, since `specname` lets a plugin implement a hook several times.
        raised: its keys are the event hooks for which an exception has already been reported.
    """

    name: str
    version: str | None
    plugin: object = None
    errors: list[str] = field(default_factory=list)
    observes: list[str] = field(default_factory=list)
    provided: dict[tuple[str, int], Sequence[tuple[str, Any]]] = field(default_factory=dict)
    raised: dict[str, object] = field(default_factory=dict)


class Manager:
    """Holds the successfully registered plugins.  The caller must hold the registry's lock."""

    def __init__(self) -> None:
        self._pluggy = pluggy.PluginManager(hooks.PROJECT)
        self._pluggy.add_hookspecs(hooks)
        self._sound: dict[int, Record] = {}  # Keyed by the `id` of the plugin object.

    def register(self, record: Record, unique_name: str) -> None:
        """Register a plugin's hooks.  On failure, add the reason to `record.errors` instead of raising."""
        plugin = record.plugin
        if id(plugin) in self._sound:
            record.errors.append(f"it is the same object as plugin {self._sound[id(plugin)].name}")
            return
        try:
            if isinstance(plugin, type):
                raise InvalidArgument(f"the entry point names the class {name_of(plugin)}: name a module or object")
            self._pluggy.register(plugin, name=unique_name)
            implemented = check_hooks(self._pluggy, plugin)
            record.observes.extend(name for name in EVENTS if name in implemented)
            self._sound[id(plugin)] = record
        except BaseException as error:  # Raised by pluggy's validation, by ours, or by one of the plugin's attributes.
            if is_interrupt(error):
                raise
            record.errors.append(located(error))
            try:
                self._pluggy.unregister(plugin)
            except Exception:
                _logger.debug("plugin %s was not registered at all", record.name, exc_info=True)

    def unregister(self, record: Record) -> None:
        """Undo `register`.  Does nothing if the plugin was not registered successfully."""
        if self._sound.get(id(record.plugin)) is record:
            del self._sound[id(record.plugin)]
            self._pluggy.unregister(record.plugin)

    def implementations(self, hook: str) -> list[tuple[Record, pluggy.HookImpl]]:
        """Return a hook's implementations, each with its plugin's record.  pluggy would call them in reverse order."""
        return [(self._sound[id(impl.plugin)], impl) for impl in getattr(self._pluggy.hook, hook).get_hookimpls()]
