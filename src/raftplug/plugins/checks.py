"""Validates a plugin's hooks and their return values.  Each error tells the plugin's author what to change."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches
from inspect import iscoroutinefunction, isgeneratorfunction
from typing import Any, Final

import pluggy

from raftplug import hooks
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short, type_name

MACHINES: Final = "raftplug_state_machines"
CLUSTERS: Final = "raftplug_clusters"
SERVICES: Final = "raftplug_services"
COMMANDS: Final = "raftplug_commands"
GIVING: Final = (MACHINES, CLUSTERS, SERVICES, COMMANDS)
_HOOKS: Final = tuple(name for name in vars(hooks) if name.startswith("raftplug_"))
EVENTS: Final = tuple(name for name in _HOOKS if name not in GIVING)

# The valid names for each hook, and the nouns for error messages.
_MACHINE_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,64}")
_SCHEME: Final = re.compile(r"[a-z][a-z0-9+.-]{0,63}")
KINDS: Final = {MACHINES: "state machine", CLUSTERS: "transport", SERVICES: "service", COMMANDS: "command"}


def check_hooks(manager: pluggy.PluginManager, plugin: object) -> set[str]:
    """Validate a registered plugin, and return the names of the hooks that it implements.

    Raises InvalidArgument for mistakes that pluggy does not detect.
    """
    callers = (plugin is not None and manager.get_hookcallers(plugin)) or []
    known = {caller.name for caller in callers if caller.name in _HOOKS}
    for caller in callers:
        impls = [impl for impl in caller.get_hookimpls() if impl.plugin is plugin]
        if caller.name not in _HOOKS:
            if all(impl.optionalhook for impl in impls):
                continue  # An optional hook may be meant for a different raftplug release.
            raise InvalidArgument(f"{caller.name} is not a known hook{suggestion(caller.name, _HOOKS)}")
        for impl in impls:
            if isgeneratorfunction(impl.function) or iscoroutinefunction(impl.function):
                raise InvalidArgument(f"{caller.name} must be a plain function: no wrapper, generator or async def")
    for name in dir(plugin):
        is_named_as_hook = name.startswith("raftplug_") and callable(getattr(plugin, name, None))
        if is_named_as_hook and name not in known and manager.parse_hookimpl_opts(plugin, name) is None:
            raise InvalidArgument(f"{name} is not marked: write @raftplug.hookimpl above it")
    if not callers:
        raise InvalidArgument("it has no hook: write at least one, such as raftplug_state_machines")
    return known


def usable(hook: str, value: Any) -> Sequence[tuple[str, Any]]:
    """Validate a hook's return value, and convert it to (name, value) pairs.  Raises InvalidArgument if invalid."""
    if value is None:
        return []
    if hook == COMMANDS:
        import click

        if not isinstance(value, Sequence) or not all(isinstance(item, click.Command) and item.name for item in value):
            raise InvalidArgument(f"expected a list of click commands, not {short(value)}")
        return [(str(item.name), item) for item in value]
    pattern = _MACHINE_NAME if hook == MACHINES else _SCHEME
    if not isinstance(value, Mapping):
        raise InvalidArgument(f"expected a dict of names and factories, not {short(value)}")
    for name, factory in value.items():
        if not isinstance(name, str) or not pattern.fullmatch(name):
            raise InvalidArgument(f"{short(name)} is not a valid name for a {KINDS[hook]}")
        if hook == SERVICES:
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


def name_of(thing: object) -> str:
    """Return the name of a module, class or function.  For any other object, return the name of its class."""
    try:
        return str(getattr(thing, "__name__", None) or type_name(thing))
    except BaseException:
        return type_name(thing)


def suggestion(name: str, names: Iterable[str]) -> str:
    """Return a "did you mean" suffix for an error about an unknown name, or "" if no known name is similar."""
    near = get_close_matches(str(name), list(names), 1)
    return f" (did you mean {near[0]!r}?)" if near else ""
