"""The use of pluggy: it matches a plugin's functions with the specifications in `raftplug/hooks.py`.

raftplug calls those functions one by one, and not through `manager.hook`, where one plugin's error would end the call.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import pluggy

from raftplug import hooks
from raftplug._util.faults import located
from raftplug._util.foreign import is_interrupt
from raftplug.errors import InvalidArgument
from raftplug.plugins.checks import EVENTS, check_hooks, name_of

_logger = logging.getLogger("raftplug.plugins")


@dataclass(eq=False)
class Record:
    """The record of one plugin, sound or broken.

    Attributes:
        provided: the valid names and values that each providing function has returned, once it was called; by its hook
            and its `id`.  With `specname`, a plugin can have several functions for one hook.
        raised: its keys are the events at which an error was reported.
    """

    name: str
    version: str | None
    plugin: object = None
    errors: list[str] = field(default_factory=list)
    observes: list[str] = field(default_factory=list)
    provided: dict[tuple[str, int], Sequence[tuple[str, Any]]] = field(default_factory=dict)
    raised: dict[str, object] = field(default_factory=dict)


class Manager:
    """Holds the sound plugins.  Its caller has the lock of the registry."""

    def __init__(self) -> None:
        self._pluggy = pluggy.PluginManager(hooks.PROJECT)
        self._pluggy.add_hookspecs(hooks)
        self._sound: dict[int, Record] = {}  # By the `id` of the plugin.

    def register(self, record: Record, unique_name: str) -> None:
        """Put a plugin's hooks to use, or record why not."""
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
        except BaseException as error:  # From pluggy's validation, ours, or an attribute of the plugin.
            if is_interrupt(error):
                raise
            record.errors.append(located(error))
            try:
                self._pluggy.unregister(plugin)
            except Exception:
                _logger.debug("plugin %s was not registered at all", record.name, exc_info=True)

    def unregister(self, record: Record) -> None:
        """Undo `register`, if that has succeeded."""
        if self._sound.get(id(record.plugin)) is record:
            del self._sound[id(record.plugin)]
            self._pluggy.unregister(record.plugin)

    def implementations(self, hook: str) -> list[tuple[Record, pluggy.HookImpl]]:
        """Return the functions for a hook, each with its plugin.  pluggy would call the last one first."""
        return [(self._sound[id(impl.plugin)], impl) for impl in getattr(self._pluggy.hook, hook).get_hookimpls()]
