"""Gathers the data for `raftplug status`, even if the requested group is down, and queries groups on other nodes."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from raftplug.base.settings import Settings
from raftplug.cli import options
from raftplug.client.status.conflicts import with_conflicts
from raftplug.errors import InvalidArgument, PermissionDenied, RaftplugError, Unavailable
from raftplug.problems import Problem
from raftplug.wire.obstacle import WAITING, state_of
from raftplug.wire.overview import MOST_ROWS, STATES, GroupRow

if TYPE_CHECKING:
    from raftplug.client.client import Client
    from raftplug.client.status.rivals import Survey

_FOUND_S: Final = 0.3  # If a group has not responded by then, check whether it exists at all.
_MAX_ASKED: Final = 8
# Extra time for follow-up requests, as a fraction of the timeout, since an unresponsive node can use up the timeout.
_EXTRA: Final = 1 / 3


class Search:
    """Gathers one status report.

    Its requests take at most `timeout` seconds, plus a third of that to look for conflicting clusters, and another
    third to query other groups.

    Args:
        target: the group to show.
        is_named: False if the group is only the default, so that another group may be shown instead.
        timeout: in seconds.
    """

    def __init__(self, target: options.Target, is_named: bool, timeout: float) -> None:
        self._target, self._is_named, self._until = target, is_named, time.monotonic() + timeout
        self._extra = timeout * _EXTRA

    def status(self, client: Client, all_groups: bool) -> dict[str, Any]:
        """Return the status of the client's group, or of a substitute if that is not running, with any conflicts.

        Raises the same errors as `Client.status`.
        """
        from raftplug.client.status.rivals import Survey, rivalries

        found: dict[str, Any] | RaftplugError
        try:
            found = self._first(client)
        except (InvalidArgument, Unavailable) as error:  # A client refuses to choose between two clusters.
            found = error
        survey = Survey(client, self._target.url, self._target.prefix, self._target.key)
        group = found["group"] if isinstance(found, dict) else self._target.group
        if not (isinstance(found, dict) or self._is_named or survey.serving(group)):
            group = survey.contested() or group
        left, running = self._left(), survey.contenders(group, self._extra)
        self._until = time.monotonic() + left
        if not isinstance(found, dict):
            sides = [side for side in running if group in side.hosts]
            if not sides:
                raise found
            found = running[max(sides, key=lambda side: len(side.hosts[group]))]
        if all_groups := all_groups or group != self._target.group:
            self._until = time.monotonic() + max(left, self._extra)
            self._complete(found)
        self._compare(found, survey, all_groups)
        shown = [group, *(row["name"] for row in found.get("groups", ()))]
        return with_conflicts(found, rivalries(survey.with_successors(running), shown))

    def _compare(self, status: dict[str, Any], survey: Survey, all_groups: bool) -> None:
        """Query one group on each other set of nodes, and add the conflicts found to `status`.

        That a group has two logs shows only when the responses of both sides are compared.
        """
        hosts = [each for side in survey.serving(status["group"]) for each in side.hosts.items()]
        asked = [ids for name, ids in hosts if name == status["group"]]
        if not all_groups:
            hosts = [(name, ids) for name, ids in hosts if any(ids & each for each in asked)]
        for name, ids in sorted(hosts, key=lambda each: (-len(each[1]), each[0])):
            if len(asked) <= _MAX_ASKED and self._left() and not any(ids <= each for each in asked):
                asked.append(ids)
                with suppress(RaftplugError):
                    with_conflicts(status, self._ask(name, self._left() / 2).get("conflicts", ()))

    def _first(self, client: Client) -> dict[str, Any]:
        """Return the target group's status.

        If no node runs that group and the user did not name it, return the status of the first running group instead.
        """
        group, future = self._target.group, client.status_async(self._left())
        served: list[str] = []
        try:
            client.info(min(_FOUND_S, self._left() / 4))
        except (PermissionDenied, Unavailable):
            with suppress(RaftplugError):
                served = self._served(self._left() / 2)
                served = options.readable_groups(self._target.key, served) or served
        except RaftplugError:
            pass  # The future has the same error.
        if served and group not in served:
            if not self._is_named:
                return self._ask(served[0], self._left())
            with suppress(RaftplugError):
                other = self._ask(served[0], self._left())
                if any((each["name"], each["state"]) == (group, "waiting") for each in other.get("groups", ())):
                    unknown = dict.fromkeys(other.keys() - {"cluster", "groups", "group_count", "conflicts"})
                    unknown["obstacle"] = WAITING.plain()
                    quorum = {"needed": None, "reachable": None}
                    return {**other, **unknown, "group": group, "quorum": quorum, "nodes": [], "waiting": True}
        return future.result()

    def _complete(self, status: dict[str, Any]) -> None:
        """Fill in the first few groups whose state is unknown, by querying them directly.

        A group's state is unknown if it runs on other nodes.
        """
        rows = {each["name"]: each for each in status.get("groups", ())}
        if status.setdefault("group_count", None) is None:
            with suppress(RaftplugError):
                # Leave out groups that the key may not read, since they would look like an outage.
                names = options.readable_groups(self._target.key, self._served(self._left() / 2))
                status["group_count"] = len(names)
                rows = {name: GroupRow(name, "unknown", "")._asdict() for name in names[:MOST_ROWS]}
        unknown = [name for name, row in rows.items() if row["state"] == "unknown"][:_MAX_ASKED]
        for place, name in enumerate(unknown):
            with suppress(RaftplugError):
                if name == status["group"]:
                    rows[name] = _row(status)
                elif self._left():
                    rows[name] = _row(self._ask(name, self._left() / (len(unknown) - place)))
        status["groups"] = sorted(rows.values(), key=lambda row: (STATES.index(row["state"]), row["name"]))

    def _ask(self, group: str, timeout: float) -> dict[str, Any]:
        until = time.monotonic() + timeout
        with replace(self._target, group=group).connect() as client:
            return client.status(max(0.0, until - time.monotonic()))

    def _served(self, timeout: float) -> list[str]:
        from raftplug.client.groups import served_groups

        url, group, prefix, key = self._target.url, self._target.group, self._target.prefix, self._target.key
        return served_groups(url, prefix=prefix, key=key, settings=Settings.load(), including=group, timeout=timeout)

    def _left(self) -> float:
        return max(0.0, self._until - time.monotonic())


def _row(status: dict[str, Any]) -> dict[str, Any]:
    """Return a group's row for the "groups" list, derived from that group's own status."""
    for row in status.get("groups", ()):
        if row["name"] == status["group"]:
            return dict(row)
    state = "degraded" if any(node["problems"] for node in status["nodes"]) else "ok"
    if status["obstacle"]:
        state = state_of(Problem(**status["obstacle"]))
    voters = [node["id"] for node in status["nodes"] if node["role"] != "learner"]
    known = {name: status.get(name) for name in ("machine", "machine_version", "leader", "term")}
    return {**GroupRow(status["group"], state, "", voters=voters, up=status["quorum"]["reachable"])._asdict(), **known}
