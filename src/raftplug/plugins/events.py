"""Delivers the events of a node to the hooks that observe them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import pluggy

from raftplug import hooks
from raftplug.inspection.foreign import described, is_interrupt, log_raised
from raftplug.inspection.signatures import signature_of
from raftplug.plugins.checks import EVENTS
from raftplug.plugins.manager import Manager, Record
from raftplug.runtime.reserved_stdout import plugin_call

_logger = logging.getLogger("raftplug.plugins")


class Observer:
    """One plugin's implementation of one event hook."""

    def __init__(self, hook: str, plugin: Record, impl: pluggy.HookImpl) -> None:
        self.plugin = plugin
        self._hook = hook
        self._function = impl.function
        self._positional, self._keywords = _arguments_of(hook, impl)

    def deliver(self, arguments: Mapping[str, Any]) -> None:
        """Call the hook function with the arguments that it accepts.  An exception is reported, not propagated."""
        try:
            keywords = {key: arguments[key] for key in self._keywords if key in arguments}
            with plugin_call:
                self._function(*[arguments[key] for key in self._positional], **keywords)
        except BaseException as error:
            if is_interrupt(error):
                raise
            self._report_once(error)

    def _report_once(self, error: BaseException) -> None:
        claim = object()
        # `setdefault` is atomic, so if several threads get here at once, only one reports the error.
        if self.plugin.raised.setdefault(self._hook, claim) is claim:
            self.plugin.errors.append(f"{self._hook}: {described(error)}")
            text = "plugin %s: %s raised, and will not be logged again"
            log_raised(_logger, error, text, self.plugin.name, self._hook)


def collect_observers(manager: Manager) -> dict[str, tuple[Observer, ...]]:
    """Return the observers of each event, in the order in which pluggy would call them."""
    return {
        hook: tuple(Observer(hook, record, impl) for record, impl in reversed(manager.implementations(hook)))
        for hook in EVENTS
    }


def _arguments_of(hook: str, impl: pluggy.HookImpl) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the names of the hook's arguments that an implementation takes by position, and by keyword.

    pluggy itself only recognizes positional parameters without defaults.  A parameter that the hook specification does
    not have keeps its default.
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
    """Return whether `function` itself accepts these arguments.

    A decorator's wrapper may accept fewer arguments than the signature that it copies from the wrapped function.
    """
    try:
        signature_of(function, follow_wrapped=False).bind(*positional, **dict.fromkeys(keywords))
    except TypeError:
        return False
    except ValueError:  # A compiled wrapper, such as that of `functools.cache`, may have no signature of its own.
        pass
    return True
