"""Support for cluster-wide commands: finds a cluster's groups, and runs an operation on many of them concurrently."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftplug.base.ids import Id, listed
from raftplug.base.settings import Settings
from raftplug.cli import options, output
from raftplug.errors import InvalidArgument, Unavailable, Unconfirmed
from raftplug.outcomes import set_executed, was_executed

if TYPE_CHECKING:
    from raftplug.client.client import Client
    from raftplug.client.groups import Placement
    from raftplug.runtime.threads import Clock

_T = TypeVar("_T")
_AT_ONCE: Final = 32  # Groups handled concurrently.  Each needs two threads and a client's connections.
_MAX_ASKED: Final = 4
_SURVEY_S: Final = 3.0


@dataclass(frozen=True)
class ManyGroups:
    """A cluster, as identified by a command's options.  `timeout` applies to each operation in each group."""

    url: str | list[str] = field(repr=False)
    prefix: str
    key: options.KeyOption = field(repr=False)
    timeout: float

    def connect(self, group: str) -> Client:
        """Open a client of one group."""
        return options.Target(self.url, group, self.prefix, self.key).connect()

    def placement(self, including: str | None = None, *, id: Id | None = None, awaited: Id | None = None) -> Placement:
        """Return the cluster's groups and their nodes; see `raftplug.client.groups.placement`.

        `including` defaults to the configured group, which selects the cluster if several share the prefix.
        """
        from raftplug.client.groups import placement

        place: dict[str, Any] = {"prefix": self.prefix, "key": self.key, "settings": Settings.load()}
        own, limit = including or configured_group() or "default", min(self.timeout, options.DISCOVERY_S)
        return placement(self.url, **place, id=id, awaited=awaited, including=own, timeout=limit)

    def placement_of(self, groups: Collection[str]) -> Placement:
        """Return the nodes of those `groups` that any node announces.  They may belong to several clusters."""
        found: Placement = {}
        for group in groups:
            if group not in found:
                with suppress(InvalidArgument):  # Several clusters share the prefix, and none has the group.
                    found = self.placement(group) | found
        return {group: found[group] for group in groups if group in found}

    def clock(self) -> Clock:
        """Return the clock of the cluster's clients, which is virtual in some tests."""
        from raftplug.transport.memory import clock_of
        from raftplug.transport.servers import transport_url

        return clock_of(transport_url(self.url, None, None), None)

    def ask_list(self, placement: Placement, limit: float = options.DISCOVERY_S) -> tuple[str, list[dict[str, Any]]]:
        """Request the cluster's list of groups (`Client.groups`), and return the group that responded and the list.

        Up to `_MAX_ASKED` groups are tried until one has a leader.  Groups on distinct sets of nodes are tried first.
        """
        limit, unlike = min(self.timeout, limit), {frozenset(placement[each]): each for each in reversed(placement)}
        *others, last = sorted(placement, key=lambda group: group != unlike[frozenset(placement[group])])[:_MAX_ASKED]
        for group in others:
            with suppress(Unavailable), self.connect(group) as client:
                return group, client.groups(limit / (len(others) + 1))
        with self.connect(last) as client:
            return last, client.groups(limit)

    def listed(self, placement: Placement) -> list[dict[str, Any]]:
        """Return the cluster's list of groups, or an empty list if no leader provides it quickly."""
        try:
            return self.ask_list(placement, _SURVEY_S)[1]
        except (InvalidArgument, Unavailable):
            return []

    def existing(self, placement: Placement, lacks: str = "") -> list[str]:
        """Return the announced groups that are bootstrapped and not removed.

        If `lacks` is given, groups that exist but run on no node are named in a warning that starts with it.
        """
        groups = self.with_data(self.listed(placement), placement)
        if lacks and (absent := set(groups).difference(placement)):
            output.note(f"warning: {lacks} {listed(absent)}, which no node runs: see `raftplug groups list`")
        return [group for group in groups if group in placement] or list(placement)

    @staticmethod
    def with_data(rows: list[dict[str, Any]], placement: Placement) -> list[str]:
        """Return the groups that are bootstrapped and not removed, given the cluster's list and the placement."""
        states = {each["name"]: each["state"] for each in rows}

        def exists(group: str) -> bool:
            if states.get(group, "waiting") == "waiting":  # A new node announces every group it is configured for.
                return not states or any(node.cluster_id for node in placement.get(group, {}).values())
            return bool(states[group] != "removed")

        return list(filter(exists, dict.fromkeys([*placement, *states])))

    def each(self, groups: Collection[str], step: Callable[[Client], _T], *, changes: bool) -> dict[str, _T]:
        """Run `step` concurrently with a client for each group, and return the results by group.

        After an error, the step is not started in any further group.  `changes` says whether the step modifies the
        cluster, in which case the error tells the user to repeat the command.
        """
        clock, done, errors = self.clock(), {}, dict[str, Exception]()
        ended, left, running = clock.queue(), deque(groups), 0

        def run(group: str, client: Client) -> None:
            try:
                with client:
                    done[group] = step(client)
            except Exception as error:
                errors[group] = error
            finally:
                ended.put(group)

        while running or (left and not errors):
            if left and not errors and running < _AT_ONCE:
                group = left.popleft()
                try:
                    clock.start(f"raftplug-step-{group}", run, group, self.connect(group))
                    running += 1
                except Exception as error:
                    errors[group] = error
            else:
                ended.get()
                running -= 1
        for group in filter(errors.__contains__, groups):
            first = errors[group]
            if len(groups) == 1 or not isinstance(first, InvalidArgument | Unavailable):
                raise first
            if not changes:
                hint = "; to leave it out, name the others with --group" if isinstance(first, Unavailable) else ""
                raise type(first)(f"group {group}: {first}{hint}")
            text = f"group {group}: {first}; repeat the command to finish the change"
            is_unchanged = not done and all(was_executed(each) is False for each in errors.values())
            if isinstance(first, InvalidArgument):
                raise set_executed(InvalidArgument(text), False if is_unchanged else None)
            raise Unavailable(text) if is_unchanged else Unconfirmed(text)
        return {group: done[group] for group in groups}


def configured_group() -> str | None:
    """The group that the configuration file or the environment names."""
    config = options.configuration()
    return config.get("group") if config.has("group") else None
