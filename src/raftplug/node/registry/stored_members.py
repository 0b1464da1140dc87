"""Reads the members of a group from the disk, without starting a replica.

A node needs this for groups that are in its data directory but not in its configuration, because their logs may hold
the group list.  Offline recovery after a lost quorum also needs it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Container
from typing import Any

from raftplug import codec, core
from raftplug.base.constants import CONFIGURATION
from raftplug.errors import Corrupt, InvalidArgument, MalformedMessage
from raftplug.storage import snapshot_format
from raftplug.storage.interface import Storage, StoredGroup


def last_members(storage: Storage, group: str, stored: StoredGroup, log: Any) -> tuple[Any, int]:
    """Return a group's newest configuration, committed or not, and the kind of its snapshot (PLAIN if it has none).

    The last configuration in the log overrides the snapshot's, which overrides the group's initial configuration.
    """
    plain = codec.decode(storage.configuration(group))
    snapshot_kind = snapshot_format.PLAIN
    if stored.snapshot is not None:
        slot = stored.snapshot.slot
        reader = snapshot_format.Reader(stored.snapshot, lambda number: storage.piece(group, slot, number))
        plain = reader.configuration
        snapshot_kind = reader.kind
    configuration = core.Configuration.from_plain(plain)
    index = log.find(CONFIGURATION, log.base_index + 1)
    while index:
        with contextlib.suppress(MalformedMessage):  # A running replica ignores such an entry too: see `Raft._adopt`.
            configuration = core.Configuration.decode(log.payload_at(index))
        index = log.find(CONFIGURATION, index + 1)
    return configuration, snapshot_kind


def unstarted_groups(storage: Storage, started: Container[str]) -> dict[str, core.Configuration]:
    """Return the newest configuration of each group that has entries on the disk, but is not among `started`.

    A corrupt group gets a configuration without members.  It must not prevent the other groups from starting, but must
    still count as existing, so that it is not created again.
    """
    unstarted = [group for group in storage.groups() if group not in started and storage.has_entries(group)]
    configurations = dict.fromkeys(unstarted, core.Configuration(()))
    for group in unstarted:
        with contextlib.suppress(Corrupt, MalformedMessage, InvalidArgument):
            stored = storage.load(group)
            if stored is not None:
                configurations[group], _ = last_members(storage, group, stored, stored.log(core))
    return configurations
