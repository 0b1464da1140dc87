"""Computes the group list that the leader of a holder should log next.

`updated_description` runs whenever the node has new information.  It merges that information, passes on the role of
deciding group if necessary (see `deciding`), and, in the deciding group, creates the waiting groups.
`changed_description` implements `raftplug groups add` and `raftplug groups remove`.

A `Decider` names the deciding group.  Its `epoch` is 0 while there is none, 1 for the first one, and increases with
each succession.  Its `heir`, if set, is a group that has claimed the role.  A list entry's `removals` counts how often
the group was removed or added again, so it is odd while the group is removed.

Nothing here changes any state.  The leader logs the result if it differs from the stored description.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftplug.base.ids import check_group, listed
from raftplug.errors import InvalidArgument
from raftplug.node.registry import deciding
from raftplug.node.registry.initial_members import choose_initial_members, unreported_members
from raftplug.node.registry.known_groups import MOST_GROUPS, UNLISTED, KnownGroups
from raftplug.wire.description import Decider, Description, GroupEntry, description_of

if TYPE_CHECKING:
    from raftplug.core import Configuration


def updated_description(
    known: KnownGroups, holder: str, configuration: Configuration, description: Description
) -> Description:
    """Return the `description` (cluster metadata) that the leader of the group `holder` should log next.

    This updates the group list, the members' service URLs, and the `decider`: the record of which single group may
    create new groups.  If `holder` has that role, it also creates the groups that are waiting.  The description is
    returned unchanged if `holder` does not store the group list.
    """
    if not description.groups and holder not in known.first_groups:
        return description
    groups = known.merged_list(description)
    services = _service_urls(known, configuration, description)
    decider = known.decider.merged(description.decider)
    # The decider's `epoch` numbers the successive groups that have had the role; 0 means that none is known.
    if not decider.epoch:
        decider = _first_decider(known, holder, groups)
    if not decider.epoch or len(groups) > MOST_GROUPS:
        return description

    own_entry = groups.get(holder, UNLISTED)
    newest = known.newest_local_decider().merged(decider)
    is_role_claimed = newest.heir and newest.epoch == decider.epoch and newest.group == holder
    # Ask a quorum whether `holder` still has the role.  If it was stopped for a while, another group may have taken
    # over without leaving any record in `holder`'s log.
    is_deciding = decider.group == holder and deciding.is_confirmed(decider, configuration, known.nodes)
    if is_role_claimed:
        decider = newest.passed_to(newest.heir)  # Another group claimed the role while this one was stopped.
    elif not is_deciding:
        decider = _takeover_step(known, holder, configuration, newest) or decider
    elif successor := _successor(known, holder, configuration, groups):
        decider = decider.passed_to(successor)
    elif not own_entry.is_removed and not unreported_members(configuration, services):
        choose_initial_members(known, configuration, groups)

    if own_entry.is_removed:
        # Never log a group's removal in its own log: if the group is added again, that entry would immediately stop it.
        groups[holder] = own_entry._replace(removals=own_entry.removals - 1)
    return description._replace(groups=groups, services=services, decider=decider)


def _first_decider(known: KnownGroups, holder: str, groups: Mapping[str, GroupEntry]) -> Decider:
    """Choose the cluster's first deciding group.

    This is needed in a new cluster, or in one from a release that had no deciding group.  The first group in name order
    is chosen.  Return an empty `Decider` if the cluster may already have a deciding group, since two of them could
    create the same group twice.  `Decider.epoch` is 1 for the first deciding group, and 0 if there is none.
    """
    newest = known.newest_local_decider()
    if newest.epoch == 1:
        return newest  # Another holder on this disk has logged the first decider already.
    raft = known.drivers[holder].raft
    stored = description_of(raft.configuration)
    # If this node joined an established group that has no group list, then other groups store the list.
    has_joined_without_list = raft.joined and stored.machine and not stored.groups
    if newest.epoch or has_joined_without_list:
        return Decider()
    live = [group for group, entry in groups.items() if entry.is_founded and not entry.is_removed]
    return Decider(epoch=1, group=min([holder, *live]))


def _successor(
    known: KnownGroups, holder: str, configuration: Configuration, groups: Mapping[str, GroupEntry]
) -> str | None:
    """Return the group that should now take over the role of creating new groups from `holder`, or None.

    Passing the role on takes a log entry, so `holder` must do it while it can still commit.  It does so when it has
    been removed, or as soon as one of its voters is running without being configured for it.
    """
    is_removed = groups.get(holder, UNLISTED).is_removed
    if not is_removed and not deciding.count_voters_without(holder, configuration, known.nodes):
        return None
    candidates = [
        other
        for other in known.cluster_holders
        if other.group != holder and not groups.get(other.group, UNLISTED).is_removed
    ]
    return deciding.successor(candidates, known.nodes, is_urgent=is_removed)


def _takeover_step(known: KnownGroups, holder: str, configuration: Configuration, newest: Decider) -> Decider | None:
    """Return the record that `holder` should log next to take over the role of creating new groups, or None.

    Only the deciding group creates groups, and `newest` is the latest record of which group that is.  If no node
    starts that group any more, a group with the same voters takes over in two steps.  First it logs a claim (`heir`).
    Then, once all voters have reported the claim, it takes the role.  None means that `holder` cannot proceed now.
    """
    if newest.group == holder:
        # The old deciding group logged `holder` as its successor and then stopped, so nobody will report that entry
        # as committed.  Accept the entry once all of the old group's voters have it: it can then never be rolled back.
        for old in known.unstarted_holders.values():
            has_succession = description_of(old).decider == newest
            if has_succession and deciding.is_reported_by_all(newest, old.voters + old.outgoing, known.nodes):
                return newest
        return None

    if not deciding.is_left_out(newest, configuration.voters, known.nodes):
        return None
    if not newest.heir:
        # First step: claim the role.  All groups of these voters compute the same successor, so only one claims it.
        same_voters = [other for other in known.cluster_holders if other.members.voters == configuration.voters]
        if deciding.successor(same_voters, known.nodes, is_urgent=True) != holder:
            return None
        return newest._replace(heir=holder)
    if description_of(configuration).decider != newest:
        return newest  # The claim is not in this group's log yet.
    return newest.passed_to(newest.heir)  # Second step: all voters have reported the claim.


def _service_urls(known: KnownGroups, configuration: Configuration, description: Description) -> dict[str, list[str]]:
    """Return the URLs that each member serves: as it last reported them to this node, or else as stored in a log.

    Members that have never reported are omitted.
    """
    urls: dict[str, list[str]] = {}
    for committed in known.committed_holders.values():
        urls.update(description_of(committed).services)
    urls.update(description.services)
    for id in configuration.members():
        profile = known.profiles.of(id)
        if profile is not None:
            urls[str(id)] = profile.services
    return {id: urls[id] for id in map(str, configuration.members()) if id in urls}


def changed_description(
    known: KnownGroups, holder: str, configuration: Configuration, name: Any, remove: bool, force: bool
) -> Description:
    """Return the cluster metadata that the group `holder` must log to remove (if `remove`) or add the group `name`.

    Raises:
        InvalidArgument: the change is invalid, or needs `force`.
    """
    description = description_of(configuration)
    groups = known.merged_list(description)
    check_group(name)
    if remove:
        _check_removal(known, holder, configuration, groups, name, force)
    elif name not in groups and len(groups) >= MOST_GROUPS:
        raise InvalidArgument(
            f"a cluster lists at most {MOST_GROUPS:,} groups, including removed ones, so group {name!r} cannot be added"
        )

    entry = groups.get(name, UNLISTED)
    if entry.is_removed != remove:
        groups[name] = entry._replace(removals=entry.removals + 1)  # The count is odd while the group is removed.
    else:
        groups[name] = entry

    # Only one group, the `decider`, creates new groups.  If it seems dead, it may only be partitioned, and still
    # creating groups.  So removing it once does not take that role away.  The operator must remove it a second time,
    # with `force`, to assert that it is running nowhere.  Then `holder` takes the role.
    decider = known.decider.merged(description.decider)
    newest = known.newest_reported_decider()
    is_second_removal = remove and force and entry.is_removed
    if is_second_removal and name == newest.group and not deciding.can_decide(newest, known.nodes):
        decider = newest.passed_to(holder)
    elif description.groups.get(name) == groups[name]:
        return description
    services = _service_urls(known, configuration, description)
    return description._replace(groups=groups, services=services, decider=decider)


def _check_removal(
    known: KnownGroups,
    holder: str,
    configuration: Configuration,
    groups: Mapping[str, GroupEntry],
    name: str,
    force: bool,
) -> None:
    """Raise InvalidArgument unless `holder` may remove the group `name`."""
    if name == holder:
        raise InvalidArgument(f"group {name!r} cannot remove itself: ask another group of the cluster")
    if name not in groups:
        raise InvalidArgument(f"the cluster has no group {name!r}; it has: {listed(groups)}")
    configured = [id for id, profile in known.configured_nodes(configuration).items() if name in profile.machines]
    if configured and not force and not groups[name].is_removed:
        raise InvalidArgument(
            f"group {name!r} is configured on {listed(map(str, configured))}: take it out of their "
            "configuration and restart them, or give force=True to stop it now"
        )
