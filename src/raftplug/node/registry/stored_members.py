"""Reads the configuration of a group that does not run from its storage."""

from __future__ import annotations

import contextlib
from collections.abc import Container
from typing import Any

from raftplug import codec, core
from raftplug._base.constants import CONFIGURATION
from raftplug.errors import Corrupt, InvalidArgument, MalformedMessage
from raftplug.storage import snapshot_format
from raftplug.storage.interface import Storage, StoredGroup


def last_members(storage: Storage, group: str, stored: StoredGroup, log: Any) -> tuple[Any, int]:
    """The last configuration in the log, or before it, and the kind of the snapshot."""
    members, kind = codec.decode(storage.configuration(group)), snapshot_format.PLAIN
    if stored.snapshot is not None:
        slot = stored.snapshot.slot
        reader = snapshot_format.Reader(stored.snapshot, lambda number: storage.piece(group, slot, number))
        members, kind = reader.configuration, reader.kind
    found = core.Configuration.from_plain(members)
    at = log.find(CONFIGURATION, log.base_index + 1)
    while at:
        with contextlib.suppress(MalformedMessage):  # The rules ignore such an entry: see `Raft._adopt`.
            found = core.Configuration.decode(log.payload_at(at))
        at = log.find(CONFIGURATION, at + 1)
    return found, kind


def unstarted_groups(storage: Storage, started: Container[str]) -> dict[str, core.Configuration]:
    """The last configuration of each other group that has entries; one without members if its data is damaged."""
    others = [group for group in storage.groups() if group not in started and storage.has_entries(group)]
    found = dict.fromkeys(others, core.Configuration(()))
    for group in others:
        with contextlib.suppress(Corrupt, MalformedMessage, InvalidArgument):
            if (stored := storage.load(group)) is not None:
                found[group] = last_members(storage, group, stored, stored.log(core))[0]
    return found
