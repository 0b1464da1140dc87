"""Chooses the group for a command run without --group: the default group, or else the only one that fits the command.

The choice is made before the first request, because a failed command cannot be retried: it may have consumed its input.

A command that works on the default group must keep using it, even while that group is down.  So another group is chosen
only if the cluster's list of groups lacks the default group, or if its state machine is known to reject the command.
When in doubt, the default group is used.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import click

from raftplug.errors import QueryFailed
from raftplug.inspection.libraries import OURS

if TYPE_CHECKING:
    from raftplug.client.client import Client

_MAX_ASKED: Final = 16  # The most groups to query for their class; each query needs a separate client.


@dataclass(frozen=True)
class Need:
    """What a command requires of a group.  With the default values, every group fits.

    Attributes:
        machines: if not empty, the group must run one of these state machines.
        is_exclusive: whether the command is known to work only with `machines`.  A third-party command may work with
            any state machine.
        is_class: whether the group must run a `Replicated` class.
        method: a method that this class must have, or None.
    """

    machines: tuple[str, ...] = ()
    is_exclusive: bool = False
    is_class: bool = False
    method: str | None = None


def need_of(ctx: click.Context) -> Need:
    """Return what the running command requires.  A plugin's command needs one of that plugin's state machines."""
    from raftplug.plugins import default

    module = str(getattr(ctx.command.callback, "__module__", ""))
    if module.startswith("raftplug.cli."):
        return Need(is_class=module.startswith("raftplug.cli.commands.objects."))
    for plugin in default().listing():
        if ctx.find_root().invoked_subcommand in plugin["commands"]:
            return Need(tuple(plugin["machines"]), is_exclusive=_is_ours(plugin))
    return Need()


def need_of_request(request: Any) -> Need:
    """Return what a `propose` or `read` request requires.  A method call needs a class that has the method."""
    match request:
        case {"op": _}:
            return Need()
        case [str(method), *_] | {"call": [str(method), *_]} | {"raftplug.call": [str(method), *_]}:
            return Need(is_class=True, method=method)
    return Need()


class GroupChoice:
    """Asks a cluster which of its groups fits a command.

    Args:
        need: what the command requires of a group.
        connect: opens a client for the given group.
        timeout: the timeout of each request, in seconds.
    """

    def __init__(self, need: Need, connect: Callable[[str], Client], timeout: float) -> None:
        self._need = need
        self._connect = connect
        self._timeout = timeout

    def choose(self, default: str, served: list[str], readable: list[str]) -> str:
        """Return the group to use.  Raises the same errors as a client's requests.

        Args:
            default: the group to use unless it is known not to fit.
            served: the groups that running nodes announce.
            readable: those of `served` that the key may read.
        """
        if not readable or (default in readable and not self._refuses(default)):
            return default
        with self._connect(readable[0]) as client:
            listed = client.groups(self._timeout)
        # Include groups that are down, or an outage would redirect writes to another group.
        machines = {each["name"]: each["machine"] for each in listed if each["state"] != "removed"}
        if default in machines and default not in served:
            return default
        if default in machines and default not in readable and machines[default] not in _our_machines():
            return default
        fitting = self._fitting(machines)
        return fitting[0] if len(fitting) == 1 else default

    def _refuses(self, group: str) -> bool:
        """Return whether the command is certain to fail in `group`.

        An unknown state machine is not enough to decide that, since it may be a subclass of the required one.
        """
        if not (self._need.is_exclusive or self._need.is_class):
            return False
        with self._connect(group) as client:
            machine = client.info(self._timeout)["machine"]
        if machine in self._need.machines:
            return False
        if machine in _our_machines():
            return True
        return self._need.is_exclusive and self._methods(group) is not None

    def _fitting(self, machines: dict[str, str]) -> list[str]:
        """Return the groups that may serve the command, given the state machine of each."""
        if self._need.machines:
            return [group for group, machine in machines.items() if machine in self._need.machines]
        if not self._need.is_class:
            return list(machines)
        ours = _our_machines()
        others = [group for group, machine in machines.items() if machine not in ours]
        if not 1 < len(others) <= _MAX_ASKED:
            return others
        return list(filter(self._may_take_call, others))

    def _may_take_call(self, group: str) -> bool:
        methods = self._methods(group)
        if self._need.method is None:
            return methods is not None
        return methods is None or self._need.method in methods  # A plain state machine may accept call-like lists too.

    def _methods(self, group: str) -> list[str] | None:
        """Return the methods of the group's `Replicated` class, or None if the group runs no such class."""
        from raftplug.classes.calls import OUTLINE

        with self._connect(group) as client:
            try:
                answer = client.read({OUTLINE: None}, timeout=self._timeout)
            except QueryFailed:
                return None
        match answer:
            case {"raftplug.outline": [_, _, list(methods), *_]}:
                return methods
        return None


def _is_ours(plugin: dict[str, Any]) -> bool:
    return plugin["name"].replace("-", "_") in OURS


def _our_machines() -> set[str]:
    """Return the state machines of raftplug's own plugins.

    None of them is a `Replicated` class, and none accepts requests meant for another.
    """
    from raftplug.plugins import default

    return {machine for plugin in default().listing() if _is_ours(plugin) for machine in plugin["machines"]}
