"""Adds, removes or replaces a node in all affected groups.  Every group validates the change before any applies it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

from raftplug.base.ids import Id, listed
from raftplug.cli import output
from raftplug.cli.many_groups import ManyGroups
from raftplug.errors import InvalidArgument
from raftplug.outcomes import may_take_effect

if TYPE_CHECKING:
    from raftplug.client.client import Client

Roles = dict[str, list[Id]]
"""A group's members by role, as returned by `Client.members`."""


class MemberChanges:
    """Applies one membership command to the groups in `names`, or to all groups if `names` is empty.

    Each public method returns the resulting members, by group.
    """

    def __init__(self, cluster: ManyGroups, names: Sequence[str], force: bool, dry_run: bool) -> None:
        self._cluster, self._timeout, self._force, self._dry_run = cluster, cluster.timeout, force, dry_run
        self._are_named = bool(names)
        self._groups = list(dict.fromkeys(names)) or cluster.existing(cluster.placement(), "the change leaves out")

    def add(self, action: str, id: Id) -> dict[str, Roles]:
        """Add a node to the groups that it runs."""
        groups = self._groups
        if self._are_named or len(groups) == 1:
            self._require_running(id, self._members())
        elif (lacking := self._not_run_by(id)) is None:
            if len({frozenset(_ids(each) - {str(id)}) for each in self._members().values()}) > 1:
                text = f"{id} is not running, and the groups have different members"
                output.note(f"{text}: it is added to all of them; use --group to select specific groups")
        elif not (groups := [group for group in groups if group not in lacking]):
            raise InvalidArgument(
                f"{id} runs none of the groups {listed(self._groups)}: add them to its configuration, and restart it"
            )
        elif len(groups) < len(self._groups):
            output.note(f"{id} is not added to {listed(lacking.intersection(self._groups))}, which it does not run")
        if len(groups) > 1:
            self._cluster.each(groups, lambda client: self._check(client, action, id), changes=False)
        return self._await_vote(self._change(groups, action, id), id)

    def remove(self, id: Id) -> dict[str, Roles]:
        """Remove a node from the groups of which it is or was a member."""

        def find(client: Client) -> Roles | InvalidArgument:
            members = client.members(self._timeout)
            if str(id) in _ids(members):
                self._check(client, "remove", id)
            elif isinstance(self._attempt(client, "known", id), InvalidArgument):
                return InvalidArgument(f"{id} is not a member: see `raftplug members list`")
            return members

        found = self._concerned(find)
        if not any(str(id) in _ids(members) for members in found.values()):
            output.note(f"{id} had already left {listed(found)}: the membership is unchanged")
        return self._change(found, "remove", id)

    def replace(self, old: Id, new: Id) -> dict[str, Roles]:
        """Replace node `old` with `new` in the groups of which `old` is a member."""

        def find(client: Client) -> Roles | InvalidArgument:
            members = client.members(self._timeout)
            if str(old) not in _ids(members):
                return self._attempt(client, "replace", old, new, dry_run=True)  # Succeeds if already replaced.
            self._check(client, "replace", old, new)
            return members

        found = self._concerned(find)
        left = {group: members for group, members in found.items() if str(old) in _ids(members)}
        self._require_running(new, left)
        return found | self._change(left, "replace", old, new)

    def renew(self, id: Id) -> dict[str, Roles]:
        """Let a member rejoin under the same id with a new data directory, in all of its groups."""
        begun = self._concerned(lambda client: self._attempt(client, "renew", id), changes=not self._dry_run)
        if not self._dry_run:
            output.note(f"if {id} is not running, start it now with --join on an empty data directory")
        with may_take_effect("the replacement may have begun: repeat the command to finish it"):
            return self._await_vote(begun, id)

    def _ask(self, client: Client, action: str, *ids: Id, dry_run: bool = False) -> Roles:
        dry_run = dry_run or self._dry_run
        return client.change_members(action, *ids, timeout=self._timeout, force=self._force, dry_run=dry_run)

    def _attempt(self, client: Client, action: str, *ids: Id, dry_run: bool = False) -> Roles | InvalidArgument:
        """Request a membership change, and return an InvalidArgument error instead of raising it."""
        try:
            return self._ask(client, action, *ids, dry_run=dry_run)
        except InvalidArgument as error:
            return error

    def _check(self, client: Client, action: str, *ids: Id) -> None:
        """Validate a change with a dry run.  Not needed for a single group, or if the command itself is a dry run."""
        if len(self._groups) > 1 and not self._dry_run:
            self._ask(client, action, *ids, dry_run=True)

    def _change(self, groups: Collection[str], action: str, *ids: Id) -> dict[str, Roles]:
        return self._cluster.each(groups, lambda client: self._ask(client, action, *ids), changes=not self._dry_run)

    def _await_vote(self, groups: dict[str, Roles], id: Id) -> dict[str, Roles]:
        """Wait until `id` is a voter in each group that it is still joining, and return the updated members."""
        due = [name for name, each in groups.items() if str(id) in map(str, each["joining"]) and not self._dry_run]
        return groups | self._cluster.each(due, lambda client: client.wait_for_voter(id, self._timeout), changes=True)

    def _members(self) -> dict[str, Roles]:
        return self._cluster.each(self._groups, lambda client: client.members(self._timeout), changes=False)

    def _concerned(self, step: Callable[[Client], Roles | InvalidArgument], changes: bool = False) -> dict[str, Roles]:
        """Run `step` in all groups, and return the members of the groups that the change applies to.

        A group for which `step` returns an error is left out.  If all return errors, the first one is raised.
        """
        done = self._cluster.each(self._groups, step, changes=changes)
        found = {group: each for group, each in done.items() if isinstance(each, dict)}
        if not found and isinstance(error := done[self._groups[0]], InvalidArgument):
            raise error
        return found

    def _require_running(self, id: Id, groups: dict[str, Roles]) -> None:
        """Warn or raise if node `id` does not run all the groups that it is about to join, unless --force is given."""
        new = {group for group, members in groups.items() if str(id) not in _ids(members)}
        if new and not self._force and (lacking := new.intersection(self._not_run_by(id) or ())):
            text = f"{id} does not run {listed(lacking)}: add the missing groups to its configuration and restart it"
            if not self._are_named and len(self._groups) > 1:  # The change would complete in only some groups.
                raise InvalidArgument(f"{text}, name other groups with --group, or use --force")
            output.note(text)

    def _not_run_by(self, id: Id) -> set[str] | None:
        """Return the cluster's groups that node `id` does not run, or None if the node is not found."""
        try:
            is_awaited = not self._are_named and len(self._groups) > 1
            placement = self._cluster.placement(self._groups[0], awaited=id if is_awaited else None)
        except InvalidArgument:  # Several clusters announce the group.
            return None
        if not (own := {group: nodes for group, nodes in placement.items() if str(id) in nodes}):
            return None
        lacking = placement.keys() - own.keys()
        # A member announces an additional group only once it has entries for it, so consult the list of groups too.
        rows = self._cluster.listed(own) if lacking.intersection(self._groups) else []
        return lacking - {each["name"] for each in rows if str(id) in map(str, each["nodes"])}


def _ids(members: Roles) -> set[str]:
    return {str(id) for ids in members.values() for id in ids}
