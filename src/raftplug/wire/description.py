"""What a cluster stores about itself: its name, its groups and their state machines, and its service URLs.

This *description* is a field of a group's configuration, so it is replicated with the membership and included in
snapshots and backups.  Every group stores its own state machine's name and the cluster name.  A few groups also store
the list of all groups and the URLs; `raftplug.node.registry.registry` keeps those up to date.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftplug import codec
from raftplug.base.ids import check_cluster_name
from raftplug.errors import MalformedMessage
from raftplug.inspection.foreign import short_name

if TYPE_CHECKING:
    from raftplug.core import Configuration

NAME_VARIABLE: Final = "RAFTPLUG_CLUSTER"
_MAX_CLASSES: Final = 8
_COMMON: Final = ("raftplug", "builtins", "abc", "typing", "collections")  # Base classes from these are ignored.


class MachineName(NamedTuple):
    """Identifies a state machine.

    Attributes:
        plugin: the name under which a plugin provides the state machine; empty if it was passed as an object.
        classes: the name of its class, followed by the names of its base classes.
    """

    plugin: str
    classes: tuple[str, ...]

    def __str__(self) -> str:
        return self.plugin or self.classes[0]

    @classmethod
    def of(cls, machine: object, plugin: str = "") -> MachineName:
        """Return the name of a state machine object.

        Class names omit the module, so that a class can be moved.  Only classes from plugin packages (`raftplug_*`) are
        prefixed with their package.
        """
        own, *bases = type(machine).__mro__
        kinds = [own, *(kind for kind in bases if _package(kind) not in _COMMON)][:_MAX_CLASSES]
        packages = (f"{name}." if name.startswith("raftplug_") else "" for name in map(_package, kinds))
        return cls(plugin, tuple(package + short_name(kind) for package, kind in zip(packages, kinds, strict=True)))

    @classmethod
    def from_plain(cls, data: object) -> MachineName | None:
        """The inverse of `plain`; None if the data is invalid."""
        match data:
            case [str(plugin), str(), *_] if isinstance(data, list) and all(type(each) is str for each in data):
                return cls(plugin, tuple(data[1 : 1 + _MAX_CLASSES]))
        return None

    def plain(self) -> list[str]:
        return [self.plugin, *self.classes]

    def matches(self, other: MachineName, renamed: Mapping[str, str]) -> bool:
        """Return whether this state machine may use data written by `other`.  `renamed` maps old names to new ones."""
        if renamed.get(str(other)) in (str(self), self.classes[0]):
            return True
        if self.plugin and other.plugin:
            return self.plugin == other.plugin
        return self.classes[0] in other.classes or other.classes[0] in self.classes


def _package(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


class GroupEntry(NamedTuple):
    """An entry in the cluster's group list.  Entries are never dropped, so no group name is bootstrapped twice.

    Attributes:
        removals: how often the group was removed or added again; odd while it is removed.
        is_founded: whether the group may hold data.  If False, `raftplug groups add` has only allowed its creation.
        founders: the group's initial configuration, encoded; empty if it was bootstrapped before it was listed.
        machine: the name of its state machine, for display; empty if unknown.
    """

    removals: int = 0
    is_founded: bool = False
    founders: bytes = b""
    machine: str = ""

    @property
    def is_removed(self) -> bool:
        return self.removals % 2 == 1

    def merged(self, other: GroupEntry) -> GroupEntry:
        """Merge two copies of an entry.  All fields are monotonic: none decreases or becomes unset."""
        return GroupEntry(
            max(self.removals, other.removals),
            self.is_founded or other.is_founded,
            self.founders or other.founders,
            self.machine or other.machine,
        )


class Decider(NamedTuple):
    """Names the deciding group.

    See `raftplug.node.registry.deciding`.

    Attributes:
        epoch: 1 for the cluster's first deciding group, plus one for each successor; 0 if none is known.
        group: the deciding group's name.
        heir: the group that has claimed the role, if any.  After a claim, `group` creates no more groups.
    """

    epoch: int = 0
    group: str = ""
    heir: str = ""

    @classmethod
    def from_plain(cls, data: object) -> Decider:
        match data:
            case [int(epoch), str(group), str(heir), *_] if epoch > 0:
                return cls(epoch, group, heir)
        return cls()

    def merged(self, *others: Decider) -> Decider:
        """Return the newest of this `Decider` and `others`."""
        return min((self, *others), key=lambda each: (-each.epoch, each.group, not each.heir, each.heir))

    def passed_to(self, group: str) -> Decider:
        return Decider(self.epoch + 1, group)


class Description(NamedTuple):
    """The cluster description stored in one group's configuration.  Its dicts are shared and must not be modified.

    Attributes:
        machine: this group's state machine; None until a quorum has agreed on it.
        cluster: the cluster's name; empty if it has none.
        groups: every group of the cluster, by name; empty unless this group stores the group list.
        services: the URLs that each member serves, by id as a string; a member is missing until it has reported.
        backup_ms: the Unix time of the group's last recorded backup; 0 if there is none.
        decider: the group that creates new groups.  It is stored with `groups`, which includes every group that its
            predecessors created.
        backup_index: the index of the last entry in the last backup; 0 if it is unknown or the backup is from another
            cluster.  The archive keeps all entries from there on.
    """

    machine: MachineName | None = None
    cluster: str = ""
    groups: Mapping[str, GroupEntry] = {}
    services: Mapping[str, list[str]] = {}
    backup_ms: int = 0
    decider: Decider = Decider()
    backup_index: int = 0

    def encode(self) -> bytes:
        rows: dict[GroupEntry, list[str]] = {}
        for name in sorted(self.groups):
            rows.setdefault(self.groups[name], []).append(name)
        machine = self.machine.plain() if self.machine else None
        groups = [[*entry, names] for entry, names in rows.items()]
        more = [self.backup_ms, list(self.decider) if self.decider.epoch else None, self.backup_index]
        while more and not more[-1]:
            more.pop()
        return codec.encode([machine, self.cluster, groups, dict(sorted(self.services.items())), *more])


def description_of(configuration: Configuration) -> Description:
    """Return a configuration's description, or an empty description if it is missing or invalid."""
    return decode_description(configuration.description)


@lru_cache(maxsize=32)
def decode_description(note: bytes) -> Description:
    """Decode the output of `Description.encode`.  Return an empty description if the bytes are invalid."""
    try:
        data = codec.decode(note)
    except MalformedMessage:
        return Description()
    match data:
        case [machine, str(cluster), list(rows), dict(services), *more]:
            groups: dict[str, GroupEntry] = {}
            for row in rows:
                match row:
                    case [int(removals), bool(is_founded), bytes(founders), str(name), list(names)] if removals >= 0:
                        groups |= dict.fromkeys(texts_in(names), GroupEntry(removals, is_founded, founders, name))
            urls = {id: texts_in(each) for id, each in services.items() if type(id) is str}
            backup_ms = more[0] if more and type(more[0]) is int else 0
            decider = Decider.from_plain(more[1] if more[1:] else None)
            index = more[2] if more[2:] and type(more[2]) is int else 0
            return Description(MachineName.from_plain(machine), cluster, groups, urls, backup_ms, decider, index)
    return Description()


def with_description(configuration: Configuration, description: Description) -> Configuration:
    """Return a copy of `configuration`, which must not be joint, with a different description."""
    now = configuration
    members = now.voters, (), now.learners, now.joining, now.directory_ids, now.witnesses
    return type(now)(*members, now.cluster_id, now.departed, description.encode())


def texts_in(data: object) -> list[str]:
    """Return the strings in a list received from another process, or an empty list if `data` is not a list."""
    return [each for each in data if type(each) is str] if isinstance(data, list | tuple) else []


def cluster_name(given: Any) -> str:
    """Return the cluster name from a node's or client's `cluster` argument, or else from the environment, or "".

    Raises:
        InvalidArgument: the name is invalid.
    """
    name = given if isinstance(given, str) else os.environ.get(NAME_VARIABLE, "").strip()
    return name and check_cluster_name(name)


def other_name(group: str, names: Iterable[str], own: str) -> str:
    """Return the error message for a process that expects the cluster `own`, but finds one with these `names`."""
    theirs = " or ".join(map(repr, sorted(names)))
    ours = f"not {own!r}" if own else "and this node has no name"
    found = f"the cluster {theirs}" if theirs else "a cluster without a name"
    return f"group {group!r} is served by {found}, {ours}: check the URL, prefix= and cluster="
