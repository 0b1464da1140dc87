"""The simulator's independent record of what each disk holds, against which the invariants are checked."""

from __future__ import annotations

import contextlib
import copy
import struct
from collections import deque
from dataclasses import dataclass
from typing import Any

from raftplug.base.constants import CONFIGURATION
from raftplug.base.ids import Id
from raftplug.core import Configuration, Raft
from raftplug.errors import MalformedMessage, RaftplugError
from raftplug.storage import snapshot_format
from raftplug.storage.interface import Write
from raftplug.storage.records import RecordStorage
from raftplug.testing.simulation.disk import Rows
from raftplug.testing.simulation.plan import GROUP
from raftplug.testing.simulation.report import Violation

_ENTRY = struct.Struct("<QQBII")


@dataclass(frozen=True, slots=True)
class Older:
    """A saved copy of a node's disk, which a fault may later put in place of the current disk.

    Attributes:
        boots: how many times a process had started on the disk.
        rows: the disk's content.
        disk: the `Account` of that content.
        configuration: the configuration that the process was using.
    """

    boots: int
    rows: Rows
    disk: Account
    configuration: Configuration


class Account:
    """Tracks the entries, votes and configurations that a disk holds.  It is updated at each storage commit.

    Args:
        configuration: the configuration with which the disk was created.
    """

    def __init__(self, configuration: Configuration) -> None:
        self.directory_id = b""
        self.durable: dict[int, int] = {}  # The checksum of each entry, by index.
        self.base = 0  # The index of the stored snapshot.
        self.term = 0
        self.last = (0, 0)  # The term and index of the last entry.
        self.votes: dict[int, Any] = {}  # By term.
        self.configurations: dict[int, Configuration] = {0: configuration}  # By index.
        self._joined = not configuration.voters
        self.auto_join = False
        self.repairing: set[str] = set()  # The groups that are refetching a corrupt log's entries from the leader.
        # The checksums of entries that corruption removed from `durable`, kept until the repair ends.
        self.acknowledged: dict[int, int] = {}
        self.machine: dict[str, Any] = {}  # The storage of a state machine that persists its own state.
        # The newest stored incarnation of each other node: (boot, nonce) by (node id, directory id).
        self.kept_incarnations: dict[tuple[Id, bytes], tuple[int, int]] = {}

    def join_automatically(self, nobody: Configuration) -> None:
        """Record that the node uses `auto_join`: it must act as a joining node, however the disk was created."""
        self.auto_join = self._joined = True
        self.configurations = {0: nobody}

    def copy(self) -> Account:
        """Return an independent `Account` for a copy of the disk."""
        other = copy.copy(self)
        for name in ("durable", "acknowledged", "votes", "configurations", "machine", "kept_incarnations"):
            setattr(other, name, dict(getattr(self, name)))
        other.repairing = set(self.repairing)
        return other

    def members(self) -> Configuration:
        """Return the last configuration in the disk's log."""
        return self.configurations[max(self.configurations)]

    def may_vote(self, id: str) -> bool:
        """Return whether the node may vote.

        A node that joined the group may vote once a configuration lists it with this directory id.  A node that is
        repairing its log does not count: it votes only for a log that contains everything it lost.
        """
        known = (members.directory_ids.get(id) for members in self.configurations.values())
        return GROUP not in self.repairing and (not self._joined or self.directory_id in known)

    def correct(self, raft: Raft) -> None:
        """Update this record to match the log that the node loaded at startup.

        Corruption may have removed the end of the log, or entries lost to earlier corruption may be back.
        """
        last, known = raft.log.last_index, {**self.acknowledged, **self.durable}
        self._forget(last + 1)
        self.durable.update((index, known.pop(index)) for index in [*known] if index <= last)
        self.acknowledged = known
        self.base = raft.snapshot_index
        self.configurations[self.base] = raft.configuration_at(self.base)
        self.configurations[raft.configuration_index] = raft.configuration
        self.last = (raft.log.last_term, last)

    def _forget(self, first: int) -> None:
        """Remove the entries from `first` on."""
        for index in range(first, self.last[1] + 1):
            self.durable.pop(index, None)
        for index in [index for index in self.configurations if index >= first]:
            del self.configurations[index]

    def record(self, id: str, write: Write, storage: RecordStorage, core: Any) -> None:
        """Record and check a write by the node `id` that has just become durable."""
        self.term = max(self.term, write.term)
        voted = self.votes.setdefault(write.term, write.vote) if write.vote is not None else None
        if voted != write.vote:
            raise Violation(
                f"one vote a term: a node votes at most once per term, but {id} voted for {voted} and {write.vote} in "
                f"term {write.term}"
            )
        if write.snapshot is not None:
            slot = write.snapshot.slot
            try:
                reader = snapshot_format.Reader(write.snapshot, lambda number: storage.piece(GROUP, slot, number))
                deque(snapshot_format.verify(write.snapshot, reader.pieces()), 0)
            except RaftplugError as error:
                raise Violation(
                    f"snapshots: a stored snapshot must verify, but that of {id} at index {write.snapshot.index} does "
                    f"not: {error}"
                ) from None
            members = core.Configuration.from_plain(reader.configuration)
        if write.snapshot is not None and write.snapshot_resets_log:
            self.durable.clear()
            self.last = (write.snapshot.term, write.snapshot.index)
            self.configurations = {write.snapshot.index: members}
        elif write.snapshot is not None:
            known = max(index for index in self.configurations if index <= write.snapshot.index)
            if members != self.configurations[known]:
                raise Violation(
                    f"members: a snapshot must hold the configuration of its index, but that of {id} at index "
                    f"{write.snapshot.index} has {members.plain()}, not {self.configurations[known].plain()}"
                )
        if write.snapshot is not None:
            self.base = max(self.base, write.snapshot.index)
            self.durable[write.snapshot.index] = write.snapshot.checksum
        if write.first:
            self._forget(write.first)
            at = 0
            while at < len(write.block):
                index, term, kind, length, checksum = _ENTRY.unpack_from(write.block, at)
                if kind == CONFIGURATION:
                    start = at + _ENTRY.size
                    with contextlib.suppress(MalformedMessage):
                        self.configurations[index] = core.Configuration.decode(write.block[start : start + length])
                self.durable[index] = checksum
                self.last = (term, index)
                at += _ENTRY.size + length
